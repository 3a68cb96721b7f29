"""Raft groups on real servers."""
