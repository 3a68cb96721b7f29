"""Key ranges of prefixes, and the pruning of topics."""

from contextlib import suppress
from pathlib import Path

import pytest

from coordd.messages.command import KvDeleteTree, KvPut
from coordd.state.limits import Limits
from coordd.state.topics import prefix_range
from tests.support.state.harness import StateHarness, entry


@pytest.mark.parametrize("prefix", ["", "a", "a/", "\ud7ff", "\U0010ffff", "a\U0010ffff"], ids=ascii)
def test_prefix_range_holds_exactly_the_keys_with_the_prefix(prefix: str) -> None:
    """Keys cannot contain surrogates, so the successor of U+D7FF is U+E000."""
    _, bounds = prefix_range("key", prefix)
    for last in ("", "\0", "z", "\ud7ff", "\ue000", "\U0010ffff"):
        for key in (prefix + last, prefix[:-1] + last, last):
            inside = key.encode() >= bounds[0].encode() and (len(bounds) == 1 or key.encode() < bounds[1].encode())
            assert inside is key.startswith(prefix), (key, bounds)


def temporary_files() -> set[str]:
    """Return the paths of SQLite's temporary files that this process has open."""
    paths = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # The descriptor of this listing is already closed.
            paths.add(str(descriptor.readlink()))
    return {path for path in paths if "etilqs" in path}


@pytest.mark.slow
def test_topics_with_long_names_are_reaped_without_a_temporary_file() -> None:
    """Without a writable temporary directory, all servers would stop at the same entry."""
    state = StateHarness(limits=Limits(topics=8))
    puts = [(1, entry(KvPut(f"{number:04}{'x' * 400}", b""), state.time)) for number in range(8_000)]
    state.machine.apply(1, puts)
    seen: set[str] = set()
    # SQLite unlinks such a file at once and closes it with the statement, so look while the statement runs.
    state.machine._connection.set_progress_handler(lambda: seen.update(temporary_files()), 5_000)
    state.done(KvDeleteTree(""))
    state.machine._connection.set_progress_handler(None, 0)
    assert state.machine.row_counts["topics"] == 8
    assert not seen
