"""Connections to other servers: their addresses, their keys, and authenticated messages."""
