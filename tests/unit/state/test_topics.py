"""Whom a change wakes, and where prefixes end."""

from contextlib import suppress
from pathlib import Path

import pytest

from coordd.messages.command import KvDeleteTree, KvPut
from coordd.state.limits import Limits
from coordd.state.topics import prefix_range
from tests.unit.state.harness import StateHarness, entry


@pytest.mark.parametrize("prefix", ["", "a", "a/", "\ud7ff", "\U0010ffff", "a\U0010ffff"], ids=ascii)
def test_a_range_holds_what_begins_so_and_nothing_else(prefix: str) -> None:
    """Behind the last character before the surrogates, which no text may hold, comes the first after them."""
    _, bounds = prefix_range("key", prefix)
    for last in ("", "\0", "z", "\ud7ff", "\ue000", "\U0010ffff"):
        for key in (prefix + last, prefix[:-1] + last, last):
            inside = key.encode() >= bounds[0].encode() and (len(bounds) == 1 or key.encode() < bounds[1].encode())
            assert inside is key.startswith(prefix), (key, bounds)


def temporary_files() -> set[str]:
    """Those of SQLite that this process has open, by name."""
    found = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # that of the folder itself
            found.add(str(descriptor.readlink()))
    return {path for path in found if "etilqs" in path}


def test_topics_with_long_names_are_reaped_without_a_temporary_file() -> None:
    """Where there is no folder for them, or no space in it, all servers would stop at the same entry."""
    state = StateHarness(limits=Limits(topics=8))
    puts = [(1, entry(KvPut(f"{number:04}{'x' * 400}", b""), state.time)) for number in range(8_000)]
    state.machine.apply(1, puts)
    seen: set[str] = set()
    # Looked at while a statement runs: SQLite unlinks such a file as soon as it has opened it, and closes it with the statement.
    state.machine._connection.set_progress_handler(lambda: seen.update(temporary_files()), 5_000)
    state.done(KvDeleteTree(""))
    state.machine._connection.set_progress_handler(None, 0)
    assert state.machine.row_counts["topics"] == 8
    assert not seen
