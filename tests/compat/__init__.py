"""Compatibility with Consul and etcd: differential tests, third-party clients and recorded output."""
