"""Tests of `server.groups`."""
