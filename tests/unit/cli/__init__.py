"""Tests of coordctl."""
