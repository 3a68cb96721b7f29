"""A model of two clusters that mirror one prefix from each other.

All decisions are made by the production code, `mirror_rules`. The model supplies its tables as tuples. The process
that requests and applies changes is stateless, so a crash or a new leader needs no event of its own: a response may
arrive late, twice or never.

Each step asserts:
- A mirror that reports itself complete equals a state that the primary had, and never goes back.
- A mirror discards no value that only it has, and infers many deletions only after confirmation.
- A cluster accepts no writes once it knows of a later epoch.
"""

from collections.abc import Iterator
from typing import NamedTuple

from coordd.messages.mirror import CopiedKey, CopiedTo
from coordd.messages.refusals import Refused
from coordd.state.datacenters import mirror_rules
from coordd.state.datacenters.mirror_rules import CopyRow, Held

PREFIX, NAMES = "p", ("dc1", "dc2")
KEYS = ("pa", "pb")


class Event(NamedTuple):
    revision: int
    stamp: int
    changes: tuple[tuple[str, int | None], ...]


class Side(NamedTuple):
    """The state of one cluster."""

    index: int = 0
    keys: tuple[tuple[str, int, int], ...] = ()
    """Each key's name, value and modify index."""
    deleted: tuple[tuple[str, int], ...] = ()
    events: tuple[Event, ...] = ()
    revision: int = 0
    stamp: int = 0
    begins: int = 0
    lineage: int = 0
    copy: CopyRow | None = None
    doubts: frozenset[str] = frozenset()
    conflicts: frozenset[tuple[str, int | None]] = frozenset()

    @property
    def writes(self) -> bool:
        return self.copy is None or bool(self.copy.in_charge)

    @property
    def pairs(self) -> frozenset[tuple[str, int]]:
        return frozenset((key, value) for key, value, _ in self.keys)


class Mark(NamedTuple):
    """A side's position in the other side's list of past states."""

    requested: int = 0
    """The other side's state when this side's position last changed. No response to that position is older."""
    reached: int = 0
    """The other side's state that the mirror last equalled."""


class State(NamedTuple):
    sides: tuple[Side, Side]
    pasts: tuple[tuple[Side, ...], tuple[Side, ...]]
    """All states of each side so far, in order."""
    marks: tuple[tuple[Mark, ...], tuple[Mark, ...]]
    """The mark of each state in `pasts`."""
    heard: tuple[tuple[int, str], tuple[int, str]]
    """The highest epoch that each side has learned of."""
    lost: tuple[frozenset[tuple[str, int]], frozenset[tuple[str, int]]]
    """The pairs that each side has lost in a restore, and has not regained."""
    stale: frozenset[tuple[str, int]]
    """The outdated mirrored pairs that a restore has brought back."""
    left: tuple[tuple[str, int], ...]
    """How often each event may still happen."""
    stamp: int


class Tables:
    """One side's tables, with the interfaces `FollowingSide` and `PrimarySide`."""

    def __init__(self, side: Side, stamp: int = 0) -> None:
        self.index = side.index + 1
        self.now = 0
        self.side = side
        self.stamp = stamp
        self.lineage = f"{side.lineage}"
        self.held = {key: Held(b"%d" % value, 0, at) for key, value, at in side.keys}
        self.gone = dict(side.deleted)
        self.in_doubt = set(side.doubts)
        self.conflicts = set(side.conflicts)
        self.noted: dict[str, int | None] = {}

    def frozen(self, **changes: object) -> Side:
        side = self.side
        if self.noted:
            event = Event(self.index, self.stamp, tuple(sorted(self.noted.items())))
            side = side._replace(events=(*side.events, event), revision=self.index, stamp=self.stamp)
        keys = tuple(sorted((key, int(held.value), held.modify_index) for key, held in self.held.items()))
        gone = tuple(sorted(self.gone.items()))
        return side._replace(
            index=self.index,
            keys=keys,
            deleted=gone,
            doubts=frozenset(self.in_doubt),
            conflicts=frozenset(self.conflicts),
        )._replace(**changes)

    # --- as a mirror ---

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
        self.conflicts.add((key, int(held.value) if held is not None else None))

    def doubts(self, maximum: int) -> list[str]:
        return sorted(self.in_doubt)[:maximum]

    def doubt_count(self) -> int:
        return len(self.in_doubt)

    def doubt(self, key: str) -> None:
        self.in_doubt.add(key)

    def settle(self, key: str) -> None:
        self.in_doubt.discard(key)

    # --- as the primary ---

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
        """Return the changes of only the next revision, so that the search covers every split into parts."""
        later = [event for event in self.side.events if event.revision > after.revision]
        if not later:
            return (), after, False
        first = later[0]
        changed = [CopiedKey(key, None if value is None else b"%d" % value) for key, value in first.changes]
        copied = tuple(change for change in changed if after.scanned or change.key < after.upto)
        to = CopiedTo(self.lineage, first.revision, 0, first.stamp, after.upto, after.scanned)
        return copied, to, len(later) > 1

    def page(self, first: str) -> tuple[tuple[CopiedKey, ...], str | None]:
        """Return a page of only one key."""
        keys = self.between(first, None, 2)
        return tuple(CopiedKey(key, self.held[key].value) for key in keys[:1]), keys[1] if keys[1:] else None


class MirrorModel:
    """`following` yields the successors of a state, and `steps` names the event that led to the last one."""

    def __init__(self, budgets: dict[str, int], own: bool = False) -> None:
        """With `own`, dc2 already has a key below the prefix when it begins to mirror dc1."""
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
            yield from self._pull(state, me)
            yield from self._receive_claim(state, me)
            for kind, number in state.left:
                if number:
                    left = tuple((name, count - (name == kind)) for name, count in state.left)
                    yield from getattr(self, f"_{kind}")(state._replace(left=left, stamp=state.stamp + 1), me)

    def _after(
        self, state: State, me: int, side: Side, *event: str, mark: Mark | None = None, **changes: object
    ) -> State:
        """Return the state after one side has changed, and check it."""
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
            mark = mark._replace(requested=len(pasts[other]) - 1) if moved else mark
        if side.copy is not None and not side.copy.in_charge and side.copy.whole:
            later = range(mark.reached, len(pasts[other]))
            reached = next((at for at in later if pasts[other][at].pairs == side.pairs), None)
            assert reached is not None, (
                f"{NAMES[me]} reports a complete mirror, but the primary never had that state: {side.pairs}"
            )
            mark = mark._replace(reached=reached)
        marks[me] = (*marks[me], mark)
        state = state._replace(sides=tuple(pair), pasts=tuple(pasts), marks=tuple(marks), **changes)
        lost = tuple(gone - current.pairs for gone, current in zip(state.lost, pair, strict=True))
        for which, current in enumerate(pair):
            known = (current.copy.epoch, current.copy.holder) if current.copy is not None else (0, "")
            assert not current.writes or known >= state.heard[which], f"{NAMES[which]} writes despite a later epoch"
        return state._replace(lost=lost)

    # --- events without a budget ---

    def _pull(self, state: State, me: int) -> Iterator[State]:
        copy = state.sides[me].copy
        if copy is not None and not copy.in_charge:
            yield from self._apply_response(state, me, mirror_rules.position(copy), state.marks[me][-1])

    def _repeat(self, state: State, me: int) -> Iterator[State]:
        """Deliver the response to an earlier request, late or again."""
        pasts = zip(state.pasts[me][:-1], state.marks[me], strict=False)
        requests = {
            mirror_rules.position(past.copy): mark for past, mark in reversed([*pasts]) if past.copy is not None
        }
        for position, mark in requests.items():
            yield from self._apply_response(state, me, position, mark)

    def _apply_response(self, state: State, me: int, after: CopiedTo, mark: Mark) -> Iterator[State]:
        side, other = state.sides[me], 1 - me
        for source in state.pasts[other][mark.requested :]:
            if not source.writes:
                continue
            epoch, holder = (source.copy.epoch, source.copy.holder) if source.copy else (0, "")
            part = mirror_rules.next_part(PREFIX, after, epoch, holder, Tables(source))
            here = Tables(side, state.stamp)
            copy = mirror_rules.take(side.copy, part, here)
            if copy is None or (copy == side.copy and not here.noted):
                continue
            new = here.frozen(copy=copy)._replace(index=side.index + bool(here.noted))
            gone = {pair for pair in side.pairs if pair not in new.pairs}
            removed = {key for key, _ in gone} - {key for key, _ in new.pairs}
            inferred = removed - {change.key for change in part.changes}
            allowed = side.copy.agreed or len(inferred) * mirror_rules.MAX_PARTS <= copy.had
            assert allowed, f"{NAMES[me]} has inferred that {inferred} are deleted"
            known = {pair for past in state.pasts[other] for pair in past.pairs} - state.lost[other]
            forgotten = gone - known - new.conflicts - state.stale
            assert not forgotten, f"{NAMES[me]} has lost {forgotten}, which the other side does not have"
            yield self._after(state, me, new, "copies", f"{part.to.revision} {part.to.upto}")

    def _receive_claim(self, state: State, me: int) -> Iterator[State]:
        """Deliver a current or earlier claim of the other side to be the primary."""
        side, other = state.sides[me], 1 - me
        claimed = [past for past in state.pasts[other] if past.copy is not None and past.copy.in_charge]
        claims = {mirror_rules.claim(past.copy, NAMES[other], f"{past.lineage}") for past in claimed}
        for claim in sorted(claims, key=lambda candidate: (candidate.epoch, str(candidate))):
            here = Tables(side)
            copy = mirror_rules.yielded(side.copy, claim, here.lineage, here)
            heard = [*state.heard]
            heard[me] = max(heard[me], (claim.epoch, claim.holder))
            if heard != [*state.heard] or (copy is not None and copy != side.copy):
                new = here.frozen(copy=copy or side.copy)
                yield self._after(state, me, new, "hears of epoch", f"{claim.epoch}", heard=tuple(heard))

    # --- events with a budget ---

    def _write(self, state: State, me: int) -> Iterator[State]:
        if state.sides[me].writes:
            for changes in ({"pa": 0}, {"pa": 0, "pb": 0}, {"pa": None}, {"pb": None}):
                stamped = {key: None if value is None else state.stamp for key, value in changes.items()}
                new = self._written(state.sides[me], stamped, state.stamp)
                if new.pairs != state.sides[me].pairs:
                    yield self._after(state, me, new, "writes", str(stamped))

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
            yield self._after(state, me, new, "compacts its history")

    def _restore(self, state: State, me: int) -> Iterator[State]:
        """Restore a backup of an earlier state into the running cluster."""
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
        """Roll all disks of a cluster back to an earlier state, so that it reuses revisions."""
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
"""For each scope, the budget of each kind of event, and whether dc2 begins with a key of its own."""
