"""`coordctl group`."""
