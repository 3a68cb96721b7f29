"""A server's persistent data other than the state: the log, the high-water mark and snapshots."""
