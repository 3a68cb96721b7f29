"""Raft groups: additional clusters that run on the root cluster's hosts."""
