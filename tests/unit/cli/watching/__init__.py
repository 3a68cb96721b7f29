"""`coordctl watch` and `coordctl template`."""
