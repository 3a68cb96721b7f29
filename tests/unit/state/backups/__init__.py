"""Tests of `state.backups`."""
