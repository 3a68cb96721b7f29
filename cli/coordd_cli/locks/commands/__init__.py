"""Commands for locks, leaders and sessions."""
