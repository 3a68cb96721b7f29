"""Tests of the settings loader and of the example files."""
