"""A model of a prefix that moves to another Raft group and back.

The decisions are made by the production code, `mirror_rules` and `groups.has_taken`. The model restates the few
lines of `coordd.state.groups` around them. Clients write to the current owner, and responses and claims may arrive
late.

Each step asserts that at most one cluster owns the prefix, and that the owner has every acknowledged write.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from coordd.messages.mirror import YieldKeys
from coordd.state import groups
from coordd.state.datacenters import mirror_rules
from coordd.state.schema import HomeRow
from tests.correctness.model_check.mirror.model import NAMES, PREFIX, Side, Tables


class ClusterState(NamedTuple):
    """One cluster, with its shard map entry for the prefix."""

    side: Side
    home: HomeRow

    @property
    def is_owner(self) -> bool:
        return not self.home.cluster


class MoveState(NamedTuple):
    clusters: tuple[ClusterState, ClusterState]
    pasts: tuple[frozenset[ClusterState], frozenset[ClusterState]]
    """Each cluster's earlier states, while there is a budget for late messages."""
    written: frozenset[tuple[str, int]]
    """The keys and values that were acknowledged to clients."""
    left: tuple[tuple[str, int], ...]
    stamp: int


class MoveModel:
    def __init__(self, budgets: dict[str, int]) -> None:
        tables = Tables(Side(), 1)
        tables.put("pa", b"1", 0)
        tables.put("pb", b"2", 0)
        main = ClusterState(tables.frozen(), HomeRow(PREFIX, "", 2, 0, 0))
        group = ClusterState(Side(), HomeRow(PREFIX, NAMES[0], 2, 0, 0))
        left = tuple(sorted(budgets.items()))
        self.start = MoveState((main, group), (frozenset((main,)), frozenset((group,))), main.side.pairs, left, 2)
        self.steps: tuple[tuple[str, ...], ...] = ()

    def following(self, state: MoveState) -> Iterator[MoveState]:
        for me in (0, 1):
            sources = (state.clusters[1 - me],)
            yield from self._pull(state, me, sources)
            yield from self._receive_claim(state, me, sources)
            for kind, number in state.left:
                if number:
                    left = tuple((name, count - (name == kind)) for name, count in state.left)
                    yield from getattr(self, f"_{kind}")(state._replace(left=left, stamp=state.stamp + 1), me)

    def _after(self, state: MoveState, me: int, new: ClusterState, *event: str, **changes: object) -> MoveState:
        self.steps = ((NAMES[me], *event),)
        clusters, pasts = [*state.clusters], [*state.pasts]
        clusters[me], pasts[me] = new, pasts[me] | {new} if dict(state.left).get("late") else frozenset()
        state = state._replace(clusters=tuple(clusters), pasts=tuple(pasts), **changes)
        in_charge = [at for at, cluster in enumerate(clusters) if cluster.is_owner]
        assert len(in_charge) < 2, "both clusters write the keys"
        for at in in_charge:
            assert clusters[at].side.pairs == state.written, f"{NAMES[at]} lacks an acknowledged write"
        return state

    def _pull(self, state: MoveState, me: int, sources: Iterable[ClusterState]) -> Iterator[MoveState]:
        """Yield the states after this cluster has applied the next part of the mirror from one of `sources`."""
        cluster = state.clusters[me]
        copy = cluster.side.copy
        if copy is None or copy.in_charge:
            return
        for source in sources:
            if source.home.cluster and source.home.stage:
                continue  # the source refuses
            holder = source.home.cluster or NAMES[1 - me]
            part = mirror_rules.next_part(
                PREFIX, mirror_rules.position(copy), source.home.epoch, holder, Tables(source.side)
            )
            here = Tables(cluster.side, state.stamp)
            new = mirror_rules.take(copy, part, here, NAMES[me])
            if new is None or (new == copy and not here.noted):
                continue
            side = here.frozen(copy=new)._replace(index=cluster.side.index + bool(here.noted))
            home = cluster.home._replace(cluster="", stage=2, epoch=new.epoch) if new.in_charge else cluster.home
            yield self._after(state, me, ClusterState(side, home), "copies", f"{part.to.revision} {part.to.upto}")

    def _receive_claim(self, state: MoveState, me: int, sources: Iterable[ClusterState]) -> Iterator[MoveState]:
        """Yield the states after this cluster has received one of `sources`' claims of ownership."""
        cluster, other_name = state.clusters[me], NAMES[1 - me]
        copy = cluster.side.copy
        for source in sources:
            if source.side.copy is None or not source.side.copy.in_charge:
                continue
            claim = YieldKeys(PREFIX, other_name, source.side.copy.epoch, source.side.copy.holder, "")
            if not groups.has_taken(cluster.home, claim, other_name):
                continue
            assert state.clusters[1 - me].home.epoch >= cluster.home.epoch, f"{NAMES[me]} gives up ownership too early"
            here = Tables(cluster.side, state.stamp)
            if copy is None:
                for key in sorted(here.held)[:1]:
                    here.remove(key)
            new = ClusterState(here.frozen(), cluster.home._replace(stage=max(1, cluster.home.stage)))
            if here.noted or new.home != cluster.home:
                yield self._after(state, me, new, "gives up ownership")
            elif source is state.clusters[1 - me]:
                ended = source._replace(side=source.side._replace(copy=None))
                yield self._after(state, 1 - me, ended, "ends its mirror")

    # --- events with a budget ---

    def _late(self, state: MoveState, me: int) -> Iterator[MoveState]:
        """Deliver a response or a claim from an earlier state of the other cluster."""
        past = sorted(state.pasts[1 - me], key=str)
        yield from self._pull(state, me, past)
        yield from self._receive_claim(state, me, past)

    def _write(self, state: MoveState, me: int) -> Iterator[MoveState]:
        cluster = state.clusters[me]
        if not cluster.is_owner:
            return
        for key, value in (("pa", state.stamp), ("pb", None)):
            here = Tables(cluster.side, state.stamp)
            if value is not None:
                here.put(key, b"%d" % value, 0)
            elif key in here.held:
                here.remove(key)
            side = here.frozen()
            yield self._after(state, me, cluster._replace(side=side), "writes", f"{key}={value}", written=side.pairs)

    def _follow(self, state: MoveState, me: int) -> Iterator[MoveState]:
        cluster = state.clusters[me]
        if cluster.home.cluster and cluster.home.stage and cluster.side.copy is None:
            here = Tables(cluster.side, state.stamp)
            copy = mirror_rules.begun(PREFIX, NAMES[1 - me], here)._replace(agreed=1, epoch=cluster.home.epoch)
            yield self._after(state, me, cluster._replace(side=here.frozen(copy=copy)), "follows")

    def _move(self, state: MoveState, me: int) -> Iterator[MoveState]:
        cluster = state.clusters[me]
        if cluster.is_owner and cluster.side.copy is None:
            home = cluster.home._replace(cluster=NAMES[1 - me], stage=0, epoch=cluster.home.epoch + 1)
            yield self._after(state, me, ClusterState(cluster.side, home), "hands over")

    def _compact(self, state: MoveState, me: int) -> Iterator[MoveState]:
        cluster = state.clusters[me]
        if cluster.side.events:
            side = cluster.side._replace(events=(), begins=cluster.side.index + 1)
            yield self._after(state, me, cluster._replace(side=side), "compacts its history")


MOVES: dict[str, dict[str, int]] = {
    "one move": {"write": 2, "follow": 1, "move": 1, "compact": 1},
    "two moves": {"write": 1, "follow": 2, "move": 2, "late": 1},
    "three moves": {"write": 0, "follow": 3, "move": 3, "late": 1},
}
"""The budget of each kind of event, by scope."""
