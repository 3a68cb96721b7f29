"""An exhaustive search of two-phase commit across Raft groups."""
