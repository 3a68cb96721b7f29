"""One server of the test cluster: a Raft core, its in-memory disk, and the driver's pending work."""

import random
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from coordd.messages.entry import COMMAND
from coordd.messages.peer import RaftMessage
from coordd.raft.core import Raft
from coordd.raft.output import ReadEntries, Role, SendSnapshot
from coordd.raft.progress import Progress
from coordd.raft.replica import Leadership, Replica, Rng
from coordd.raft.settings import RaftSettings
from coordd.types import (
    Base,
    Configuration,
    HardState,
    Index,
    LogSlice,
    LogWrite,
    Member,
    ServerId,
    SnapshotMeta,
    Term,
    TermRun,
)


def sid(name: str) -> ServerId:
    return ServerId(name)


def command(text: str) -> bytes:
    """Return a command entry. The core reads only its first byte."""
    return bytes([COMMAND]) + text.encode()


def member(name: str, *, voter: bool = True, promote: bool = False, replaces: str | None = None) -> Member:
    return Member(
        sid(name), f"{name}:1", f"{name}:2", name * 40, voter, promote, sid(replaces) if replaces is not None else None
    )


def configuration(voters: Iterable[str], learners: Iterable[str] = ()) -> Configuration:
    members = [member(name) for name in voters] + [member(name, voter=False) for name in learners]
    return Configuration("cluster-id", "test", tuple(sorted(members, key=lambda m: m.id)))


def runs_of(first: Index, terms: Sequence[Term]) -> tuple[TermRun, ...]:
    return tuple((first + n, term) for n, term in enumerate(terms) if n == 0 or terms[n - 1] != term)


def make_slice(first: Index, terms: Sequence[Term]) -> LogSlice:
    """Return entries with these terms, whose content is unique for each index and term."""
    entries = [command(f"{index}@{term}") for index, term in enumerate(terms, start=first)]
    return LogSlice(first, entries, runs_of(first, terms))


@dataclass
class Disk:
    """The state that survives a crash."""

    hard_state: HardState = field(default_factory=HardState)
    base: Base = field(default_factory=Base)
    entries: list[tuple[Term, bytes]] = field(default_factory=list)
    """The entries after the base."""
    configurations: dict[Index, Configuration] = field(default_factory=dict)
    applied: Index = 0
    promised: Index = 0
    """The high-water mark, as in the real storage: the last durable index, with its term below."""
    promised_term: Term = 0

    @property
    def last(self) -> Index:
        return self.base.index + len(self.entries)

    def term(self, index: Index) -> Term | None:
        if index == self.base.index:
            return self.base.term
        offset = index - self.base.index - 1
        return self.entries[offset][0] if 0 <= offset < len(self.entries) else None

    def slice(self, first: Index, last: Index) -> LogSlice:
        entries = self.entries[first - self.base.index - 1 : last - self.base.index]
        return LogSlice(first, [entry for _, entry in entries], runs_of(first, [term for term, _ in entries]))

    def write(self, job: LogWrite) -> None:
        self.hard_state = job.hard_state
        if job.slice is not None:
            assert self.base.index < job.slice.first <= self.last + 1, "a gap in the log"
            del self.entries[job.slice.first - self.base.index - 1 :]
            self.entries += zip(job.slice.terms(), job.slice.entries, strict=True)
        self.promised, self.promised_term = self.last, self.term(self.last) or 0

    def install(self, snapshot: SnapshotMeta) -> None:
        self.base = Base(
            snapshot.index, snapshot.term, 0, snapshot.configuration, snapshot.configuration_index, "state.db"
        )
        self.entries = []
        self.applied = snapshot.index
        self.promised, self.promised_term = snapshot.index, snapshot.term


class RaftServer:
    """A core, with the work that its outputs have requested from the driver."""

    def __init__(self, name: str, disk: Disk) -> None:
        self.id = sid(name)
        self.disk = disk
        self.boot = -1
        self.up = True
        self.trusted = True
        """False if its disk has lost acknowledged entries, or the test forges its messages."""
        self.auto_apply = True
        self.power_up(RaftSettings(), random.Random(0))

    def power_up(self, settings: RaftSettings, rng: Rng) -> None:
        self.boot += 1
        self.up = True
        self.raft = Raft(settings, rng)
        self.jobs: deque[LogWrite | SnapshotMeta] = deque()
        self.handed = 0
        self.finished = 0
        self.held: deque[tuple[int, Term, RaftMessage]] = deque()
        self.to_apply: Index = 0
        self.deadline = float("inf")
        self.expected: tuple[ServerId, int, Term, SnapshotMeta] | None = None
        self.reads: dict[int, Index | None] = {}
        self.wanted_reads: list[ReadEntries] = []
        self.wanted_snapshots: list[SendSnapshot] = []
        self.log_events: list[str] = []

    @property
    def replica(self) -> Replica:
        return self.raft.replica

    @property
    def role(self) -> Role:
        return self.raft.role

    @property
    def leading(self) -> Leadership:
        leading = self.raft.replica.leading
        assert leading is not None, f"{self.id} does not lead"
        return leading

    def progress(self, peer: str) -> Progress:
        return self.leading.peers[sid(peer)]

    def log(self) -> list[Term]:
        """Return the term of each entry after the log's base."""
        log = self.raft.replica.log
        return [log.term(index) or 0 for index in range(log.base_index + 1, log.last + 1)]

    def entries(self) -> list[bytes]:
        log = self.raft.replica.log
        return [log.entry(index) for index in range(log.first, log.last + 1)]
