"""The checkers' global view: every entry that ever existed, the committed log, and the contents of each disk.

The ledger is built from the writes that servers submit and disks complete, never from what a server believes. A log
is stored as a list of terms, because (index, term) identifies an entry (Log Matching), which `entries` verifies.
"""

import bisect
from collections import deque
from dataclasses import dataclass, field

from coordd.messages.entry import CONFIGURATION, decode_configuration
from coordd.types import Base, Configuration, HardState, Index, LogSlice, LogWrite, ServerId, Term
from tests.correctness.sim.checkers.violation import Violation

Position = tuple[Index, Term]


class TermLog:
    """A log reduced to the term of each entry after its base."""

    __slots__ = ("base", "base_term", "terms")

    def __init__(self, base: Index = 0, base_term: Term = 0, terms: list[Term] | None = None) -> None:
        self.base = base
        self.base_term = base_term
        self.terms: list[Term] = terms or []

    @property
    def last(self) -> Index:
        return self.base + len(self.terms)

    @property
    def last_term(self) -> Term:
        return self.terms[-1] if self.terms else self.base_term

    def term(self, index: Index) -> Term | None:
        """Return the term at `index`, or None if the entry is compacted or does not exist."""
        if index == self.base:
            return self.base_term
        offset = index - self.base - 1
        return self.terms[offset] if 0 <= offset < len(self.terms) else None

    def put(self, log_slice: LogSlice) -> None:
        """Append entries, replacing any from their first index on."""
        del self.terms[log_slice.first - self.base - 1 :]
        self.terms.extend(log_slice.terms())

    def compact(self, index: Index) -> None:
        term = self.term(index)
        assert term is not None
        del self.terms[: index - self.base]
        self.base, self.base_term = index, term

    def copy(self) -> TermLog:
        return TermLog(self.base, self.base_term, list(self.terms))

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, TermLog):
            return NotImplemented
        return (self.base, self.base_term, self.terms) == (other.base, other.base_term, other.terms)

    __hash__ = None


@dataclass
class Record:
    """The ledger's record of one server ID, across restarts."""

    id: ServerId
    boot: int = 0
    submitted: TermLog = field(default_factory=TermLog)
    """The core's view of the log: everything that it submitted to the disk."""
    durable: TermLog = field(default_factory=TermLog)
    hard: HardState = field(default_factory=HardState)
    """The durable term and vote. The commit index in it is only a hint, and is ignored."""
    in_flight: deque[LogWrite] = field(default_factory=deque)
    lost_index: Index = 0
    """The last index that the server acknowledged before its disk lost entries, or 0 if none are missing."""
    lost_term: Term = 0
    """The term of that entry."""
    pending_base: Base | None = None
    """A base that was being written when the power failed."""
    up: bool = False
    role: str = ""
    term: Term = 0
    commit: Index = 0
    applied: Index = 0
    restored: Index = 0
    """The state's applied index when it was opened. A log that lost its tail may end before it."""
    stateless: bool = False
    """Without a state, a server may vote and append entries, but neither lead nor serve reads."""
    dropped: Index = 0
    """The applied index of a discarded state. The log may still be compacted up to it."""
    corrupt: bool = False
    """The state's digest was corrupted in memory, and the server has not discarded the state yet."""
    last_digest: tuple[Index, bytes] = (0, b"")
    """The last digest that the server sent while it was corrupt."""
    contradicted: set[ServerId] = field(default_factory=set)
    """The peers that have since sent it the correct digest."""
    reads: dict[int, Index] = field(default_factory=dict)
    """For each pending linearizable read, the commit index when it was requested."""

    @property
    def promised(self) -> Index:
        """Return the last index that the server may have acknowledged."""
        return self.lost_index or self.durable.last

    def check(self, condition: bool, number: int, text: str, **facts: object) -> None:
        """Raise a Violation that names this server, unless `condition` holds."""
        if not condition:
            raise Violation(number, text, server=self.id, **facts)

    def finish_resync_if_complete(self) -> None:
        if (self.durable.last_term, self.durable.last) >= (self.lost_term, self.lost_index):
            self.lost_index = self.lost_term = 0


@dataclass
class Ledger:
    entries: dict[Position, tuple[Term, bytes]] = field(default_factory=dict)
    """Every entry that was ever created: its predecessor's term and its bytes."""
    configurations: dict[Position, Configuration] = field(default_factory=dict)
    committed: list[Term] = field(default_factory=lambda: [0])
    """The term of each committed entry, from index 0."""
    committed_in: list[Term] = field(default_factory=lambda: [0])
    """For each index, the term of the leader that committed it. The values never decrease."""
    records: dict[ServerId, Record] = field(default_factory=dict)
    leaders: dict[Term, tuple[ServerId, int]] = field(default_factory=dict)
    """The leader of each term, with its boot number."""
    digests: dict[Index, object] = field(default_factory=dict)
    """The state's digest at each index for which some server reported one."""
    votes: dict[tuple[ServerId, Term], ServerId] = field(default_factory=dict)
    """Every vote that became durable."""

    @property
    def commit(self) -> Index:
        return len(self.committed) - 1

    def committed_before(self, term: Term) -> Index:
        """Return the last index that a leader of an earlier term committed."""
        return bisect.bisect_left(self.committed_in, term) - 1 if term > 0 else 0

    def record(self, server: ServerId) -> Record:
        record = self.records.get(server)
        if record is None:
            record = self.records[server] = Record(server)
        return record

    def note(self, index: Index, term: Term, previous_term: Term, entry: bytes) -> bool:
        """Record an entry. Return False if a different entry has the same index and term."""
        known = self.entries.get((index, term))
        if known is None:
            self.entries[index, term] = (previous_term, entry)
            if entry[0] == CONFIGURATION:
                self.configurations[index, term] = decode_configuration(entry)
            return True
        return known[0] == previous_term and (known[1] is entry or known[1] == entry)

    def holds(self, log: TermLog, index: Index) -> bool:
        """Return whether the log has the committed entry at `index`, and hence all earlier ones."""
        return log.base >= index or log.term(index) == self.committed[index]

    def configuration(self, log: TermLog, up_to: Index | None = None) -> tuple[Index, Configuration | None]:
        """Return the newest configuration in a log, committed or not (thesis 4.1), with its index."""
        limit = log.last if up_to is None else up_to
        newest: tuple[Index, Configuration | None] = (0, None)
        for (index, term), configuration in self.configurations.items():
            if newest[0] < index <= limit and self._has(log, index, term):
                newest = (index, configuration)
        return newest

    def _has(self, log: TermLog, index: Index, term: Term) -> bool:
        if index > log.base:
            return log.term(index) == term
        return index <= self.commit and self.committed[index] == term


def is_quorum(configuration: Configuration, servers: set[ServerId]) -> bool:
    """Return whether `servers` has a majority of the voters, and in a joint configuration of the outgoing voters too."""
    groups = [configuration.voters, *([configuration.outgoing] if configuration.outgoing else [])]
    return all(sum(voter in servers for voter in group) * 2 > len(group) for group in groups)
