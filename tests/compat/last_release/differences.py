"""The tests of the last release that must fail now, because they expect a wrong result. A release empties the table."""

EXPECTED: dict[str, str] = {
    "tests/unit/cli/test_commands.py::test_members_reports_a_server_that_lost_its_data": (
        "the advised `add-peer` command lacked three required options"
    ),
    "tests/unit/cli/test_terminal.py::test_value_is_escaped_only_on_a_terminal": (
        "a script that read a value through a forced terminal, as with `ssh -t`, got it with a carriage return"
    ),
    "tests/unit/cli/test_familiar_commands.py::test_narrow_terminal_keeps_words_whole_and_shows_critical_rows_first": (
        "a script that read a table through a forced terminal got blocks in place of rows"
    ),
    "tests/unit/cli/test_dns_query.py::test_resolve_command": (
        "a script that polled for a name through a forced terminal got a hint before the error"
    ),
}
"""Maps a test id, in which `*` matches anything, to the wrong result or security hole that was corrected."""
