"""Values for an agent's settings."""

from coordd_agent.settings import ServerEntry

SERVERS = (ServerEntry(address="10.9.0.1:1", public_key="k" * 40),)
