"""Locks and sessions, over HTTP."""
