"""Tests of `state.services`."""
