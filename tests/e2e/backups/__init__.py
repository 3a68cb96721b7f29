"""Backups of real clusters, and their restores."""
