"""Random writes, compactions, installs, restarts and kills, compared with a list, with and without the journal."""

import shutil
import tempfile
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from coordd.storage.journaled_log import JournaledLog
from coordd.storage.log_store import LogStore
from coordd.storage.recovery import Recovered
from coordd.types import Base, HardState, LogSlice, LogWrite
from tests.support.storage.raft_log import CANDIDATE, NAME, contents, copy_of, entry, run_upkeep

pytestmark = pytest.mark.slow


class LogHistory(RuleBasedStateMachine):
    """`entries[i]` is entry i + 1 as (term, data); the first `base` of them are compacted away."""

    def __init__(self) -> None:
        super().__init__()
        self.scratch = Path(tempfile.mkdtemp(prefix="coordd-test-"))
        self.directory = self.scratch / "data"
        self.entries: list[tuple[int, bytes]] = []
        self.base = 0
        self.term = 0
        self.vote = False
        self.sequence = 0

    @initialize()
    def begin(self) -> None:
        self.open()

    def open(self) -> Recovered:
        self.log = self.store = LogStore.open(self.directory, NAME, wal_limit=50_000)
        return self.store.recover()

    def compact_fully(self, base: Base) -> Base:
        return self.store.compact(base)

    @property
    def hard_state(self) -> HardState:
        return HardState(self.term, CANDIDATE if self.vote else None, self.base)

    @rule(
        pieces=st.lists(
            st.tuples(st.integers(0, 5), st.integers(1, 6), st.booleans(), st.sampled_from([1, 300, 9000])),
            min_size=1,
            max_size=4,
        )
    )
    def write(self, pieces: list[tuple[int, int, bool, int]]) -> None:
        """Write a group in which each write truncates some entries and appends others, possibly in a new term."""
        group = []
        for back, count, new_term, size in pieces:
            keep = max(self.base, len(self.entries) - back)
            if new_term or keep < len(self.entries) or self.term == 0:
                self.term += 1
                self.vote = False
            del self.entries[keep:]
            self.sequence += 1
            data = [entry(f"{self.sequence}.{number}", size) for number in range(count)]
            self.entries += [(self.term, item) for item in data]
            piece = LogSlice(keep + 1, data, ((keep + 1, self.term),))
            group.append(LogWrite(self.sequence, self.hard_state, piece))
        self.log.write(group)

    @rule()
    def give_vote(self) -> None:
        self.term += 1
        self.vote = True
        self.sequence += 1
        self.log.write([LogWrite(self.sequence, self.hard_state, None)])

    @rule(fraction=st.floats(0, 1), whole=st.booleans())
    def compact(self, fraction: float, whole: bool) -> None:
        self.base += int((len(self.entries) - self.base) * fraction)
        base = Base(self.base, state_file=f"state-{self.base}.db")
        new_base = self.compact_fully(base) if whole else self.log.set_base(base)
        assert new_base.term == (self.entries[self.base - 1][0] if self.base else 0)

    @rule(ahead=st.integers(-3, 10))
    def install(self, ahead: int) -> None:
        index = max(self.base + 1, len(self.entries) + ahead)
        self.term += 1
        self.vote = False
        self.sequence += 1
        self.log.install(Base(index, self.term, self.sequence, state_file="state-x.db"))
        self.log.write([LogWrite(self.sequence, self.hard_state, None)])
        self.entries = [*self.entries, *([(0, b"")] * index)][:index]
        self.entries[index - 1] = (self.term, b"")
        self.base = index

    @rule()
    def upkeep(self) -> None:
        if self.log.upkeep_due:
            self.log.upkeep()

    @rule(kill=st.booleans())
    def reopen(self, kill: bool) -> None:
        if kill:
            killed = copy_of(self.directory)
            self.log.close()
            shutil.rmtree(self.directory)
            killed.rename(self.directory)
        else:
            self.log.close()
        recovered = self.open()
        assert recovered.promised == recovered.tail.last == len(self.entries)
        assert (recovered.hard_state.term, recovered.hard_state.vote) == (self.hard_state.term, self.hard_state.vote)
        assert (recovered.tail.first, recovered.tail.entries) == (
            self.base + 1,
            [data for _, data in self.entries[self.base :]],
        )
        if recovered.tail.entries:
            assert list(recovered.tail.terms()) == [term for term, _ in self.entries[self.base :]]
        assert recovered.base.index == self.base
        assert recovered.tail_previous_term == (self.entries[self.base - 1][0] if self.base else 0)

    @invariant()
    def log_matches_the_model(self) -> None:
        if hasattr(self, "store"):
            assert contents(self.log) == [data for _, data in self.entries[self.base :]]

    def teardown(self) -> None:
        if hasattr(self, "store"):
            self.log.close()
        shutil.rmtree(self.scratch)


class JournaledHistory(LogHistory):
    """The same log with a journal, which fills up after a few writes."""

    log: JournaledLog

    def open(self) -> Recovered:
        self.store = LogStore.open(self.directory, NAME, wal_limit=50_000)
        self.log = JournaledLog(self.store, full_bytes=30_000)
        return self.store.recover()

    def compact_fully(self, base: Base) -> Base:
        new_base = self.log.set_base(base)
        run_upkeep(self.log)
        return new_base


_SETTINGS = settings(stateful_step_count=25)
TestLogHistory = LogHistory.TestCase
TestLogHistory.settings = _SETTINGS
TestJournaledHistory = JournaledHistory.TestCase
TestJournaledHistory.settings = _SETTINGS
