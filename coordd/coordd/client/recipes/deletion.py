"""Recursive deletion in steps, for the library, coordctl and Consul's API. No I/O.

The leader lets the first step delete all keys if it can (`server/requests/atomic_deletions.py`). Otherwise
small steps let other writes interleave. The leader makes a step smaller if its disk is too full for it
(`server/requests/deletion_space.py`). Each later step passes the index of the first as `until`, so
the deletion spares newer keys, and ends while others keep writing:

    KvDeleteTree("a/", in_parts=True)             ->  Done(index=70, ok=False)
    KvDeleteTree("a/", in_parts=True, until=70)   ->  Done(index=75)

Each Raft group has its own log, so `until` means nothing once the keys have moved. The result of a
write does not name its cluster, so the deletion reads the shard map before and between its steps.
A group also works while the root has no leader, so the deletion continues if it can't read the map.
It then compares the clusters that serve the prefix after its first and last steps.

On slow servers an atomic step can outlast the client's timeout, so steps may get a longer one. A read
must first show that the cluster with the keys responds, or an outage would be reported late.
"""

from typing import NamedTuple

from coordd.client import request_types
from coordd.client.protocol.routing import INDEXES, NO_SNAPSHOT, cluster_of
from coordd.client.recipes.steps import Steps
from coordd.errors import BusyError, ConflictError, CoorddError, DeniedError, InvalidError
from coordd.messages.client import Consistency
from coordd.messages.command import Done, KvDeleteTree
from coordd.messages.groups import Groups, ListGroups
from coordd.messages.query import Keys, KvGet, KvList
from coordd.messages.shard_map import ShardMap
from coordd.types import Index

STEP_TIMEOUT_S = 60.0
"""The `step_timeout` for callers whose user has set no timeout."""

_MAX_OFFSET_INDEX = 1 << 53
"""An index with a Raft group's offset fits in a JavaScript number. A higher `until` is no index."""
_LOOKUP_S = 1.0
"""Timeout for the shard map, unless the previous read of it has succeeded."""


class _Placement(NamedTuple):
    owner: str = ""
    """The Raft group that has the prefix, or "" for the root cluster."""
    map_index: Index = 0
    """The index of the shard map, or 0 without groups. It also shows that keys have moved away and
    back, but it can rise without any move."""
    number: int = 0
    """The number of the owner, or 0 for the root cluster."""


def delete_tree(
    prefix: str, until: Index = 0, *, step_timeout: float | None = None, has_responded: bool = False
) -> Steps[Done]:
    """Delete the keys with a prefix, and return the result of the last step. Keys that change after
    the first step are kept, and so are keys that changed after the index `until`, unless it is 0.

    `step_timeout` replaces the client's timeout once the cluster with the keys has responded to a
    linearizable read. `has_responded` says that the caller has just made such a read.

    Raises: ConflictError if keys remain that may have moved between Raft groups during the deletion.
    """
    if until < _MAX_OFFSET_INDEX:
        until %= INDEXES  # the index of a read from a Raft group has an offset, but modify indexes don't
    first = latest = yield from _placement(prefix, _LOOKUP_S)
    has_responded |= first is not None and not first.owner
    if step_timeout is not None and not has_responded and not (yield from probe(prefix)):
        step_timeout = None
    done = yield from _step(prefix, until, step_timeout)
    first_owner = 0 if done.ok else (yield from _owner_number(prefix, first))
    bound, may_have_moved = min(until or done.index, done.index), False
    while not done.ok and (first is None or latest is None or latest.owner == first.owner):
        previous, previous_step = latest, done.index
        done = yield from _step(prefix, bound, step_timeout)
        if done.ok or latest is not None:  # in an outage, only the last step waits for the map again
            latest = yield from _placement(prefix, _LOOKUP_S if latest is None else None)
        if previous is not None and latest is not None:
            may_have_moved |= _may_have_moved(previous, latest, previous_step)
        elif done.ok:
            may_have_moved |= first_owner != (yield from _owner_number(prefix, latest))
    if not done.ok or (may_have_moved and (yield from _may_have_keys(prefix, step_timeout))):
        raise ConflictError(
            f"keys remain under {prefix[:64]!r}, and may have moved to another Raft group during the deletion:"
            " repeat the deletion"
        )
    return done


def _placement(prefix: str, timeout: float | None) -> Steps[_Placement | None]:
    """Return None if the root cluster does not respond. No keys can move without that cluster."""
    try:
        result = yield request_types.read(ListGroups(), timeout=timeout)
    except InvalidError, ConflictError, DeniedError:  # the step reports this error
        return _Placement()
    except CoorddError:
        return None
    shards = request_types.expect(result.value, Groups)
    if not shards.groups:
        return _Placement()
    (owner, _), *_ = ShardMap((home.prefix, home.cluster) for home in shards.homes).owners(prefix)
    return _Placement(owner, result.index, next((group.number for group in shards.groups if group.name == owner), 0))


def probe(prefix: str, consistency: Consistency = "default") -> Steps[bool]:
    """Return whether the cluster with the prefix serves a read, or False if the read is refused. Raise
    any other error, so that an outage costs the client's timeout only once."""
    try:
        yield request_types.read(KvGet(prefix), consistency=consistency)
    except BusyError, InvalidError, ConflictError, DeniedError:  # the step may succeed, or reports its own error
        return False
    return True


def _owner_number(prefix: str, placement: _Placement | None) -> Steps[int]:
    """Return the number of the Raft group that has the prefix, or 0 for the root cluster and after an
    error. Without a shard map, the index of a read shows which cluster has answered."""
    if placement is not None:
        return placement.number
    try:
        result = yield request_types.read(KvGet(prefix))
    except CoorddError:
        return 0
    return cluster_of(result.index)


def _may_have_moved(before: _Placement, after: _Placement, step_index: Index) -> bool:
    """Return whether keys may have moved since the step with this index. The map's index also rises
    when the root forgets old changes, but only a new change puts it above a recent step in that log."""
    is_in_root = not before.owner and not after.owner
    return before != after and not (is_in_root and 0 < before.map_index < after.map_index <= step_index)


def _may_have_keys(prefix: str, timeout: float | None) -> Steps[bool]:
    result = yield request_types.read(KvList(prefix, keys_only=True, after=NO_SNAPSHOT), timeout=timeout)
    page = request_types.expect(result.value, Keys)
    return bool(page.keys or page.next or result.filtered)


def _step(prefix: str, until: Index, timeout: float | None) -> Steps[Done]:
    result = yield request_types.write(KvDeleteTree(prefix, in_parts=True, until=until), timeout=timeout)
    return request_types.expect(result, Done)
