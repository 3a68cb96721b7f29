"""Tests of the age of the agent's views, and of their recovery from faults."""
