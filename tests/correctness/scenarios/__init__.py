"""Scripted scenarios for the Raft core."""
