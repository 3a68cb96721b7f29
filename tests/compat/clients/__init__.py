"""Clients that others wrote for Consul."""
