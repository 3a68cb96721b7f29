"""The harness of the Raft core: a few cores on an in-memory network, with checks of safety."""
