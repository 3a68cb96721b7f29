"""Checks of the source layout, and of the names and links in the docs."""
