"""Builds the Debian package and the files of a release. It needs only Python's standard library."""
