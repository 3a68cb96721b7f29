"""The selection of the quick tests, and the guard of the marker `processes`."""

from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from coordd.testing.programs import LocalAgent
from tests.support.runner.selection import is_not_needed, markers_of_test, select_quick


def item(*markers: str) -> mock.Mock:
    return mock.Mock(iter_markers=lambda: [SimpleNamespace(name=marker) for marker in markers])


QUICK = [item(), item("coverage"), item("processes", "promised")]
OTHERS = [item("slow"), item("needs"), item("processes"), item("lint"), item("extended")]


def config(source: str = "TESTPATHS", keyword: str = "", markexpr: str = "", **fields: object) -> mock.Mock:
    options = SimpleNamespace(keyword=keyword, markexpr=markexpr)
    return mock.Mock(option=options, args_source=pytest.Config.ArgsSource[source], **fields)


def selected(source: str = "TESTPATHS", **options: str) -> list[mock.Mock]:
    items = [*QUICK, *OTHERS]
    select_quick(config(source, **options), items)
    return items


def test_plain_pytest_runs_only_the_quick_tests() -> None:
    assert selected() == QUICK


def test_tests_named_on_the_command_line_always_run() -> None:
    assert selected("ARGS") == selected(keyword="lock") == selected(markexpr="slow") == [*QUICK, *OTHERS]


@pytest.mark.parametrize(
    ("path", "text", "is_imported"),
    [
        ("tests/unit/test_a.py", "@pytest.mark.slow\n", True),
        ("tests/unit/test_a.py", "pytestmark = pytest.mark.usefixtures('a')\n", True),
        ("tests/unit/test_a.py", "pytestmark = [pytest.mark.slow, other]\n", False),
        ("tests/e2e/test_a.py", "", False),
        ("tests/e2e/test_a.py", "@pytest.mark.promised\n", True),
        ("tests/e2e/conftest.py", "", True),
    ],
)
def test_plain_pytest_imports_only_files_with_quick_tests(
    tmp_path: Path, path: str, text: str, is_imported: bool
) -> None:
    (file := tmp_path / path).parent.mkdir(parents=True)
    file.write_text(text)
    assert is_not_needed(config(rootpath=tmp_path), file) != is_imported
    assert not is_not_needed(config(markexpr="slow", rootpath=tmp_path), file)


def test_marker_keeps_a_test_of_an_extended_directory_in_the_gate() -> None:
    assert markers_of_test("tests/e2e/ui/test_ui.py", set()) == {"processes", "extended"}
    assert markers_of_test("tests/e2e/ui/test_ui.py", {"gate"}) == {"processes", "gate"}


def test_unmarked_test_cannot_start_an_agent(tmp_path: Path) -> None:
    with pytest.raises(pytest.fail.Exception, match=r"needs @pytest\.mark\.processes"):
        LocalAgent(tmp_path, "h1", (0, 0)).start()
