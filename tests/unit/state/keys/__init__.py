"""Tests of `state.keys`."""
