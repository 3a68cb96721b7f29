"""Backup files, point-in-time restore, and other offline uses of the state machine."""
