"""Helpers that build, read and damage the files of a Raft log."""
