"""Tokens, policies, roles, and the permissions that each request requires."""
