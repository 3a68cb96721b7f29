"""Tests of coordd.access."""
