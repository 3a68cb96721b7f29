"""Tests that log lines are safe whatever their values contain."""

from coordd.processes.log_output import MAX_VALUE, _renderer, _shorten


def test_foreign_input_cannot_make_an_unbounded_log_line() -> None:
    line = _shorten(None, "info", {"event": "refused", "name": "begin" + "x" * 200_000 + "end", "number": 10**5})
    assert (line["event"], line["number"]) == ("refused", 10**5)
    assert len(line["name"]) < MAX_VALUE + 10
    assert (line["name"][:5], line["name"][-3:]) == ("begin", "end")


def test_terminal_escapes_in_the_log_are_neutralized() -> None:
    line = _renderer("text")(None, "info", {"event": "é \x1b[31m", "name": "a\x9b\u202e\x7f"})
    assert line == r'timestamp= level= event="é \x1b[31m" name=a\x9b\u202e\x7f'
