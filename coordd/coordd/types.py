"""Types that all packages use: positions in the log, servers, and the cluster's configuration."""

from bisect import bisect_right
from collections.abc import Sequence
from typing import Literal, NewType, TypeAlias

import msgspec

# Plain aliases instead of NewTypes, which would add a call to each calculation, and so to each entry.
Index: TypeAlias = int
"""Position in the log, from 1. 0 is the position before the first entry."""
Term: TypeAlias = int
"""Raft term, from 1. 0 is the term before the first election."""
End: TypeAlias = tuple[Term, Index]
"""Term and index of the last entry of a log. The greater one is more up to date (thesis 3.6.1)."""

BOOTSTRAP_TERM: Term = 1
"""The term of the entries on which the initial servers have agreed. It never has a leader."""

ServerId = NewType("ServerId", str)
"""Server identity, `name#incarnation`. A server whose disk is wiped gets a new one."""


def make_server_id(name: str, incarnation: str) -> ServerId:
    """Build an id from a server's name and its incarnation, the 32 hex digits stored in its data
    directory."""
    return ServerId(f"{name}#{incarnation}")


def server_name(server: ServerId) -> str:
    """Return the name part of a server id, as written in the configuration file."""
    return server.partition("#")[0]


class HardState(msgspec.Struct, frozen=True, array_like=True):
    """Raft's persistent state. A change of only the commit index does not trigger an fsync."""

    term: Term = 0
    vote: ServerId | None = None
    commit: Index = 0


class Member(msgspec.Struct, frozen=True):
    """A server in the replicated configuration. From feature level 7 on the host in addresses may
    be a name. `public_key` is the server's CURVE key in Z85 (40 characters)."""

    id: ServerId
    raft_address: str
    client_address: str
    public_key: str
    voter: bool
    promote: bool = False
    """The learner becomes a voter as soon as it has caught up. Never true for a voter."""
    replaces: ServerId | None = None
    """The member that leaves when this learner becomes a voter. A departing learner has its own id
    here, which all versions can store, and which makes earlier ones treat it as a plain learner."""
    standby: Literal[True] | msgspec.UnsetType = msgspec.UNSET
    """The learner may become a voter when one is needed (`server/leader/autopilot.py`), from level
    2 on. An unset value is not encoded: servers of all versions compare their states."""
    next_key: str | msgspec.UnsetType = msgspec.UNSET
    """The server's next public key, accepted beside `public_key`
    (`server/peers/key_rotation.py`). Never empty, and never set below feature level 2. An unset
    value is not encoded, as for `standby`."""
    admitted: Literal[True] | msgspec.UnsetType = msgspec.UNSET
    """The leader added this server automatically (`server/leader/auto_join.py`). Since feature
    level 7."""

    @property
    def name(self) -> str:
        return server_name(self.id)

    @property
    def is_departing(self) -> bool:
        """Return whether this learner stays only until the Raft groups can do without it."""
        return self.replaces == self.id


class Configuration(msgspec.Struct, frozen=True):
    """The members of the cluster, in effect when appended to the log (thesis 4.1).

    While `outgoing` is not empty the configuration is joint (thesis 4.3). Then each decision needs
    two majorities: one of the voters in `members`, and one of the servers in `outgoing`. For
    example, when s4 replaces s3:

        members     s1, s2, s4 as voters, s3 as a learner
        outgoing    s1, s2, s3
        leaving     s3

    The servers that are about to leave stay in `members` as learners, so that they learn of the end
    of the change.
    """

    cluster_id: str
    cluster_name: str
    members: tuple[Member, ...]
    """Sorted by id. Ids, names and keys are unique, but a server's replacement may have its name."""
    outgoing: tuple[ServerId, ...] = ()
    leaving: tuple[ServerId, ...] = ()
    """Members that are removed at the end of the joint phase. Empty unless `outgoing` is set."""

    @property
    def voters(self) -> tuple[ServerId, ...]:
        return tuple(m.id for m in self.members if m.voter)

    @property
    def joint(self) -> bool:
        return bool(self.outgoing)

    def member(self, server: ServerId) -> Member | None:
        return next((m for m in self.members if m.id == server), None)

    def named(self, name: str) -> Member | None:
        """Return the member with this name. If two members have it, return the one that stays, or
        else the voter."""
        matches = [m for m in self.members if m.name == name]
        return min(matches, key=lambda m: (m.id in self.leaving, not m.voter), default=None)


TermRun: TypeAlias = tuple[Index, Term]
"""The first index and the term of a run of entries with the same term."""


def runs_between(runs: Sequence[TermRun], first: Index, last: Index) -> tuple[TermRun, ...]:
    """Return the runs that cover `first` to `last`. `runs` must start at or before `first`."""
    if last < first:
        return ()
    if first >= runs[-1][0]:  # the common case: one term
        return ((first, runs[-1][1]),)
    position = bisect_right(runs, first, key=lambda run: run[0]) - 1
    covering = [(first, runs[position][1])]
    for run in runs[position + 1 :]:
        if run[0] > last:
            break
        covering.append(run)
    return tuple(covering)


class LogSlice(msgspec.Struct, frozen=True, array_like=True):
    """Consecutive entries of the log, from `first` on. Their terms are stored as runs, because an
    object for each entry would cost too much. Three entries from index 7 on, the last one with a
    new term, have `runs` ((7, 2), (9, 3)). If there are entries, the first run begins at `first`.
    Runs rise in index and in term, and none begins after the last entry."""

    first: Index
    entries: list[bytes]
    runs: tuple[TermRun, ...]

    @property
    def last(self) -> Index:
        return self.first + len(self.entries) - 1

    def part(self, first: Index, last: Index) -> LogSlice:
        """Return the entries from `first` to `last`, at least one. All of them must be here."""
        entries = self.entries[first - self.first : last - self.first + 1]
        return LogSlice(first, entries, runs_between(self.runs, first, last))

    def terms(self) -> list[Term]:
        """Return the term of each entry, in order."""
        if not self.entries:
            return []
        terms: list[Term] = []
        for position, (start, term) in enumerate(self.runs, 1):
            stop = self.runs[position][0] if position < len(self.runs) else self.first + len(self.entries)
            terms += [term] * (stop - start)
        return terms


class LogWrite(msgspec.Struct, frozen=True):
    """An atomic, durable log write. Its term and vote become durable before the entries of any
    later write (rule 3)."""

    sequence: int
    """Number of the write. It rises by one with each write of this process."""
    hard_state: HardState
    """The hard state at this write. A new commit index alone causes no write (rule 5)."""
    slice: LogSlice | None
    """Entries to append. Stored entries from `slice.first` on are replaced."""


class Base(msgspec.Struct, frozen=True):
    """The point up to which the log was compacted, with the metadata as of that entry (rules 73,
    85)."""

    index: Index = 0
    term: Term = 0
    chain: int = 0
    """Chained checksum of the entry at `index`; 0 for an empty log."""
    configuration: Configuration | None = None
    """The configuration in force at `index`. None only before the server belongs to a cluster."""
    configuration_index: Index = 0
    state_file: str = ""
    """Name of the state database, which holds at least everything up to `index`, or ""."""


class SnapshotMeta(msgspec.Struct, frozen=True):
    """The description of a snapshot. It is read from the finished file, because the state may have
    moved on since the snapshot was requested."""

    index: Index
    term: Term
    chain: int
    configuration: Configuration
    configuration_index: Index
    size: int = 0
    """Size of the file in bytes."""
    digest: str = ""
    """SHA-256 of the file in hexadecimal digits."""


Gaps: TypeAlias = tuple[tuple[Index, Index], ...]
"""The first and last index of each range that a quorum recovery has skipped. Only lost writes had them."""


def is_skipped(index: Index, gaps: Gaps) -> bool:
    return any(first <= index <= last for first, last in gaps)
