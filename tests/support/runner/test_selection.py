"""Test selection: the quick tests and `--rest` cover all tests, and each long test is in one part."""

from types import SimpleNamespace
from unittest import mock

import pytest

from tests.support.runner import selection

SECONDS = {
    f"t/{file}.py::test_{number}": seconds
    for file, seconds in (("a", 2.0), ("b", 99.0), ("c", 98.0))
    for number in (1, 2)
}


class Item:
    def __init__(self, nodeid: str, *marks: str) -> None:
        self.nodeid = nodeid
        self._marks = marks

    def get_closest_marker(self, name: str) -> str | None:
        return name if name in self._marks else None


def selected(items: list[Item], part: tuple[int, int] | None, named: bool = False) -> set[Item]:
    source = pytest.Config.ArgsSource
    options = SimpleNamespace(keyword="", markexpr="", rest=part)
    config = mock.Mock(option=options, args_source=source.ARGS if named else source.TESTPATHS)
    left = list(items)
    selection.leave_out(config, left)
    return set(left)


def test_every_test_is_quick_or_in_the_rest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(selection, "read_seconds", lambda: SECONDS)
    quick = [Item("u/d.py::test_1"), Item("u/d.py::test_2[x]"), Item("t/c.py::test_1[x]", "promised")]
    both = Item("u/d.py::test_3", "needs")
    rest = [Item(name + "[x]") for name in SECONDS if name != "t/c.py::test_1"]
    every = [*quick, both, *rest]
    assert selected(every, None) == {*quick, both}
    parts = [selected(every, (number, 2)) for number in (1, 2)]
    assert parts[0] | parts[1] == {both, *rest}
    assert {item.nodeid for item in parts[0] & parts[1]} == {both.nodeid, "t/a.py::test_1[x]", "t/a.py::test_2[x]"}
    assert selected(every, None, named=True) == set(every)


def test_cases_of_a_sampled_test_are_divided_among_the_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(selection, "read_seconds", lambda: SECONDS)
    monkeypatch.setattr(selection, "SAMPLED", ("t/b.py::test_1",))
    cases = [Item(f"t/b.py::test_1[{number}]") for number in range(4)]
    assert [selected(cases, part) for part in (None, (1, 2), (2, 2))] == [set(), set(cases[::2]), set(cases[1::2])]
    assert selected(cases, None, named=True) == set(cases)


def test_unmeasured_test_is_classified_like_its_neighbours() -> None:
    listed = ["slow/a.py::test_1", "slow/a.py::test_2", "quick/b.py::test_1"]
    new = ["slow/a.py::test_new", "slow/new.py::test_new", "quick/b.py::test_new", "quick/new.py::test_new"]
    quick = [f"quick/b.py::test_{number}" for number in range(2, 9)]
    assert selection.find_slow(listed, [*listed, *new, *quick]) == {*listed, *new[:2]}
