"""Nodes, services, checks and prepared queries, over HTTP."""
