"""Joined clusters, with real servers on both sides."""
