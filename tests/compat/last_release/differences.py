"""The tests of the last release that must fail now, because they expect a wrong result. A release empties the table."""

EXPECTED: dict[str, str] = {}
"""Maps a test id, in which `*` matches anything, to the wrong result or security hole that was corrected."""
