"""The driver of the Raft core: it connects the core to the log, the network and the state machine."""
