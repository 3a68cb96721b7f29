"""An observer of a table learns what each commit has added to its digest, by key."""

from collections import Counter
from collections.abc import Iterator, Sequence

import pytest

from coordd.messages import levels
from coordd.messages.command import Command, KvDelete, KvPut, Step, Transaction
from coordd.state.file.meter import OverBudgetError
from coordd.state.file.stored_table import Key
from coordd.state.file.tables import Delta
from tests.support.state.harness import StateHarness, entry


class Observed:
    def __init__(self) -> None:
        self.state = StateHarness(level=levels.SUPPORTED)
        self.machine, self.rows = self.state.machine, self.state.machine.file.rows
        self.state.done(KvPut("a", b"1"))
        self.state.done(KvPut("b", b"1"))
        self.commits: list[Sequence[Delta] | None] = []
        self._hashes = self._read_hashes()
        self.machine.observe("kv", self.commits.append)

    def hold(self, *commands: Command, budget: int | None = None) -> None:
        """Apply and flush commands without a commit."""
        entries = [(1, entry(command)) for command in commands]
        self.machine.apply(self.machine.applied + 1, entries, held=True, budget=budget)
        self.rows.flush()

    def changed_keys(self) -> list[Key]:
        """Commit, assert that the deltas so far equal the changes in the file, and return their keys."""
        self.machine.commit()
        hashes = self._hashes.copy()
        for deltas in self.commits:
            assert deltas is not None
            for key, delta in deltas:
                hashes[key] += delta
        assert hashes == self._read_hashes()
        return sorted({key for deltas in self.commits for key, _ in deltas or ()})

    def _read_hashes(self) -> Counter[Key]:
        stored = self.rows.connection.execute("SELECT * FROM kv")
        return Counter({row[:1]: self.rows.kv.stored_hash(row) for row in stored})


@pytest.fixture
def observed() -> Iterator[Observed]:
    observed = Observed()
    yield observed
    observed.state.close()


def test_changes_are_reported_when_they_are_committed(observed: Observed) -> None:
    observed.hold(KvPut("a", b"2"), KvDelete("b"))
    observed.hold(KvPut("a", b"3"), KvPut("c", b"1"))
    assert observed.commits == []
    assert observed.changed_keys() == [("a",), ("b",), ("c",)]
    observed.machine.observe("kv", None)
    observed.state.done(KvPut("d", b""))
    assert len(observed.commits) == 1


@pytest.mark.parametrize("has_held", [True, False])
def test_aborted_batch_is_not_reported(observed: Observed, has_held: bool) -> None:
    if has_held:
        observed.hold(KvPut("a", b"2"))

    def entries() -> Iterator[tuple[int, bytes]]:
        yield 1, entry(KvPut("b", b"lost"))
        observed.rows.flush()
        raise OverBudgetError

    with pytest.raises(OverBudgetError):
        observed.machine.apply(observed.machine.applied + 1, entries(), held=True)
    observed.hold(KvPut("a", b"3"))
    assert observed.changed_keys() == [("a",)]


def test_changes_after_an_undone_savepoint_are_not_reported(observed: Observed) -> None:
    observed.hold(KvPut("a", b"2"))
    with pytest.raises(ZeroDivisionError), observed.rows.all_or_nothing():  # noqa: PT012
        observed.rows.kv.delete("b")
        observed.rows.flush()
        raise ZeroDivisionError
    observed.hold(Transaction((Step(change=KvPut("c", b"")), Step(change=KvPut("a", b"", cas=0)))))
    assert observed.changed_keys() == [("a",)]


@pytest.mark.parametrize("how", ["exchange", "clear", "observe"])
def test_changes_are_unknown_for_one_commit(observed: Observed, how: str) -> None:
    observed.hold(KvPut("a", b"2"))
    if how == "exchange":
        observed.rows.kv.exchange(observed.rows.staged["kv"])
    elif how == "clear":
        observed.rows.kv.clear()
    else:
        observed.machine.observe("kv", observed.commits.append)
    observed.machine.commit()
    observed.state.done(KvPut("c", b""))
    unknown, known = observed.commits
    assert unknown is None
    assert [key for key, _ in known or ()] == [("c",)]
