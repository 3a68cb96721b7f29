"""Tests of the files that an agent reads."""
