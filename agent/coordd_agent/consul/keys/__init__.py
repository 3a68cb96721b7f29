"""The key-value store, for Consul's HTTP API and the web UI."""
