"""Tests of `state.access`."""
