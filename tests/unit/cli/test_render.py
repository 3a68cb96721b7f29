"""Table output: column widths, wrapping and colours."""

import pytest

from coordd_cli.render import Renderer, _fitted, _joined, _width, _wrapped

ROWS = [{"name": "web", "status": "passing", "note": "fine"}, {"name": "db", "status": "critical", "note": "no answer"}]


def test_critical_rows_come_first_and_columns_are_aligned(capsys: pytest.CaptureFixture[str]) -> None:
    Renderer("table").rows(ROWS, ["name", "status", "note"])
    assert capsys.readouterr().out.splitlines() == [
        "NAME  STATUS    NOTE",
        "db    critical  no answer",
        "web   passing   fine",
    ]


def test_wide_characters_take_two_columns() -> None:
    assert [_width(text) for text in ("ab", "é", "e\u0301", "日本", "🙂")] == [2, 1, 1, 4, 2]
    assert _joined(["日本", "x"], [5, 1]) == "日本   x"


def test_cells_wrap_at_word_boundaries() -> None:
    assert _wrapped("one two three", 8) == ["one two", "three"]
    assert _wrapped("a-long-id", 3) == ["a-long-id"]
    assert _fitted([5, 30], [5, 10], 25) == [5, 20]


def test_colours_mark_words_and_no_other_text() -> None:
    assert _joined(["web", "critical"], [3, 8], "") == "web  \x1b[1;31mcritical\x1b[0m"
    assert _joined(["web", "critical"], [3, 8]) == "web  critical"


def test_empty_table_has_a_header(capsys: pytest.CaptureFixture[str]) -> None:
    Renderer("table").rows([], ["key"])
    assert capsys.readouterr().out == "KEY\n"
