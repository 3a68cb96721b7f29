"""The tests of the last release that must fail now, because they expect a wrong result. A release empties the table."""

EXPECTED: dict[str, str] = {
    "tests/unit/cli/test_terminal.py::test_value_is_escaped_only_on_a_terminal": (
        "in a terminal, the prompt followed a value on the same line"
    ),
    "tests/unit/cli/test_familiar_commands.py::test_narrow_terminal_keeps_words_whole_and_shows_critical_rows_first": (
        "a table that was wider than the terminal was wrapped across its columns"
    ),
}
"""Maps a test id, in which `*` matches anything, to the wrong result or security hole that was corrected."""
