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
    "tests/e2e/locks/test_inheritance.py::test_child_inherits_as_under_flock[check-*": (
        "a script check's output was a socket, so a script that wrote to /dev/stderr got the wrong status"
    ),
    "tests/unit/agent/dns/test_answers.py::test_node_nodata_response_has_no_soa*": (
        "an empty answer for a node lacked the SOA record that RFC 2308 requires"
    ),
    "tests/unit/agent/dns/test_answers.py::test_addr_names_encode_addresses": (
        "an empty answer for an `addr` name lacked the SOA record that RFC 2308 requires"
    ),
}
"""Maps a test id, in which `*` matches anything, to the wrong result or security hole that was corrected."""
