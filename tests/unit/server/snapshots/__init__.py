"""Tests of snapshot transfer and resync."""
