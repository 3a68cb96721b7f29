"""Output: column widths, wrapping and colours of tables, and lists in messages."""

import json
import sys
from pathlib import Path

import pytest

from coordd.errors import ConflictError
from coordd_cli.core import render
from coordd_cli.core.render import Renderer, _fitted, _joined, _width, _wrapped
from coordd_cli.host import validate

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


SESSION = "3ad6ebad-39d4-4f2e-b3c2-05d259d64bcc"
HOLDER = {"state": "holds it", "by": "nobody on vm, process 10720", "since": "2027-01-01T11:27:11Z", "id": SESSION}
CHECK = {"node": "日本", "check": SESSION, "output": "HTTP GET http://app-05.prod.example:8080/health: 200 OK " * 2}


def set_terminal(monkeypatch: pytest.MonkeyPatch, columns: int, *, interactive: bool = True) -> None:
    monkeypatch.setattr(render, "is_interactive_job", lambda _: interactive)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", str(columns))
    monkeypatch.setenv("NO_COLOR", "1")


@pytest.mark.parametrize("row", [HOLDER, CHECK])
def test_rows_fit_the_terminal_with_whole_words(
    row: dict[str, str], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for columns in range(50, 130):
        set_terminal(monkeypatch, columns)
        Renderer("table").rows([row], list(row))
        shown = capsys.readouterr().out
        assert max(map(_width, shown.splitlines())) <= columns
        assert sorted(shown.split()) == sorted(" ".join([*map(str.upper, row), *row.values()]).split())


def test_rows_become_blocks_only_in_a_narrow_terminal(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def printed(rows: list[dict[str, str]], *columns: str) -> str:
        Renderer("table").rows(rows, columns)
        return capsys.readouterr().out

    monkeypatch.setenv("COLUMNS", "10")
    table = "NAME  NOTE\ndb    no answer\nweb   fine\n"
    assert printed(ROWS, "name", "note") == table
    set_terminal(monkeypatch, 15)
    assert printed(ROWS, "name", "note") == table
    assert printed([HOLDER], "id") == f"ID\n{SESSION}\n"
    assert printed([], "name", "status", "note") == "NAME  STATUS  NOTE\n"
    assert printed([HOLDER] * 2, "state", "id") == "\n".join([f"STATE  holds it\nID     {SESSION}\n"] * 2)


def test_forced_terminal_gets_a_table_of_any_width(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    set_terminal(monkeypatch, 40, interactive=False)
    Renderer("table").rows([HOLDER], ["state", "id"])
    assert capsys.readouterr().out == f"STATE  ID\nholds  {SESSION}\nit\n"


@pytest.mark.parametrize("character", ["e", "é", "🙂"])
def test_only_a_truncated_value_ends_with_an_ellipsis(character: str) -> None:
    assert render.shortened((character * 120).encode()) == character * 120
    assert render.shortened((character * 121).encode()) == character * 119 + "…"


FORGED = "a\n  b\r\x1b[2J\u2028"
FORGED_SHOWN = r"a\n  b\r\x1b[2J\u2028"


def test_list_in_an_error_has_one_line_for_each_item(capsys: pytest.CaptureFixture[str]) -> None:
    error = ConflictError(render.listed(f"{FORGED}:", ["first", FORGED]))
    Renderer("table").error(f"{FORGED}: {error}; repeat it", "conflict", 1)
    assert capsys.readouterr().err.splitlines() == [
        f"coordctl: {FORGED_SHOWN}: {FORGED_SHOWN}:",
        "  first",
        f"  {FORGED_SHOWN}; repeat it",
    ]


@pytest.mark.parametrize(
    ("count", "last"), [(0, "held:"), (50, "  49"), (51, "  and 1 more"), (2050, "  and 2,000 more")]
)
def test_list_has_at_most_50_items(capsys: pytest.CaptureFixture[str], count: int, last: str) -> None:
    Renderer("table").note(render.listed("held:", [str(number) for number in range(count)]))
    lines = capsys.readouterr().err.splitlines()
    assert (len(lines), lines[-1]) == (1 + min(count, 51), last)


def test_list_is_plain_text_in_json_and_one_line_in_a_table(capsys: pytest.CaptureFixture[str]) -> None:
    text, plain = render.listed("held:", ["a", FORGED]), f"held:\n  a\n  {FORGED}"
    renderer = Renderer("json")
    renderer.defer_warnings()
    renderer.note(f"warning: {text}")
    renderer.error(text, "conflict", 1)
    renderer.record({"warnings": [text]})
    out, err = capsys.readouterr()
    assert json.loads(err) == {"error": "conflict", "text": plain, "exit": 1, "warnings": [plain]}
    assert json.loads(out) == {"warnings": [plain]}
    Renderer("table").record({"why": text})
    assert capsys.readouterr().out == rf"why  held:\n  a\n  {FORGED_SHOWN}" + "\n"


def test_output_of_a_crashed_validation_is_printed_as_lines(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    crash = "import sys; sys.exit('frame\\n' * 70 + 'MemoryError')"
    monkeypatch.setattr(validate, "program", lambda name: [sys.executable, "-c", crash])
    Renderer("table").note(*validate.validate_file(tmp_path).errors)
    lines = capsys.readouterr().err.splitlines()
    assert (lines[0], lines[-2:]) == (f"{tmp_path} can't be checked:", ["  frame", "  MemoryError"])
