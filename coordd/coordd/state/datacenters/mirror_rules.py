"""The protocol for mirroring a prefix from another datacenter, including failover. `mirror.py` runs
it on the state's tables, and `tests/correctness/model_check/mirror` model-checks it.

**Mirroring.** The follower stores a position (`CopiedTo`) and advances it in the same command as
the keys, so applying a chunk (`CopyPart`) is idempotent. Keys before `upto` always match the
primary at `revision`. A chunk carries the changes to those keys since then and, if those are
complete, the next page of keys. Once all keys are scanned, only changes are sent.

    after=(revision 0, upto "app/")      page a..m     ->  to=(revision 70, upto "app/n")
    after=(revision 70, upto "app/n")    app/c=2, page n..z  ->  to=(revision 85, scanned)
    after=(revision 85, scanned)         app/x=3       ->  to=(revision 90, scanned)

**After a gap**, or if the local keys have another origin, the same scan compares everything. Keys
that the primary lacks are *in doubt*. They are deleted when the scan completes, but only if they
are at most a tenth of all keys; otherwise mirroring stops until an operator confirms. No
confirmation is needed after a promotion, because the new primary's deletions are known.

**Failover.** One side is the primary (`in_charge`) for an epoch. `promoted` increments the epoch.
The old primary steps down and follows as soon as it learns of the new epoch. Its unmirrored writes
are saved as conflicts when they are overwritten.

**Handover.** The primary can also stop writing first and name its successor, which takes over once
it has mirrored everything. That causes no conflicts (`groups.py`).
"""

from collections.abc import Iterable
from typing import NamedTuple, Protocol

import msgspec

from coordd.messages import levels
from coordd.messages.key_bytes import bytes_of
from coordd.messages.mirror import MAX_EPOCHS, CopiedKey, CopiedTo, CopyPart, YieldKeys
from coordd.messages.refusals import Conflict, Invalid, Refused
from coordd.state import refusals
from coordd.state.datacenters.schema import CopyRow
from coordd.types import Index

MAX_PARTS = 10
"""At most one in this many keys is deleted without confirmation."""
KEYS_AT_ONCE = 500
"""Keys that one command compares, or deletes after a comparison. That takes about 30 ms."""


class Held(NamedTuple):
    value: bytes
    flags: int
    modify_index: Index


class FollowingSide(Protocol):
    """The follower's keys under the prefix. Keys that the primary lacks are in doubt."""

    index: Index
    now: int

    def count(self) -> int:
        """Return how many keys there are."""

    def get(self, key: str) -> Held | None:
        """Return a key as it is here, or None if there is none."""

    def deleted_at(self, key: str) -> Index:
        """Return the index at which a key was deleted, or 0."""

    def put(self, key: str, value: bytes, flags: int) -> None:
        """Write a key."""

    def remove(self, key: str) -> None:
        """Delete a key."""

    def between(self, first: str, end: str | None, maximum: int) -> list[str]:
        """Return the first keys of a range, in order. The range is unbounded if `end` is None."""

    def save_conflict(self, key: str, held: Held | None) -> None:
        """Save an unmirrored local write as a conflict."""

    def doubts(self, maximum: int) -> list[str]:
        """Return the first keys that are in doubt."""

    def doubt_count(self) -> int:
        """Return how many keys are in doubt."""

    def doubt(self, key: str) -> None:
        """Record that the primary lacks this key."""

    def settle(self, key: str) -> None:
        """Mark a key as no longer in doubt."""


class PrimarySide(Protocol):
    """The primary's keys under the prefix."""

    lineage: str
    """The id of the primary's revision history, as in `CopiedTo`."""

    def latest(self) -> CopiedTo:
        """Return the position of the last change of any key, with nothing scanned."""

    def has_had(self, after: CopiedTo) -> bool:
        """Return whether the position belongs to this history, as far as is known."""

    def keeps(self, after: CopiedTo) -> bool:
        """Return whether all changes after the position are still retained."""

    def changes(self, after: CopiedTo) -> tuple[tuple[CopiedKey, ...], CopiedTo, bool]:
        """Return changes to the mirrored keys, the position after them, and whether there are
        more."""

    def page(self, first: str) -> tuple[tuple[CopiedKey, ...], str | None]:
        """Return a page of keys starting at `first`, and the first key of the next page or None."""


# --- the primary side -----------------------------------------------------------------------------------------------


def next_part(prefix: str, after: CopiedTo, epoch: int, holder: str, there: PrimarySide) -> CopyPart:
    forked = after.lineage != there.lineage or not there.has_had(after)
    restart = forked or not there.keeps(after)
    changes: tuple[CopiedKey, ...] = ()
    if not restart:
        changes, to, more = there.changes(after)
        if more or after.scanned:
            return CopyPart(after, to, epoch, holder, changes, more=more)
    keys, following = there.page(prefix if restart else after.upto)
    latest = there.latest()
    to = CopiedTo(latest.lineage, latest.revision, 0, latest.stamp, following or "", following is None)
    return CopyPart(
        after, to, epoch, holder, (*changes, *keys), page=True, anew=restart, forked=forked, more=following is not None
    )


# --- the following side --------------------------------------------------------------------------------------------


def position(copy: CopyRow) -> CopiedTo:
    return CopiedTo(copy.lineage, copy.revision, copy.place, copy.stamp, copy.upto, bool(copy.scanned))


def _at(copy: CopyRow, to: CopiedTo) -> CopyRow:
    return copy._replace(**{**msgspec.structs.asdict(to), "scanned": int(to.scanned)})


def begun(prefix: str, source: str, here: FollowingSide) -> CopyRow:
    """Return the row for a new mirror. All earlier local writes count as unmirrored."""
    return _restart_comparison(CopyRow(prefix, peer=source, since=here.index), here)


def _restart_comparison(copy: CopyRow, here: FollowingSide, *, agreed: bool = False) -> CopyRow:
    for key in here.doubts(KEYS_AT_ONCE):
        here.settle(key)
    # The stamp distinguishes this position from an earlier start, whose response may still arrive.
    start = CopiedTo(copy.lineage, stamp=here.index, upto=copy.prefix)
    return _at(copy, start)._replace(whole=0, had=here.count(), agreed=int(agreed), stopped="")


def resumed(copy: CopyRow, here: FollowingSide, *, deletions: bool) -> CopyRow:
    """Resume a stopped mirror at an operator's request."""
    return _restart_comparison(copy, here, agreed=deletions) if copy.stopped or deletions else copy


def restored(copy: CopyRow, here: FollowingSide) -> CopyRow:
    """Return the row after a restore has replaced the local keys. A follower now has stale keys; a
    primary may lack keys that it had mirrored."""
    if copy.in_charge:
        return _at(copy, CopiedTo())._replace(whole=0)
    return _restart_comparison(copy._replace(seen=here.index, since=here.index), here)


def take(
    copy: CopyRow, part: CopyPart, here: FollowingSide, cluster: str = "", level: int = levels.SUPPORTED
) -> CopyRow | None:
    """Apply a chunk. Return the updated row, or None if the chunk does not match the position. If
    the keys were handed over to this `cluster`, it becomes primary with the last chunk."""
    new = _taken(copy, part, here, level)
    if new is None or new.stopped or not cluster or new.holder != cluster:
        return new
    return new._replace(in_charge=int(new.whole and not part.more))


def _taken(copy: CopyRow, part: CopyPart, here: FollowingSide, level: int) -> CopyRow | None:
    if copy.in_charge or copy.stopped or part.after != position(copy):
        return None
    if (part.epoch, part.holder) < (copy.epoch, copy.holder):
        refusal = Refused(Conflict.SOURCE_LOST_PROMOTION, copy.peer, part.epoch, copy.epoch)
        return copy._replace(stopped=refusals.stored(refusal, level))
    copy = copy._replace(epoch=part.epoch, holder=part.holder, trouble="", heard_at=here.now)
    if part.anew:
        if part.forked and copy.lineage:  # the primary has lost writes that now exist only here
            copy = copy._replace(seen=0, since=here.index)
        copy = _restart_comparison(copy, here, agreed=bool(copy.agreed and not copy.revision))
        if here.doubt_count():  # left from an earlier comparison: too many for one command
            return copy
    return _with_page(copy, part, here, level) if part.page else _with_changes(copy, part, here)


def _with_changes(copy: CopyRow, part: CopyPart, here: FollowingSide) -> CopyRow:
    for change in part.changes:
        _replace(copy, change, here)
        here.settle(change.key)
    return _settled(_at(copy, part.to), part, here)


def _with_page(copy: CopyRow, part: CopyPart, here: FollowingSide, level: int) -> CopyRow:
    to = part.to
    there = {entry.key: entry for entry in part.changes}
    known = here.between(copy.upto, None if to.scanned else to.upto, KEYS_AT_ONCE + 1)
    if len(known) > KEYS_AT_ONCE:  # take less than the page has
        end = bytes_of(known[-1])
        there = {key: entry for key, entry in there.items() if bytes_of(key) < end}
        to = CopiedTo(to.lineage, to.revision, to.place, to.stamp, known.pop())
    for key in known:
        if key not in there:
            here.doubt(key)
    if here.doubt_count() * MAX_PARTS > copy.had and not copy.agreed:
        return copy._replace(stopped=refusals.stored(Refused(Conflict.TOO_MANY_DELETIONS, copy.had, copy.peer), level))
    for change in there.values():
        _replace(copy, change, here)
        here.settle(change.key)
    return _settled(_at(copy, to), part, here)


def _settled(copy: CopyRow, part: CopyPart, here: FollowingSide) -> CopyRow:
    """Delete keys that were in doubt, once everything is compared."""
    if copy.scanned and not copy.whole:
        for key in here.doubts(KEYS_AT_ONCE):
            _replace(copy, CopiedKey(key), here)
            here.settle(key)
        copy = copy._replace(whole=int(not here.doubt_count()), agreed=0)
    current = copy.whole and not part.more
    return copy._replace(current_at=here.now if current else copy.current_at)


def _replace(copy: CopyRow, change: CopiedKey, here: FollowingSide) -> None:
    """Apply the primary's version of a key, and save an unmirrored local write as a conflict."""
    held = here.get(change.key)
    if (held.value if held is not None else None) != change.value:
        written = held.modify_index if held is not None else here.deleted_at(change.key) if copy.seen else 0
        if copy.is_only_here(written):
            here.save_conflict(change.key, held)
    if change.value is not None:
        here.put(change.key, change.value, change.flags)
    elif held is not None:
        here.remove(change.key)


# --- failover -------------------------------------------------------------------------------------------------


def promoted(copy: CopyRow, cluster: str, *, incomplete: bool = False) -> CopyRow:
    """Make this side the primary. Raises: Refused."""
    if copy.in_charge:
        raise Refused(Conflict.ALREADY_PROMOTED, copy.prefix[:64])
    if not (copy.whole or incomplete):
        raise Refused(Conflict.MIRROR_INCOMPLETE, copy.prefix[:64])
    if copy.epoch >= MAX_EPOCHS:
        raise Refused(Invalid.TOO_MANY_EPOCHS, copy.epoch)
    return copy._replace(in_charge=1, epoch=copy.epoch + 1, holder=cluster, stopped="", trouble="")


def claim(copy: CopyRow, name: str, lineage: str) -> YieldKeys:
    """Return the new primary's announcement to its peer. `name` is the primary's datacenter, and
    `lineage` the id of its revision history."""
    seen = position(copy) if copy.whole else CopiedTo()
    return YieldKeys(copy.prefix, name, copy.epoch, copy.holder, lineage, seen)


def yielded(
    copy: CopyRow | None, announcement: YieldKeys, lineage: str, here: FollowingSide, *, asks: bool = False
) -> CopyRow | None:
    """Step down and follow the peer if its epoch is higher; return None for a stale announcement.
    `lineage` identifies the local revision history.

    If the peer had a complete mirror, any number of keys may be deleted without confirmation: keys
    it had were deleted there, and keys it never had are saved as conflicts. Below level 10 `asks`
    is set, and confirmation is still required.
    """
    known = (copy.epoch, copy.holder) if copy is not None else (0, "")
    if (announcement.epoch, announcement.holder) <= known:
        return (
            copy
            if copy is not None and not copy.in_charge and (announcement.epoch, announcement.holder) == known
            else None
        )
    new = begun(announcement.prefix, announcement.to, here)
    if copy is not None and not copy.in_charge:  # nothing was written here since
        new = new._replace(seen=copy.seen, since=copy.since)
    elif announcement.seen.lineage == lineage:
        new = new._replace(seen=announcement.seen.revision - (announcement.seen.place > 0), agreed=int(not asks))
    return new._replace(epoch=announcement.epoch, holder=announcement.holder, lineage=announcement.lineage)


def overlapping(prefix: str, others: Iterable[str]) -> str | None:
    """Return another prefix that contains this one or is contained in it, or None."""
    return next(
        (other for other in others if other != prefix and (other.startswith(prefix) or prefix.startswith(other))), None
    )
