"""Tests of `agent.containers`."""
