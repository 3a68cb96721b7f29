"""Tests of `server.maintenance`."""
