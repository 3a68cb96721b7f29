"""The consensus core: Raft as a deterministic, sans-I/O state machine."""
