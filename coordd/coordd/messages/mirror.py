"""Copies of prefixes: keys that another datacenter writes, and that can be read here.

    FollowKeys("app/", "dc2")     the keys below app/ are a copy of those of dc2 from now on
    PromoteKeys("app/")           this side is in charge of them: they are written here

The leader of the cluster that has the copy asks the other side with `ReadCopy`, and puts the answer
into its own log (`CopyKeys`). `state/datacenters/mirror_rules.py` says how the two sides agree.

The side in charge has an *epoch*. Each promotion raises it, and the side with the lower epoch
yields (`YieldKeys`). Equal epochs are decided by the id of the cluster.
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
    """How far a copy has got. The keys before `upto` are as they were at `revision`, or all of them
    if `scanned`."""

    lineage: str = ""
    """The life of the other side's revisions. A restored backup begins a new one."""
    revision: _Count = 0
    place: _Count = 0
    """As in `ListKvEvents`: 0 if all changes of that revision are copied."""
    stamp: _Count = 0
    """Time of that revision's first change. It tells two histories with the same numbers apart."""
    upto: str = ""
    scanned: bool = False


class CopiedKey(RecordShape, frozen=True):
    key: str
    value: bytes | None = None
    """None if the key was deleted."""
    flags: int = 0


class CopyPart(RecordShape, frozen=True, tag="rcp"):
    """The next part of a copy, in answer to `ReadCopy`."""

    after: CopiedTo
    """The position that was asked for. The part fits no other one."""
    to: CopiedTo
    epoch: _Epoch
    holder: str
    """Id of the cluster that was promoted in this epoch; "" in epoch 0."""
    changes: tuple[CopiedKey, ...] = ()
    """Changes of keys that are copied already and, if `page`, all keys from `after.upto` on and
    before `to.upto`."""
    page: bool = False
    anew: bool = False
    """The changes after the position are not known any more: everything is compared anew."""
    forked: bool = False
    """The position is not in this history: a backup was restored there, for example."""
    more: bool = False
    """Whether there is more to be read at once."""


class ReadCopy(Wire, frozen=True, tag="qcp"):
    """Return what follows in a copy of all keys with a prefix. Result: `CopyPart`. Permission:
    key:read for all of it. Errors: `conflict` if this side is not in charge, `no-history`."""

    prefix: str
    after: CopiedTo


class YieldKeys(CommandOfLevel7, frozen=True, tag="cy"):
    """Tell that another datacenter is in charge of a prefix now, and begin to follow it.
    Permission: key:write for the prefix. `Done.ok` is false if this side knows a higher epoch. It
    can be sent again at any time."""

    prefix: str
    to: str
    epoch: _Epoch
    holder: str
    lineage: str
    """The life of that side's revisions, as in `CopiedTo`."""
    seen: CopiedTo = CopiedTo()
    """What the other side had copied from here when it took charge."""


# --- what people ask --------------------------------------------------------------------------------------------------


class FollowKeys(CommandOfLevel7, frozen=True, tag="cf"):
    """Copy all keys with a prefix from another datacenter. They can't be written here any more.
    Permission: operator:write, and key:write for the prefix. If the prefix is followed already, a
    copying that has stopped goes on."""

    prefix: str
    source: str
    deletions: bool = False
    """Agree that keys go which the other side does not have, however many there are."""


class PromoteKeys(CommandOfLevel7, frozen=True, tag="cp"):
    """Put this side in charge of a prefix that it has followed. Permission: as for `FollowKeys`."""

    prefix: str
    incomplete: bool = False
    """Do so even if not everything was copied."""


class UnfollowKeys(CommandOfLevel7, frozen=True, tag="cu"):
    """Forget that a prefix has to do with another datacenter. Its keys stay, and can be written
    here. Permission: as for `FollowKeys`. Repeat it if `Done.ok` is false."""

    prefix: str


class ForgetAside(CommandOfLevel7, frozen=True, tag="ca"):
    """Delete what was kept aside below a prefix, in portions. `Done.ok` is false if there is more.
    Permission: as for `FollowKeys`."""

    prefix: str


class ListCopies(Wire, frozen=True, tag="qcl"):
    """Return the prefixes that have to do with other datacenters. Result: `Copies`."""

    prefix: str | None = None
    """Return only this one."""


class CopyInfo(Row, frozen=True):
    prefix: str
    datacenter: str
    in_charge: bool
    """Whether the keys are written here."""
    epoch: int
    position: CopiedTo
    whole: bool
    """Whether the copy is a state that the other side had."""
    stopped: str = ""
    """Why the copying waits for a person; "" if it does not."""
    trouble: str = ""
    """Why the last attempt has failed; "" if it has not."""
    heard_at: int = 0
    """When the other side has last answered, in Unix nanoseconds; 0 for never."""
    current_at: int = 0
    """When the copy was last the same as the original."""
    aside: int = 0
    """How many keys are kept aside. No more than 10,000 are counted."""
    tells: YieldKeys | None = None
    """What the other side is told, if this side is in charge."""
    returns: bool = True
    """Whether the other side may copy the keys from here, so that it can follow a promotion."""

    @property
    def state(self) -> str:
        """Return words for people about how far the copying is."""
        if self.stopped:
            return f"stopped: {self.stopped}"
        return self.trouble or ("in charge" if self.in_charge else "follows" if self.whole else "copying")


class Copies(Wire, frozen=True, tag="rcl"):
    copies: tuple[CopyInfo, ...]


class ListAside(Wire, frozen=True, tag="qca"):
    """Return keys that only this side had written, and that were replaced. Result: `Aside`."""

    prefix: str
    after: str = ""
    """Return keys behind this one."""


class AsideKey(Row, frozen=True):
    key: str
    value: bytes | None
    """None if the key had been deleted here."""
    flags: int
    modify_index: Index
    """When it was written here."""


class Aside(Wire, frozen=True, tag="rca"):
    keys: tuple[AsideKey, ...]
    more: bool = False


# --- what the leader does ---------------------------------------------------------------------------------------------


class CopyKeys(CommandOfLevel7, frozen=True, tag="cc"):
    """Apply a part of a copy, together with its position. The leader proposes this. `Done.ok` is
    false if the part does not follow what was copied so far."""

    prefix: str
    source: str
    part: CopyPart | None = None
    trouble: str = ""
    """Why there is no part."""
    at: _Count = 0
    """When the other side answered, in Unix nanoseconds by the clock here. The replicated time may
    be hours behind that."""
