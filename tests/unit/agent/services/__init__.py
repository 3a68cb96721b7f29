"""Tests of `agent.services`."""
