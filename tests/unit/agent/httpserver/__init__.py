"""Connections to the HTTP API, and what they may bring."""
