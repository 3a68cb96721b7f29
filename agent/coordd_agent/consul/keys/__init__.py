"""Keys, over Consul's HTTP API and for the web page."""
