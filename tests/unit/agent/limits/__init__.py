"""Tests of the agent's quotas and limits."""
