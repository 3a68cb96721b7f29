"""Tests of bootstrap and membership changes on real servers."""
