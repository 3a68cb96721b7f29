"""Finds the addresses behind host names, and asks DNS servers, for all programs."""
