"""Mirrors: read-only replicas of a prefix that a remote datacenter owns.

    FollowKeys("app/", "dc2")     mirror the keys under app/ from dc2
    PromoteKeys("app/")           take ownership: the keys are now written here

The mirror's leader polls the source with `ReadCopy`, and appends the reply to its own log
(`CopyKeys`). `state/datacenters/mirror_rules.py` describes how the two sides agree.

The owner has an *epoch*. Each promotion increments it, and the side with the lower epoch yields
(`YieldKeys`). The cluster id breaks ties.
"""

from typing import Annotated

import msgspec

from coordd.messages.shapes import CommandOfLevel7, RecordShape, Row, Wire
from coordd.types import Index

MAX_TROUBLE = 256
_Count = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
MAX_EPOCHS = 1 << 40
_Epoch = Annotated[int, msgspec.Meta(ge=0, le=MAX_EPOCHS)]


class CopiedTo(RecordShape, frozen=True):
    """A mirror's progress. The keys before `upto`, or all keys if `scanned`, are as of
    `revision`."""

    lineage: str = ""
    """Identifies the source's revision history. Restoring a backup starts a new one."""
    revision: _Count = 0
    place: _Count = 0
    """As in `ListKvEvents`: 0 if all changes of that revision are copied."""
    stamp: _Count = 0
    """Time of that revision's first change. It distinguishes histories with the same revisions."""
    upto: str = ""
    scanned: bool = False


class CopiedKey(RecordShape, frozen=True):
    key: str
    value: bytes | None = None
    """None if the key was deleted."""
    flags: int = 0


class CopyPart(RecordShape, frozen=True, tag="rcp"):
    """The next batch for a mirror, in reply to `ReadCopy`."""

    after: CopiedTo
    """The requested position. The batch applies only there."""
    to: CopiedTo
    epoch: _Epoch
    holder: str
    """Id of the cluster that was promoted in this epoch; "" in epoch 0."""
    changes: tuple[CopiedKey, ...] = ()
    """Changes to keys that are already mirrored. With `page`, also all keys in the range
    [`after.upto`, `to.upto`)."""
    page: bool = False
    anew: bool = False
    """The changes after the position were compacted, so a full resync starts."""
    forked: bool = False
    """The position is not in this history: a backup was restored there, for example."""
    more: bool = False
    """Whether there is more to be read at once."""


class ReadCopy(Wire, frozen=True, tag="qcp"):
    """Return the next batch for a mirror of this prefix. Result: `CopyPart`. Permission:
    key:read for the whole prefix. Errors: `conflict` if this side is not the owner,
    `no-history`."""

    prefix: str
    after: CopiedTo
    remote_epoch: _Epoch | None = None
    """The mirror's epoch, if the mirror is in a joined datacenter. None for a move between Raft groups."""


class YieldKeys(CommandOfLevel7, frozen=True, tag="cy"):
    """Announce that another datacenter now owns a prefix, and start mirroring it. Permission:
    key:write for the prefix. `Done.ok` is false if this side knows a higher epoch. Idempotent."""

    prefix: str
    to: str
    epoch: _Epoch
    holder: str
    lineage: str
    """Identifies the new owner's revision history, as in `CopiedTo`."""
    seen: CopiedTo = CopiedTo()
    """The new owner's mirror position when it was promoted."""


# --- operator requests ------------------------------------------------------------------------------------------------


class FollowKeys(CommandOfLevel7, frozen=True, tag="cf"):
    """Mirror a prefix from a remote datacenter, making it read-only here. Permission:
    operator:write, and key:write for the prefix. On an existing mirror, this resumes replication if
    it has stopped."""

    prefix: str
    source: str
    deletions: bool = False
    """Allow deleting any number of keys that the source does not have."""


class PromoteKeys(CommandOfLevel7, frozen=True, tag="cp"):
    """Take ownership of a mirrored prefix. Permission: as for `FollowKeys`."""

    prefix: str
    incomplete: bool = False
    """Promote even if the mirror is incomplete."""


class UnfollowKeys(CommandOfLevel7, frozen=True, tag="cu"):
    """Stop mirroring a prefix. Its keys stay and become writable. Permission: as for `FollowKeys`.
    Repeat while `Done.ok` is false."""

    prefix: str


class ForgetAside(CommandOfLevel7, frozen=True, tag="ca"):
    """Delete a batch of the conflicts under a prefix. `Done.ok` is false if more remain.
    Permission: as for `FollowKeys`."""

    prefix: str


class ListCopies(Wire, frozen=True, tag="qcl"):
    """List the mirrored prefixes. Result: `Mirrors`."""

    prefix: str | None = None
    """Return only this one."""


class MirrorInfo(Row, frozen=True):
    prefix: str
    datacenter: str
    in_charge: bool
    """Whether the keys are written here."""
    epoch: int
    position: CopiedTo
    whole: bool
    """Whether the mirror is a consistent snapshot of the source."""
    stopped: str = ""
    """Why replication is waiting for an operator, or ""."""
    trouble: str = ""
    """The error of the last attempt, or ""."""
    heard_at: int = 0
    """Time of the remote cluster's last response, in Unix nanoseconds; 0 for never."""
    current_at: int = 0
    """When the mirror was last in sync with the source."""
    aside: int = 0
    """The number of conflicts, counted up to 10,000."""
    tells: YieldKeys | None = None
    """The announcement for the other side, if this side is the owner."""
    returns: bool = True
    """Whether the other side may copy the keys from here, so that it can follow a promotion."""
    is_remote: bool = False
    """Whether the other side is a joined datacenter, and not a cluster on the same servers."""

    def next_read(self) -> ReadCopy:
        return ReadCopy(self.prefix, self.position, self.epoch if self.is_remote else None)

    @property
    def state(self) -> str:
        """The replication status, for display."""
        if self.stopped:
            return f"stopped: {self.stopped}"
        return self.trouble or ("in charge" if self.in_charge else "follows" if self.whole else "copying")


class Mirrors(Wire, frozen=True, tag="rcl"):
    copies: tuple[MirrorInfo, ...]


class ListAside(Wire, frozen=True, tag="qca"):
    """List conflicts: keys that only this side had written, and that mirroring overwrote. Result:
    `Conflicts`."""

    prefix: str
    after: str = ""
    """Return keys after this one."""


class ConflictingKey(Row, frozen=True):
    key: str
    value: bytes | None
    """None if the key had been deleted here."""
    flags: int
    modify_index: Index
    """When it was written here."""


class Conflicts(Wire, frozen=True, tag="rca"):
    keys: tuple[ConflictingKey, ...]
    more: bool = False


# --- leader commands --------------------------------------------------------------------------------------------------


class CopyKeys(CommandOfLevel7, frozen=True, tag="cc"):
    """Apply a mirror batch and its position atomically. The leader proposes this. `Done.ok` is
    false if the batch does not follow the current position."""

    prefix: str
    source: str
    part: CopyPart | None = None
    trouble: str = ""
    """The error that prevented fetching a batch."""
    at: _Count = 0
    """When the other side answered, in Unix nanoseconds by the clock here. The replicated time may
    be hours behind that."""
