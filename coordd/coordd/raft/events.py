"""Input events of the consensus core. `core.Raft.step` takes one at a time.

Events are immutable notifications and requests. They carry no timestamp: the driver passes `now` to
`step`. `output.py` describes what the driver must do afterwards.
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
    """A message from a peer that the transport has authenticated. Messages from other clusters
    never get here."""

    message: RaftMessage


class Ticked(msgspec.Struct, frozen=True):
    """A timer tick. Required by `Output.next_deadline`, and harmless at any other time."""

    disk_stalled: bool = False
    """Whether the oldest write is still not durable after half an election timeout (rule 99)."""
    leader_gone: bool = False
    """Whether the leader accepts no connections, so that its process has probably exited."""


class Proposed(msgspec.Struct, frozen=True):
    """Client commands, encoded as entries. They are accepted or rejected together."""

    entries: list[bytes]


class ReadRequested(msgspec.Struct, frozen=True):
    """A ReadIndex request for a linearizable read. `read` is the driver's id for it."""

    read: int


class Persisted(msgspec.Struct, frozen=True):
    """All writes up to this sequence number are durable (`LogWrite.sequence`)."""

    sequence: int


class EntriesRead(msgspec.Struct, frozen=True):
    """The result of `ReadEntries`. `slice` is None if the entries have been compacted."""

    peer: ServerId
    session: int
    previous_term: Term
    """Term of the entry before the slice."""
    slice: LogSlice | None


class CompactionRequested(msgspec.Struct, frozen=True):
    """The driver wants to compact the log up to `index`. `Output.compact` returns the permitted
    index."""

    index: Index


class Compacted(msgspec.Struct, frozen=True):
    """The log has been durably compacted up to and including `base.index`."""

    base: Base


class SnapshotSent(msgspec.Struct, frozen=True):
    """The receiver has the whole file. It acknowledges once the snapshot is installed."""

    peer: ServerId
    session: int
    index: Index


class SnapshotFailed(msgspec.Struct, frozen=True):
    """The driver failed to build or send the snapshot."""

    peer: ServerId
    session: int


class SnapshotReceived(msgspec.Struct, frozen=True):
    """The snapshot that `Output.expect_snapshot` named is complete, verified and on the disk."""

    term: Term
    leader: ServerId
    session: int
    snapshot: SnapshotMeta


class SnapshotInstalled(msgspec.Struct, frozen=True):
    """The snapshot has durably replaced the log and the state."""

    snapshot: SnapshotMeta


class StateLost(msgspec.Struct, frozen=True):
    """The state is corrupt. Until it is replaced, this server neither leads nor serves clients."""


class StateRestored(msgspec.Struct, frozen=True):
    """The lost state has been replaced by the leader's state as of `index`. That entry is durable
    in the local log."""

    index: Index


class PeerConnected(msgspec.Struct, frozen=True):
    """A connection to the server works again."""

    peer: ServerId


class PeerUnreachable(msgspec.Struct, frozen=True):
    """Messages to the peer were dropped, so in-flight appends are probably lost."""

    peer: ServerId


class AddServer(msgspec.Struct, frozen=True):
    """Add a server as a learner. With `member.promote` it becomes a voter once it has caught up."""

    member: Member
    replaces: ServerId | None = None
    """A member to remove when the new one is promoted, or immediately if that member is a
    learner."""


class RemoveServers(msgspec.Struct, frozen=True):
    """Remove servers in one change. A voter becomes a learner first, and leaves when that is
    committed (rule 69)."""

    servers: tuple[ServerId, ...]
    successors: tuple[ServerId, ...] = ()
    """Standbys that become voters in the same change."""


class PromoteServer(msgspec.Struct, frozen=True):
    """Make a learner a voter as soon as it has caught up. That removes no voter, unless the learner
    has that voter's name or address."""

    server: ServerId


class ReplaceVoter(msgspec.Struct, frozen=True):
    """Swap a voter and a standby in one joint change. The number of voters is unchanged, and the
    old voter remains a member."""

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
    """An operator requests a membership change."""

    change: Change
    force: bool = False
    """Skip the check that the healthy voters are a majority of the new configuration."""


class TransferRequested(msgspec.Struct, frozen=True):
    """Transfer leadership. With no target, the core chooses the best follower."""

    target: ServerId | None = None


class Bootstrapped(msgspec.Struct, frozen=True):
    """The bootstrapping servers have agreed on this initial configuration. A server accepts it only
    if its log is empty and it has never voted."""

    configuration: Configuration
    campaigns: bool = True
    """Whether this server campaigns at once, instead of after an election timeout."""
    entries: tuple[bytes, ...] = ()
    """The commands that follow the configuration in the log, the same on all these servers."""


class Restarted(msgspec.Struct, frozen=True):
    """The persistent state at startup. It is the first event of a core, and occurs only once."""

    me: ServerId
    boot: int
    """The boot id: starts at 1, increases with every start, and is below 2**42."""
    hard_state: HardState
    base: Base
    tail: LogSlice
    """The newest entries, as many as fit in memory, up to the end of the log."""
    tail_previous_term: Term
    """Term of the entry before the tail."""
    earlier_runs: tuple[TermRun, ...]
    """Terms of the entries between the base and the tail, as runs (rule 38)."""
    configurations: tuple[tuple[Index, Configuration], ...]
    """Every configuration after the base, with the index of its entry."""
    applied: Index
    """The applied index of the state machine."""
    promised: End = (0, 0)
    """The (term, index) of the last entry that this server has ever acked. If the log ends earlier,
    the disk has lost entries (rule 111)."""


Event: TypeAlias = (
    Received
    | Proposed
    | Persisted
    | Ticked
    | ReadRequested
    | EntriesRead
    | CompactionRequested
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
