"""`coordctl backup`."""
