"""Tests of `agent.checks`."""
