"""Tests of `coordctl kv sync`."""
