"""Reads from the servers, and the views that cache their results."""
