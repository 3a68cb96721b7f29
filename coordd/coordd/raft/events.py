"""What can happen to the consensus core. `core.Raft.step` takes one event at a time.

Events are facts of the past and requests, as frozen data. None has a time: the driver hands `now`
to `step`. `output.py` says what the driver must do afterwards.
"""

from typing import TypeAlias

import msgspec

from coordd.messages.peer import RaftMessage
from coordd.types import (
    Base,
    Configuration,
    End,
    HardState,
    Index,
    LogSlice,
    Member,
    ServerId,
    SnapshotMeta,
    Term,
    TermRun,
)


class Received(msgspec.Struct, frozen=True):
    """A message from a server whose key the transport has checked. Messages of other clusters never
    get here."""

    message: RaftMessage


class Ticked(msgspec.Struct, frozen=True):
    """Time has passed. Due at `Output.next_deadline` at the latest, and harmless at any other
    moment."""

    disk_stalled: bool = False
    """Whether the oldest write is still not durable after half an election timeout (rule 99)."""
    leader_gone: bool = False
    """Whether no connection to the leader can be made, because its process has probably ended."""


class Proposed(msgspec.Struct, frozen=True):
    """Commands of clients, encoded as entries. They are accepted or refused as a whole."""

    entries: list[bytes]


class ReadRequested(msgspec.Struct, frozen=True):
    """A linearizable read asks up to which index the state must be applied. `read` is the driver's
    number for it."""

    read: int


class Persisted(msgspec.Struct, frozen=True):
    """All writes up to this sequence number are durable (`LogWrite.sequence`)."""

    sequence: int


class EntriesRead(msgspec.Struct, frozen=True):
    """The answer to `ReadEntries`. `slice` is None if the entries are compacted."""

    peer: ServerId
    session: int
    previous_term: Term
    """Term of the entry before the slice."""
    slice: LogSlice | None


class CompactionAsked(msgspec.Struct, frozen=True):
    """The driver would like to drop the log up to `index`. `Output.compact` says how far it may."""

    index: Index


class Compacted(msgspec.Struct, frozen=True):
    """The log was dropped up to `base.index`, inclusive, and that is durable."""

    base: Base


class SnapshotSent(msgspec.Struct, frozen=True):
    """The receiver has the whole file. It acknowledges once the snapshot is installed."""

    peer: ServerId
    session: int
    index: Index


class SnapshotFailed(msgspec.Struct, frozen=True):
    """The driver has given up making or sending the snapshot."""

    peer: ServerId
    session: int


class SnapshotReceived(msgspec.Struct, frozen=True):
    """The snapshot that `Output.expect_snapshot` named is complete, verified and on the disk."""

    term: Term
    leader: ServerId
    session: int
    snapshot: SnapshotMeta


class SnapshotInstalled(msgspec.Struct, frozen=True):
    """Log and state begin at this snapshot now, and that is durable."""

    snapshot: SnapshotMeta


class StateLost(msgspec.Struct, frozen=True):
    """The state is damaged. Until it is replaced, this server neither leads nor answers clients."""


class StateRestored(msgspec.Struct, frozen=True):
    """A state that the leader had applied up to `index` has taken the place of the lost one. The
    log has this entry, and it is durable."""

    index: Index


class PeerConnected(msgspec.Struct, frozen=True):
    """A connection to the server works again."""

    peer: ServerId


class PeerUnreachable(msgspec.Struct, frozen=True):
    """Messages to the server were dropped, so what was on its way is probably lost."""

    peer: ServerId


class AddServer(msgspec.Struct, frozen=True):
    """Add a server as a learner. With `member.promote` it becomes a voter once it has caught up."""

    member: Member
    replaces: ServerId | None = None
    """A member that leaves when the new one is promoted, or at once if it is a learner."""


class RemoveServers(msgspec.Struct, frozen=True):
    """Remove servers in one change. A voter becomes a learner first, and leaves when that is
    committed (rule 69)."""

    servers: tuple[ServerId, ...]


class PromoteServer(msgspec.Struct, frozen=True):
    """Make a learner a voter as soon as it has caught up."""

    server: ServerId


class ReplaceVoter(msgspec.Struct, frozen=True):
    """Exchange a voter and a standby in one joint change. The number of voters stays, and the old
    voter is still a member when it comes back."""

    voter: ServerId
    standby: ServerId


class MoveServer(msgspec.Struct, frozen=True):
    """Give a member new addresses (rule 78)."""

    server: ServerId
    raft_address: str
    client_address: str


class ChangeKey(msgspec.Struct, frozen=True):
    """Give a member new keys. `next_key` is "" if there is none."""

    server: ServerId
    public_key: str
    next_key: str = ""


Change: TypeAlias = AddServer | RemoveServers | PromoteServer | ReplaceVoter | MoveServer | ChangeKey


class ChangeRequested(msgspec.Struct, frozen=True):
    """An operator wants other members."""

    change: Change
    force: bool = False
    """Skip the check that the healthy voters are a majority of the new configuration."""


class TransferRequested(msgspec.Struct, frozen=True):
    """Hand leadership over. None lets the core choose the best follower."""

    target: ServerId | None = None


class Bootstrapped(msgspec.Struct, frozen=True):
    """The founding servers have agreed on this configuration. Only a server with an empty log that
    has never voted takes it."""

    configuration: Configuration
    campaigns: bool = True
    """Whether this server campaigns at once, instead of after an election timeout."""


class Restarted(msgspec.Struct, frozen=True):
    """What the disk remembers. The first event of a core, and the only one of its kind."""

    me: ServerId
    boot: int
    """Number of this start, from 1 and rising, below 2**42."""
    hard_state: HardState
    base: Base
    tail: LogSlice
    """The newest entries, as many as memory may hold. The last one is the end of the log."""
    tail_previous_term: Term
    """Term of the entry before the tail."""
    earlier_runs: tuple[TermRun, ...]
    """Terms of the entries between the base and the tail, as runs (rule 38)."""
    configurations: tuple[tuple[Index, Configuration], ...]
    """Every configuration behind the base, with the index of its entry."""
    applied: Index
    """What the state has applied."""
    promised: End = (0, 0)
    """The end of what this server has once acknowledged. If the log ends earlier, the disk has lost
    entries (rule 111)."""


Event: TypeAlias = (
    Received
    | Proposed
    | Persisted
    | Ticked
    | ReadRequested
    | EntriesRead
    | CompactionAsked
    | Compacted
    | SnapshotSent
    | SnapshotFailed
    | SnapshotReceived
    | SnapshotInstalled
    | StateLost
    | StateRestored
    | PeerConnected
    | PeerUnreachable
    | ChangeRequested
    | TransferRequested
    | Bootstrapped
    | Restarted
)
