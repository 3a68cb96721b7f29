"""What coordctl takes over from Consul: settings, state and templates."""
