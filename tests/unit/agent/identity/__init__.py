"""Tests of `agent.identity`."""
