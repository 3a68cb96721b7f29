"""A prefix moves to another cluster and back, in a form that can be searched.

The decisions are those of `coordd.state.datacenters.mirror_rules` and `groups.has_taken`. What
`coordd.state.groups` does around them is
said here again, in a few lines. Programs write wherever the keys live. Answers and claims may come late.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from coordd.messages.mirror import YieldKeys
from coordd.state import groups
from coordd.state.datacenters import mirror_rules
from coordd.state.schema import HomeRow
from tests.correctness.model_check.mirror.world import NAMES, PREFIX, Side, Tables

__all__ = ["MOVES", "MovingWorld", "Place", "Together"]


class Place(NamedTuple):
    """One cluster, and where it believes the keys to live."""

    side: Side
    home: HomeRow

    @property
    def lives_here(self) -> bool:
        return not self.home.cluster


class Together(NamedTuple):
    places: tuple[Place, Place]
    pasts: tuple[frozenset[Place], frozenset[Place]]
    """What each cluster ever was, if something may come late."""
    written: frozenset[tuple[str, int]]
    """What programs were told to be written."""
    left: tuple[tuple[str, int], ...]
    stamp: int


class MovingWorld:
    def __init__(self, budgets: dict[str, int]) -> None:
        tables = Tables(Side(), 1)
        tables.put("pa", b"1", 0)
        tables.put("pb", b"2", 0)
        main = Place(tables.frozen(), HomeRow(PREFIX, "", 2, 0, 0))
        group = Place(Side(), HomeRow(PREFIX, NAMES[0], 2, 0, 0))
        left = tuple(sorted(budgets.items()))
        self.start = Together((main, group), (frozenset((main,)), frozenset((group,))), main.side.pairs, left, 2)
        self.steps: tuple[tuple[str, ...], ...] = ()

    def following(self, state: Together) -> Iterator[Together]:
        for me in (0, 1):
            there = (state.places[1 - me],)
            yield from self._copied(state, me, there)
            yield from self._told(state, me, there)
            for kind, number in state.left:
                if number:
                    left = tuple((one, count - (one == kind)) for one, count in state.left)
                    yield from getattr(self, f"_{kind}")(state._replace(left=left, stamp=state.stamp + 1), me)

    def _after(self, state: Together, me: int, new: Place, *event: str, **changes: object) -> Together:
        self.steps = ((NAMES[me], *event),)
        places, pasts = [*state.places], [*state.pasts]
        places[me], pasts[me] = new, pasts[me] | {new} if dict(state.left).get("late") else frozenset()
        state = state._replace(places=tuple(places), pasts=tuple(pasts), **changes)
        in_charge = [at for at, place in enumerate(places) if place.lives_here]
        assert len(in_charge) < 2, "both clusters write the keys"
        for at in in_charge:
            assert places[at].side.pairs == state.written, f"{NAMES[at]} lacks what was written"
        return state

    def _copied(self, state: Together, me: int, answering: Iterable[Place]) -> Iterator[Together]:
        """The other side answers with the next part of the copy."""
        place = state.places[me]
        copy = place.side.copy
        if copy is None or copy.in_charge:
            return
        for there in answering:
            if there.home.cluster and there.home.stage:
                continue  # it refuses
            holder = there.home.cluster or NAMES[1 - me]
            part = mirror_rules.next_part(
                PREFIX, mirror_rules.position(copy), there.home.epoch, holder, Tables(there.side)
            )
            here = Tables(place.side, state.stamp)
            new = mirror_rules.take(copy, part, here, NAMES[me])
            if new is None or (new == copy and not here.noted):
                continue
            side = here.frozen(copy=new)._replace(index=place.side.index + bool(here.noted))
            home = place.home._replace(cluster="", stage=2, epoch=new.epoch) if new.in_charge else place.home
            yield self._after(state, me, Place(side, home), "copies", f"{part.to.revision} {part.to.upto}")

    def _told(self, state: Together, me: int, telling: Iterable[Place]) -> Iterator[Together]:
        """The other side tells that it is in charge."""
        place, me_there = state.places[me], NAMES[1 - me]
        copy = place.side.copy
        for there in telling:
            if there.side.copy is None or not there.side.copy.in_charge:
                continue
            told = YieldKeys(PREFIX, me_there, there.side.copy.epoch, there.side.copy.holder, "")
            if not groups.has_taken(place.home, told, me_there):
                continue
            assert state.places[1 - me].home.epoch >= place.home.epoch, f"{NAMES[me]} lets go too early"
            here = Tables(place.side, state.stamp)
            if copy is None:
                for key in sorted(here.held)[:1]:
                    here.remove(key)
            new = Place(here.frozen(), place.home._replace(stage=max(1, place.home.stage)))
            if here.noted or new.home != place.home:
                yield self._after(state, me, new, "lets go")
            elif there is state.places[1 - me]:
                ended = there._replace(side=there.side._replace(copy=None))
                yield self._after(state, 1 - me, ended, "knows that")

    # --- what may happen ---

    def _late(self, state: Together, me: int) -> Iterator[Together]:
        """What the other side has said long ago arrives only now."""
        past = sorted(state.pasts[1 - me], key=str)
        yield from self._copied(state, me, past)
        yield from self._told(state, me, past)

    def _write(self, state: Together, me: int) -> Iterator[Together]:
        place = state.places[me]
        if not place.lives_here:
            return
        for key, value in (("pa", state.stamp), ("pb", None)):
            here = Tables(place.side, state.stamp)
            if value is not None:
                here.put(key, b"%d" % value, 0)
            elif key in here.held:
                here.remove(key)
            side = here.frozen()
            yield self._after(state, me, place._replace(side=side), "writes", f"{key}={value}", written=side.pairs)

    def _follow(self, state: Together, me: int) -> Iterator[Together]:
        place = state.places[me]
        if place.home.cluster and place.home.stage and place.side.copy is None:
            here = Tables(place.side, state.stamp)
            copy = mirror_rules.begun(PREFIX, NAMES[1 - me], here)._replace(agreed=1, epoch=place.home.epoch)
            yield self._after(state, me, place._replace(side=here.frozen(copy=copy)), "follows")

    def _move(self, state: Together, me: int) -> Iterator[Together]:
        place = state.places[me]
        if place.lives_here and place.side.copy is None:
            home = place.home._replace(cluster=NAMES[1 - me], stage=0, epoch=place.home.epoch + 1)
            yield self._after(state, me, Place(place.side, home), "hands over")

    def _compact(self, state: Together, me: int) -> Iterator[Together]:
        place = state.places[me]
        if place.side.events:
            side = place.side._replace(events=(), begins=place.side.index + 1)
            yield self._after(state, me, place._replace(side=side), "forgets its history")


MOVES: dict[str, dict[str, int]] = {
    "there": {"write": 2, "follow": 1, "move": 1, "compact": 1},
    "there and back": {"write": 1, "follow": 2, "move": 2, "late": 1},
    "and there again": {"write": 0, "follow": 3, "move": 3, "late": 1},
}
"""What may happen how often."""
