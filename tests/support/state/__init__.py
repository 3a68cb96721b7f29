"""The harness of the state machine, and its reference models."""
