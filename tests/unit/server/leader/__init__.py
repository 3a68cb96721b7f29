"""Tests of `server.leader`."""
