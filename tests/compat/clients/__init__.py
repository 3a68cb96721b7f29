"""Third-party clients and programs for Consul and etcd."""
