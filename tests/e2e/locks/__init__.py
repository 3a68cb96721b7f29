"""Locks with real programs, and servers that are paused, partitioned and killed."""
