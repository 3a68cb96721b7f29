"""Compares the times that people wait for: commands, lock hand-overs, watch events and lists."""
