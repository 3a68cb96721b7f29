"""Tests of `state.events`."""
