"""Model checking of the production Raft core in a small cluster. See docs/guarantees.md."""
