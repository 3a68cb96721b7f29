"""Backup files, and point-in-time restore."""
