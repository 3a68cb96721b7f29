"""Tests of the client's recipes on virtual time."""
