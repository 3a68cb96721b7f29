"""The selection of the quick tests, and the guard of the marker `processes`."""

from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from coordd.testing.programs import LocalAgent
from tests.support.runner.selection import select_quick


def item(*markers: str) -> mock.Mock:
    return mock.Mock(iter_markers=lambda: [SimpleNamespace(name=marker) for marker in markers])


QUICK = [item(), item("needs"), item("coverage"), item("processes", "promised")]
OTHERS = [item("slow"), item("processes"), item("lint"), item("extended")]


def selected(source: str = "TESTPATHS", keyword: str = "", markexpr: str = "") -> list[mock.Mock]:
    options = SimpleNamespace(keyword=keyword, markexpr=markexpr)
    items = [*QUICK, *OTHERS]
    select_quick(mock.Mock(option=options, args_source=pytest.Config.ArgsSource[source]), items)
    return items


def test_plain_pytest_runs_only_the_quick_tests() -> None:
    assert selected() == QUICK


def test_tests_named_on_the_command_line_always_run() -> None:
    assert selected("ARGS") == selected(keyword="lock") == selected(markexpr="slow") == [*QUICK, *OTHERS]


def test_unmarked_test_cannot_start_an_agent(tmp_path: Path) -> None:
    with pytest.raises(pytest.fail.Exception, match=r"needs @pytest\.mark\.processes"):
        LocalAgent(tmp_path, "h1", (0, 0)).start()
