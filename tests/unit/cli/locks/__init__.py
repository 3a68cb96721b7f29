"""Commands that run under a lock."""
