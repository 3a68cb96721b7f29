"""Tests of the connections between servers."""
