"""The public fixtures of `coordd.testing`."""

from coordd.testing.fixtures import _shared_cluster, _shared_server, coordd_cluster, coordd_server

__all__ = ["_shared_cluster", "_shared_server", "coordd_cluster", "coordd_server"]
