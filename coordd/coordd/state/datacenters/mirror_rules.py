"""Decides how a prefix is copied from another datacenter, and who may write it. `mirror.py` runs
this on the tables of the state, and `tests/correctness/model_check/mirror` searches all orders of events with it.

**Copying.** The side that follows keeps a position (`CopiedTo`), and changes it in the same command
as the keys. So each part is applied once, whoever sends it again. The keys before `upto` are always
as the other side had them at `revision`. A part brings the changes of these keys since then, and if
it has all of them, the next keys too (a page). When all keys are scanned, the copy follows by
changes alone.

    after=(revision 0, upto "app/")      page a..m     ->  to=(revision 70, upto "app/n")
    after=(revision 70, upto "app/n")    app/c=2, page n..z  ->  to=(revision 85, scanned)
    after=(revision 85, scanned)         app/x=3       ->  to=(revision 90, scanned)

**After a gap**, or if the keys here have another origin, the same scan compares everything. Keys
that the other side does not have are in doubt. They stay until the scan is over, and go only if
they are at most a tenth. Otherwise the copying stops until a person agrees. Nobody is asked after a
promotion: then it is known which keys the other side has deleted.

**Who writes.** One side is in charge, with an epoch. `promoted` raises the epoch. The other side
yields as soon as it hears of that, and follows from there on. What it had written that the new side
had not copied yet is set aside when it is replaced.

**Handing over.** A side can also stop writing first, and name the other one as the next holder.
That one is in charge as soon as it has copied everything, so nothing is set aside (`groups.py`).
"""

from collections.abc import Iterable
from typing import NamedTuple, Protocol

import msgspec

from coordd.messages.key_bytes import bytes_of
from coordd.messages.mirror import MAX_EPOCHS, CopiedKey, CopiedTo, CopyPart, YieldKeys
from coordd.state.datacenters.schema import CopyRow
from coordd.state.limits import Refused
from coordd.types import Index

MAX_PARTS = 10
"""At most one in so many keys goes without a question."""
KEYS_AT_ONCE = 500
"""How many keys one command compares, or deletes after a comparison. That takes a server some 30 ms."""


class Held(NamedTuple):
    value: bytes
    flags: int
    modify_index: Index


class FollowingSide(Protocol):
    """The keys with the prefix on the side that follows. Those that only it has are in doubt."""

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
        """Return the first keys of a range, in order. It has no end if that is None."""

    def set_aside(self, key: str, held: Held | None) -> None:
        """Keep what only this side knew of a key."""

    def doubts(self, maximum: int) -> list[str]:
        """Return the first keys that are in doubt."""

    def doubt_count(self) -> int:
        """Return how many keys are in doubt."""

    def doubt(self, key: str) -> None:
        """Note that the other side does not have this key."""

    def settle(self, key: str) -> None:
        """Take a key out of the doubts, if it is there."""


class SideInCharge(Protocol):
    """The keys with the prefix on the side in charge."""

    lineage: str
    """The life of its revisions, as in `CopiedTo`."""

    def latest(self) -> CopiedTo:
        """Return the position of the last change of any key, with nothing scanned."""

    def has_had(self, after: CopiedTo) -> bool:
        """Return whether the position is in this history, as far as can be told."""

    def keeps(self, after: CopiedTo) -> bool:
        """Return whether all changes after the position are known."""

    def changes(self, after: CopiedTo) -> tuple[tuple[CopiedKey, ...], CopiedTo, bool]:
        """Return changes of the copied keys, the position behind them, and whether there are more."""

    def page(self, first: str) -> tuple[tuple[CopiedKey, ...], str | None]:
        """Return the keys from `first` on, and the first that is left out, or None."""


# --- the side in charge -----------------------------------------------------------------------------------------------


def next_part(prefix: str, after: CopiedTo, epoch: int, holder: str, there: SideInCharge) -> CopyPart:
    forked = after.lineage != there.lineage or not there.has_had(after)
    anew = forked or not there.keeps(after)
    changes: tuple[CopiedKey, ...] = ()
    if not anew:
        changes, to, more = there.changes(after)
        if more or after.scanned:
            return CopyPart(after, to, epoch, holder, changes, more=more)
    keys, following = there.page(prefix if anew else after.upto)
    latest = there.latest()
    to = CopiedTo(latest.lineage, latest.revision, 0, latest.stamp, following or "", following is None)
    return CopyPart(
        after, to, epoch, holder, (*changes, *keys), page=True, anew=anew, forked=forked, more=following is not None
    )


# --- the side that follows --------------------------------------------------------------------------------------------


def position(copy: CopyRow) -> CopiedTo:
    return CopiedTo(copy.lineage, copy.revision, copy.place, copy.stamp, copy.upto, bool(copy.scanned))


def _at(copy: CopyRow, to: CopiedTo) -> CopyRow:
    return copy._replace(**{**msgspec.structs.asdict(to), "scanned": int(to.scanned)})


def begun(prefix: str, source: str, here: FollowingSide) -> CopyRow:
    """Return the row of a prefix that is followed from now on. What was written here is known to
    nobody else."""
    return _compared_anew(
        CopyRow(prefix, source, 0, 0, "", "", 0, 0, 0, "", 0, 0, 0, 0, 0, here.index, "", "", 0, 0), here
    )


def _compared_anew(copy: CopyRow, here: FollowingSide, *, agreed: bool = False) -> CopyRow:
    for key in here.doubts(KEYS_AT_ONCE):
        here.settle(key)
    # The stamp makes this position another one than that of an earlier beginning, to which an answer may still come.
    start = CopiedTo(copy.lineage, stamp=here.index, upto=copy.prefix)
    return _at(copy, start)._replace(whole=0, had=here.count(), agreed=int(agreed), stopped="")


def resumed(copy: CopyRow, here: FollowingSide, *, deletions: bool) -> CopyRow:
    """Go on after a person has looked at why the copying had stopped."""
    return _compared_anew(copy, here, agreed=deletions) if copy.stopped or deletions else copy


def restored(copy: CopyRow, here: FollowingSide) -> CopyRow:
    """Follow a restore that has replaced the keys here. On the side that follows they are an older
    copy. The side in charge may lack what it had copied."""
    if copy.in_charge:
        return _at(copy, CopiedTo())._replace(whole=0)
    return _compared_anew(copy._replace(seen=here.index, since=here.index), here)


def take(copy: CopyRow, part: CopyPart, here: FollowingSide, cluster: str = "") -> CopyRow | None:
    """Apply a part. Returns the row with its new position, or None if the part does not fit. If the
    other side has handed the keys over to this `cluster`, it takes charge with the last part."""
    new = _taken(copy, part, here)
    if new is None or new.stopped or not cluster or new.holder != cluster:
        return new
    return new._replace(in_charge=int(new.whole and not part.more))


def _taken(copy: CopyRow, part: CopyPart, here: FollowingSide) -> CopyRow | None:
    if copy.in_charge or copy.stopped or part.after != position(copy):
        return None
    if (part.epoch, part.holder) < (copy.epoch, copy.holder):
        old = f"{copy.peer} has forgotten a promotion (epoch {part.epoch}, here {copy.epoch})"
        return copy._replace(stopped=f"{old}: promote one side, or unfollow the prefix and follow it again")
    copy = copy._replace(epoch=part.epoch, holder=part.holder, trouble="", heard_at=here.now)
    if part.anew:
        if part.forked and copy.lineage:  # the other side has lost what is only here now
            copy = copy._replace(seen=0, since=here.index)
        copy = _compared_anew(copy, here, agreed=bool(copy.agreed and not copy.revision))
        if here.doubt_count():  # of an earlier comparison: there were too many for one command
            return copy
    return _with_page(copy, part, here) if part.page else _with_changes(copy, part, here)


def _with_changes(copy: CopyRow, part: CopyPart, here: FollowingSide) -> CopyRow:
    for change in part.changes:
        _replace(copy, change, here)
        here.settle(change.key)
    return _settled(_at(copy, part.to), part, here)


def _with_page(copy: CopyRow, part: CopyPart, here: FollowingSide) -> CopyRow:
    to = part.to
    there = {one.key: one for one in part.changes}
    known = here.between(copy.upto, None if to.scanned else to.upto, KEYS_AT_ONCE + 1)
    if len(known) > KEYS_AT_ONCE:  # take less than the page has
        end = bytes_of(known[-1])
        there = {key: one for key, one in there.items() if bytes_of(key) < end}
        to = CopiedTo(to.lineage, to.revision, to.place, to.stamp, known.pop())
    for key in known:
        if key not in there:
            here.doubt(key)
    if here.doubt_count() * MAX_PARTS > copy.had and not copy.agreed:
        return copy._replace(
            stopped=f"more than a tenth of the {copy.had} keys here would go: they are not in {copy.peer}"
        )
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
    """Make a key as it is on the other side. What only this side knows is set aside."""
    held = here.get(change.key)
    if (held.value if held is not None else None) != change.value:
        written = held.modify_index if held is not None else here.deleted_at(change.key) if copy.seen else 0
        if copy.is_only_here(written):
            here.set_aside(change.key, held)
    if change.value is not None:
        here.put(change.key, change.value, change.flags)
    elif held is not None:
        here.remove(change.key)


# --- who is in charge -------------------------------------------------------------------------------------------------


def promoted(copy: CopyRow, cluster: str, *, incomplete: bool = False) -> CopyRow:
    """Put this side in charge. Raises: Refused."""
    if copy.in_charge:
        raise Refused("conflict", f"{copy.prefix[:64]!a} is written here already")
    if not (copy.whole or incomplete):
        raise Refused(
            "conflict", f"the copy of {copy.prefix[:64]!a} is not complete: some of its keys are missing or old"
        )
    if copy.epoch >= MAX_EPOCHS:
        raise Refused("invalid", f"nobody can be promoted after epoch {copy.epoch}: unfollow the prefix")
    return copy._replace(in_charge=1, epoch=copy.epoch + 1, holder=cluster, stopped="", trouble="")


def claim(copy: CopyRow, name: str, lineage: str) -> YieldKeys:
    """Return what the side in charge tells the other one: `name` is its datacenter, and `lineage`
    the life of its revisions."""
    seen = position(copy) if copy.whole else CopiedTo()
    return YieldKeys(copy.prefix, name, copy.epoch, copy.holder, lineage, seen)


def yielded(
    copy: CopyRow | None, told: YieldKeys, lineage: str, here: FollowingSide, *, asks: bool = False
) -> CopyRow | None:
    """Follow the other side, because it has a higher epoch. Returns None if it has not. `lineage`
    is that of this side's revisions.

    If the other side had a whole copy, any number of keys may go without a question: what it had has
    been deleted there, and what it never had is set aside. Below level 10 this side `asks`.
    """
    known = (copy.epoch, copy.holder) if copy is not None else (0, "")
    if (told.epoch, told.holder) <= known:
        return copy if copy is not None and not copy.in_charge and (told.epoch, told.holder) == known else None
    new = begun(told.prefix, told.to, here)
    if copy is not None and not copy.in_charge:  # nothing was written here since
        new = new._replace(seen=copy.seen, since=copy.since)
    elif told.seen.lineage == lineage:
        new = new._replace(seen=told.seen.revision - (told.seen.place > 0), agreed=int(not asks))
    return new._replace(epoch=told.epoch, holder=told.holder, lineage=told.lineage)


def overlapping(prefix: str, others: Iterable[str]) -> str | None:
    """Return a prefix that lies in this one, or in which this one lies."""
    return next((one for one in others if one != prefix and (one.startswith(prefix) or prefix.startswith(one))), None)
