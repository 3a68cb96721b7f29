"""Tokens, authorization and per-token quotas."""
