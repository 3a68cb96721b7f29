"""Backup files: snapshots, continuous log archiving, and partial restore."""
