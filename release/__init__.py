"""Builds the Debian package, the site and the files of a release. It needs only Python's standard library."""
