"""Tests of the changelog and the feeds."""
