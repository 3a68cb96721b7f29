"""Tests of the driver of the Raft core."""
