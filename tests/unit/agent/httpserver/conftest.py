"""The HTTP server is tested with Consul's API behind it."""

from tests.unit.agent.consul.conftest import guarded, served

__all__ = ["guarded", "served"]
