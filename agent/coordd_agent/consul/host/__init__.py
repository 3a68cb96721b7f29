"""/v1/agent: this host's agent, its services and its checks."""
