"""Locks, leaders and sessions, and running a command while a lock is held."""
