"""Support code for the agent's tests."""
