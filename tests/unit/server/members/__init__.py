"""Tests of `server.members`."""
