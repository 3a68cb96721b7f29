"""Locks under real programs and servers that are stopped, cut off and killed."""
