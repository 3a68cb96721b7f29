"""Two clusters that copy one prefix from each other, in a form that can be searched.

All decisions are those of `coordd.state.datacenters.mirror_rules`; here are only the tables around them, as tuples. Who asks and
applies has no memory, so a crash or a new leader between any two steps is no event of its own: an answer may come
late, or never, and it may come twice.
"""

from collections.abc import Iterator
from typing import NamedTuple

from coordd.messages.mirror import CopiedKey, CopiedTo
from coordd.state.datacenters import mirror_rules
from coordd.state.datacenters.mirror_rules import CopyRow, Held
from coordd.state.limits import Refused

__all__ = ["SCOPES", "State", "World"]

PREFIX, NAMES = "p", ("dc1", "dc2")
KEYS = ("pa", "pb")


class Event(NamedTuple):
    revision: int
    stamp: int
    changes: tuple[tuple[str, int | None], ...]


class Side(NamedTuple):
    """One cluster."""

    index: int = 0
    keys: tuple[tuple[str, int, int], ...] = ()
    """Name, value, and the index of the last change."""
    deleted: tuple[tuple[str, int], ...] = ()
    events: tuple[Event, ...] = ()
    revision: int = 0
    stamp: int = 0
    begins: int = 0
    lineage: int = 0
    copy: CopyRow | None = None
    doubts: frozenset[str] = frozenset()
    aside: frozenset[tuple[str, int | None]] = frozenset()

    @property
    def writes(self) -> bool:
        return self.copy is None or bool(self.copy.in_charge)

    @property
    def pairs(self) -> frozenset[tuple[str, int]]:
        return frozenset((key, value) for key, value, _ in self.keys)


class Mark(NamedTuple):
    """What a side knows of the other one's past."""

    asked: int = 0
    """The state there when the position here last changed: whatever answers it is as young."""
    reached: int = 0
    """The state there that the copy had last."""


class State(NamedTuple):
    sides: tuple[Side, Side]
    pasts: tuple[tuple[Side, ...], tuple[Side, ...]]
    """Everything that each side ever was, in order."""
    marks: tuple[tuple[Mark, ...], tuple[Mark, ...]]
    """One for each state in `pasts`."""
    heard: tuple[tuple[int, str], tuple[int, str]]
    """The highest epoch that each side was told of."""
    lost: tuple[frozenset[tuple[str, int]], frozenset[tuple[str, int]]]
    """What each side has lost by a restore, and does not have again."""
    stale: frozenset[tuple[str, int]]
    """Old copies that a restore has brought back."""
    left: tuple[tuple[str, int], ...]
    """How often each event may still happen."""
    stamp: int


class Tables:
    """One side, as `copying.FollowingSide` and `copying.PrimarySide` want it."""

    def __init__(self, side: Side, stamp: int = 0) -> None:
        self.index = side.index + 1
        self.now = 0
        self.side = side
        self.stamp = stamp
        self.lineage = f"{side.lineage}"
        self.held = {key: Held(b"%d" % value, 0, at) for key, value, at in side.keys}
        self.gone = dict(side.deleted)
        self.in_doubt = set(side.doubts)
        self.aside = set(side.aside)
        self.noted: dict[str, int | None] = {}

    def frozen(self, **changes: object) -> Side:
        side = self.side
        if self.noted:
            event = Event(self.index, self.stamp, tuple(sorted(self.noted.items())))
            side = side._replace(events=(*side.events, event), revision=self.index, stamp=self.stamp)
        keys = tuple(sorted((key, int(held.value), held.modify_index) for key, held in self.held.items()))
        gone = tuple(sorted(self.gone.items()))
        return side._replace(
            index=self.index, keys=keys, deleted=gone, doubts=frozenset(self.in_doubt), aside=frozenset(self.aside)
        )._replace(**changes)

    # --- the side that follows ---

    def count(self) -> int:
        return len(self.held)

    def get(self, key: str) -> Held | None:
        return self.held.get(key)

    def deleted_at(self, key: str) -> int:
        return self.gone.get(key, 0)

    def put(self, key: str, value: bytes, flags: int) -> None:
        if key not in self.held or self.held[key].value != value:
            self.held[key] = Held(value, flags, self.index)
            self.gone.pop(key, None)
            self.noted[key] = int(value)

    def remove(self, key: str) -> None:
        del self.held[key]
        self.gone[key] = self.index
        self.noted[key] = None

    def between(self, first: str, end: str | None, maximum: int) -> list[str]:
        return sorted(key for key in self.held if key >= first and (end is None or key < end))[:maximum]

    def save_conflict(self, key: str, held: Held | None) -> None:
        self.aside.add((key, int(held.value) if held is not None else None))

    def doubts(self, maximum: int) -> list[str]:
        return sorted(self.in_doubt)[:maximum]

    def doubt_count(self) -> int:
        return len(self.in_doubt)

    def doubt(self, key: str) -> None:
        self.in_doubt.add(key)

    def settle(self, key: str) -> None:
        self.in_doubt.discard(key)

    # --- the side in charge ---

    def latest(self) -> CopiedTo:
        return CopiedTo(self.lineage, self.side.revision, stamp=self.side.stamp)

    def has_had(self, after: CopiedTo) -> bool:
        if after.revision < self.side.begins:
            return True
        stamps = {event.revision: event.stamp for event in self.side.events}
        return after.revision == 0 or stamps.get(after.revision) == after.stamp

    def keeps(self, after: CopiedTo) -> bool:
        return after.revision + 1 >= self.side.begins

    def changes(self, after: CopiedTo) -> tuple[tuple[CopiedKey, ...], CopiedTo, bool]:
        """One revision at a time."""
        later = [event for event in self.side.events if event.revision > after.revision]
        if not later:
            return (), after, False
        first = later[0]
        found = [CopiedKey(key, None if value is None else b"%d" % value) for key, value in first.changes]
        copied = tuple(one for one in found if after.scanned or one.key < after.upto)
        to = CopiedTo(self.lineage, first.revision, 0, first.stamp, after.upto, after.scanned)
        return copied, to, len(later) > 1

    def page(self, first: str) -> tuple[tuple[CopiedKey, ...], str | None]:
        """One key at a time."""
        found = self.between(first, None, 2)
        return tuple(CopiedKey(key, self.held[key].value) for key in found[:1]), found[1] if found[1:] else None


class World:
    """Every state that follows from a state. `steps` names the last event."""

    def __init__(self, budgets: dict[str, int], own: bool = False) -> None:
        """With `own` dc2 has a key of its own below the prefix before it follows dc1."""
        source = self._written(Side(), {"pa": 1, "pb": 2}, 1)
        follower = self._written(Side(), {"pb": 3}, 2) if own else Side()
        here = Tables(follower)
        follower = here.frozen(copy=mirror_rules.begun(PREFIX, NAMES[0], here))
        left, none = tuple(sorted(budgets.items())), frozenset[tuple[str, int]]()
        sides = source, follower
        self.start = State(
            sides, ((source,), (follower,)), ((Mark(),),) * 2, ((0, ""),) * 2, (none, none), none, left, 3
        )
        self.steps: tuple[tuple[str, ...], ...] = ()

    def _written(self, side: Side, changes: dict[str, int | None], stamp: int) -> Side:
        tables = Tables(side, stamp)
        for key, value in changes.items():
            if value is not None:
                tables.put(key, b"%d" % value, 0)
            elif key in tables.held:
                tables.remove(key)
        return tables.frozen()

    def following(self, state: State) -> Iterator[State]:
        for me in (0, 1):
            yield from self._copied(state, me)
            yield from self._told(state, me)
            for kind, number in state.left:
                if number:
                    left = tuple((one, count - (one == kind)) for one, count in state.left)
                    yield from getattr(self, f"_{kind}")(state._replace(left=left, stamp=state.stamp + 1), me)

    def _after(
        self, state: State, me: int, side: Side, *event: str, mark: Mark | None = None, **changes: object
    ) -> State:
        """The state after one side has changed, which is then looked at."""
        self.steps = ((NAMES[me], *event),)
        old, other = state.sides[me], 1 - me
        pair = [*state.sides]
        pasts, marks = [*state.pasts], [*state.marks]
        pair[me], pasts[me] = side, (*pasts[me], side)
        moved = side.copy is not None and (
            old.copy is None or mirror_rules.position(old.copy) != mirror_rules.position(side.copy)
        )
        if mark is None:
            mark = marks[me][-1]
            mark = mark._replace(asked=len(pasts[other]) - 1) if moved else mark
        if side.copy is not None and not side.copy.in_charge and side.copy.whole:
            later = range(mark.reached, len(pasts[other]))
            had = next((at for at in later if pasts[other][at].pairs == side.pairs), None)
            assert had is not None, f"{NAMES[me]} says that its copy is whole, but no state there was so: {side.pairs}"
            mark = mark._replace(reached=had)
        marks[me] = (*marks[me], mark)
        state = state._replace(sides=tuple(pair), pasts=tuple(pasts), marks=tuple(marks), **changes)
        lost = tuple(gone - one.pairs for gone, one in zip(state.lost, pair, strict=True))
        for which, one in enumerate(pair):
            known = (one.copy.epoch, one.copy.holder) if one.copy is not None else (0, "")
            assert not one.writes or known >= state.heard[which], (
                f"{NAMES[which]} writes, but was told of a later epoch"
            )
        return state._replace(lost=lost)

    # --- what goes on by itself ---

    def _copied(self, state: State, me: int) -> Iterator[State]:
        copy = state.sides[me].copy
        if copy is not None and not copy.in_charge:
            yield from self._answered(state, me, mirror_rules.position(copy), state.marks[me][-1])

    def _repeat(self, state: State, me: int) -> Iterator[State]:
        """An answer to an earlier question comes late, or again."""
        pasts = zip(state.pasts[me][:-1], state.marks[me], strict=False)
        asked = {mirror_rules.position(past.copy): mark for past, mark in reversed([*pasts]) if past.copy is not None}
        for position, mark in asked.items():
            yield from self._answered(state, me, position, mark)

    def _answered(self, state: State, me: int, after: CopiedTo, mark: Mark) -> Iterator[State]:
        side, other = state.sides[me], 1 - me
        for there in state.pasts[other][mark.asked :]:
            if not there.writes:
                continue
            epoch, holder = (there.copy.epoch, there.copy.holder) if there.copy else (0, "")
            part = mirror_rules.next_part(PREFIX, after, epoch, holder, Tables(there))
            here = Tables(side, state.stamp)
            copy = mirror_rules.take(side.copy, part, here)
            if copy is None or (copy == side.copy and not here.noted):
                continue
            new = here.frozen(copy=copy)._replace(index=side.index + bool(here.noted))
            gone = {pair for pair in side.pairs if pair not in new.pairs}
            removed = {key for key, _ in gone} - {key for key, _ in new.pairs}
            concluded = removed - {one.key for one in part.changes}
            allowed = side.copy.agreed or len(concluded) * mirror_rules.MAX_PARTS <= copy.had
            assert allowed, f"{NAMES[me]} has concluded that {concluded} are deleted"
            known = {pair for past in state.pasts[other] for pair in past.pairs} - state.lost[other]
            forgotten = gone - known - new.aside - state.stale
            assert not forgotten, f"{NAMES[me]} has thrown away {forgotten}, which nobody else knows"
            yield self._after(state, me, new, "copies", f"{part.to.revision} {part.to.upto}")

    def _told(self, state: State, me: int) -> Iterator[State]:
        """The other side tells that it is in charge, or what it once told comes late."""
        side, other = state.sides[me], 1 - me
        claimed = [past for past in state.pasts[other] if past.copy is not None and past.copy.in_charge]
        told = {mirror_rules.claim(past.copy, NAMES[other], f"{past.lineage}") for past in claimed}
        for claim in sorted(told, key=lambda one: (one.epoch, str(one))):
            here = Tables(side)
            copy = mirror_rules.yielded(side.copy, claim, here.lineage, here)
            heard = [*state.heard]
            heard[me] = max(heard[me], (claim.epoch, claim.holder))
            if heard != [*state.heard] or (copy is not None and copy != side.copy):
                new = here.frozen(copy=copy or side.copy)
                yield self._after(state, me, new, "hears of epoch", f"{claim.epoch}", heard=tuple(heard))

    # --- what may happen ---

    def _write(self, state: State, me: int) -> Iterator[State]:
        if state.sides[me].writes:
            for changes in ({"pa": 0}, {"pa": 0, "pb": 0}, {"pa": None}, {"pb": None}):
                numbered = {key: None if value is None else state.stamp for key, value in changes.items()}
                new = self._written(state.sides[me], numbered, state.stamp)
                if new.pairs != state.sides[me].pairs:
                    yield self._after(state, me, new, "writes", str(numbered))

    def _promote(self, state: State, me: int) -> Iterator[State]:
        side = state.sides[me]
        if side.copy is not None:
            try:
                copy = mirror_rules.promoted(side.copy, NAMES[me])
            except Refused:
                return
            yield self._after(state, me, Tables(side).frozen(copy=copy), "is promoted")

    def _agree(self, state: State, me: int) -> Iterator[State]:
        side = state.sides[me]
        if side.copy is not None and side.copy.stopped:
            here = Tables(side)
            copy = mirror_rules.resumed(side.copy, here, deletions=True)
            yield self._after(state, me, here.frozen(copy=copy), "may delete")

    def _compact(self, state: State, me: int) -> Iterator[State]:
        side = state.sides[me]
        if side.events:
            new = side._replace(events=(), begins=side.index + 1)
            yield self._after(state, me, new, "forgets its history")

    def _restore(self, state: State, me: int) -> Iterator[State]:
        """An archive of an earlier state is restored into the running cluster."""
        side = state.sides[me]
        for pairs in {past.pairs for past in state.pasts[me]} - {side.pairs}:
            tables = Tables(side)
            keys = tuple(sorted((key, value, tables.index) for key, value in pairs))
            tables.held = {key: Held(b"%d" % value, 0, at) for key, value, at in keys}
            copy = mirror_rules.restored(side.copy, tables) if side.copy is not None else None
            begun = {"revision": tables.index, "events": (), "begins": tables.index + 1, "lineage": side.lineage + 1}
            new = tables.frozen(copy=copy, deleted=(), stamp=state.stamp, **begun)
            lost = [*state.lost]
            lost[me] |= side.pairs - pairs
            stale = state.stale if side.writes else state.stale | pairs
            yield self._after(state, me, new, "is restored to", str(sorted(pairs)), lost=tuple(lost), stale=stale)

    def _rewind(self, state: State, me: int) -> Iterator[State]:
        """All disks of a cluster are put back to an earlier state, and its numbers are used again."""
        side = state.sides[me]
        for past, mark in dict(zip(state.pasts[me][:-1], state.marks[me], strict=False)).items():
            lost, heard = [*state.lost], [*state.heard]
            lost[me] |= side.pairs - past.pairs
            heard[me] = (past.copy.epoch, past.copy.holder) if past.copy is not None else (0, "")
            new = state._replace(lost=tuple(lost), heard=tuple(heard))
            yield self._after(new, me, past, "loses its last changes", mark=mark)


SCOPES: dict[str, tuple[dict[str, int], bool]] = {
    "copies": ({"write": 2, "compact": 1, "agree": 1}, False),
    "late answers": ({"write": 2, "repeat": 1, "compact": 1}, False),
    "own keys": ({"write": 1, "agree": 1}, True),
    "promotion": ({"write": 2, "promote": 1, "agree": 1}, False),
    "two promotions": ({"write": 1, "promote": 2, "agree": 1}, False),
    "restore": ({"write": 1, "restore": 1, "agree": 1}, False),
    "restore and promotion": ({"write": 1, "restore": 1, "promote": 1, "agree": 1}, False),
    "lost history": ({"write": 1, "rewind": 1, "agree": 1}, False),
}
"""What may happen how often, and whether dc2 has a key of its own. `python -m tests.correctness.model_check.mirror` adds to it."""
