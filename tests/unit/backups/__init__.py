"""Tests of `backups`."""
