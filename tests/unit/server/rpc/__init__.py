"""Tests of replies, validation and delegated authorization."""
