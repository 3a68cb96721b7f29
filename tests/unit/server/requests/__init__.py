"""Tests of how a server handles client requests."""
