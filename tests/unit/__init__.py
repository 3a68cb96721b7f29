"""Unit tests, in a directory for each package of the source."""
