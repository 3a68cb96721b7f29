"""Tests of `state.locks`."""
