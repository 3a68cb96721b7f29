"""Tests of backup and restore on real clusters."""
