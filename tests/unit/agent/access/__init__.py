"""Tests of `agent.access`."""
