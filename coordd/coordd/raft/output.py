"""What the driver must do after a step, and in which order.

For each `Output` the driver does this (docs/dev/rules.md, "What waits for the disk"):

1. Hand `install_snapshot` or `write` to the log writer, which works in order. When it is durable,
   step `SnapshotInstalled` or `Persisted`.
2. Send `messages_now`.
3. Keep `messages_after_persist` until every write handed over so far is durable, that of this
   Output included. Then send those whose term is not below the current one, and drop the others
   (rule 97). A granted pre-vote names the next term, which is above the current one.
4. Do the rest in any order. Apply entries up to `committed`, in order, and call `Raft.applied`.
5. Step `Ticked` at `next_deadline`, if nothing else happens before.
"""

from enum import StrEnum
from typing import TypeAlias

import msgspec

from coordd.messages.peer import RaftMessage
from coordd.types import Index, LogWrite, ServerId, SnapshotMeta, Term


class Role(StrEnum):
    """The role of a server in its term. A pre-candidate has not changed its term (thesis 9.6)."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class ReadEntries(msgspec.Struct, frozen=True):
    """Read entries that a follower needs and that are no longer in memory. The result is
    `EntriesRead`."""

    peer: ServerId
    session: int
    first: Index
    max_bytes: int


class SendSnapshot(msgspec.Struct, frozen=True):
    """Send a follower a snapshot with an index of `at_least` or more: the entries it needs are
    compacted."""

    peer: ServerId
    session: int
    term: Term
    at_least: Index


class ReadReady(msgspec.Struct, frozen=True):
    """A read may be served once the state has applied `index`. If `index` is None, the leader has
    changed and the read must be retried."""

    read: int
    index: Index | None


class Refusal(StrEnum):
    """The reason why a proposal, a change or a transfer was refused. It had no effect."""

    NOT_LEADER = "not the leader"
    BUSY = "too many uncommitted bytes"
    NO_SPACE = "no space left on the leader's disk"
    TRANSFERRING = "leadership is being handed over"
    NOT_READY = "the leader has not yet committed an entry of its term"
    CHANGE_PENDING = "another membership change is under way"
    UNKNOWN_SERVER = "no such server in the configuration"
    ALREADY_MEMBER = "the server is a member already"
    UNHEARD = "the leader has just been elected and has not heard from all voters yet"
    WOULD_LOSE_QUORUM = "too few healthy voters would be left for a majority; use --force to override"
    NO_TARGET = "no follower can take over"
    HAS_LOG = "this server has a log already"
    NO_STANDBY = "that server is not a standby, or has not caught up"
    LAST_VOTER = "the last voter can't be removed"
    AWAITS_SNAPSHOT = "the remaining voters have no quorum without a voter that is still receiving a snapshot"


class Accepted(msgspec.Struct, frozen=True):
    """The entries from `first` on were appended in `term`. The proposal succeeded if the entries
    later applied at these indexes have this term."""

    first: Index
    count: int
    term: Term


ProposalAnswer: TypeAlias = Accepted | Refusal


class LogEvent(msgspec.Struct, frozen=True):
    """An event for the driver to log, since the core does no I/O."""

    name: str
    values: dict[str, object]


class Output(msgspec.Struct):
    """The consequences of one step. The core builds it, and the driver reads it once."""

    write: LogWrite | None = None
    install_snapshot: SnapshotMeta | None = None
    messages_now: list[RaftMessage] = msgspec.field(default_factory=list)
    messages_after_persist: list[RaftMessage] = msgspec.field(default_factory=list)
    committed: Index = 0
    """Entries up to here may be applied: they are committed and locally durable. 0 if unchanged."""
    proposal: ProposalAnswer | None = None
    """The answer to `Proposed`."""
    change: ProposalAnswer | None = None
    """The answer to `ChangeRequested`."""
    transfer: ServerId | Refusal | None = None
    """The result of `TransferRequested`: the chosen successor. Log events and the role show the
    outcome."""
    reads_ready: list[ReadReady] = msgspec.field(default_factory=list)
    read_entries: list[ReadEntries] = msgspec.field(default_factory=list)
    stop_snapshot: list[ServerId] = msgspec.field(default_factory=list)
    """Snapshot transfers to cancel before starting those in `send_snapshot`. They produce no
    further event."""
    send_snapshot: list[SendSnapshot] = msgspec.field(default_factory=list)
    expect_snapshot: tuple[ServerId, int, Term, SnapshotMeta] | None = None
    """Accept chunks of this transfer only: (leader, session, term, snapshot)."""
    compact: Index = 0
    """The log may be compacted up to here. 0 if unchanged."""
    configuration_changed: bool = False
    """The latest or the committed configuration has changed, so peer keys and addresses must be
    updated."""
    leadership_changed: bool = False
    """The role, the term or the known leader has changed."""
    log_events: list[LogEvent] = msgspec.field(default_factory=list)
    next_deadline: float = float("inf")
    """When `Ticked` is due, in monotonic seconds."""
