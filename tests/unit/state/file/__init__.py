"""Tests of `state.file`."""
