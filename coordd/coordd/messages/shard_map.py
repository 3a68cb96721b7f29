"""The shard map: routes a request to the cluster that owns its keys (`groups.py`).

    shards = ShardMap([("metrics/", "metrics")])
    shards.of(KvPut("metrics/a", b"1"))      -> "metrics"
    shards.of(KvPut("app/b", b"1"))          -> "", the cluster whose map this is
    shards.of(KvList(""))                    -> ConflictError: the keys span both

Servers and clients use the same function. Everything other than keys, such as sessions and
services, belongs to the owner of the key "": the root cluster.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from coordd.errors import ConflictError, InvalidError, RequestError
from coordd.messages.command import Command, Expect, KvDelete, KvDeleteTree, KvPut, Look, Step, Transaction
from coordd.messages.key_bytes import ByteRange, byte_range, bytes_of
from coordd.messages.keyspace import (
    Compare,
    KvChange,
    KvRead,
    ListKvEvents,
    Operation,
    Put,
    ReadRange,
    parts,
    prefix_end,
)
from coordd.messages.query import KvGet, KvList, Query, ReadTransaction
from coordd.messages.refusals import Conflict, Invalid, Reason, Refused

_NON_KEY_STATE = ByteRange(b"", b"\0")


class _Shard(NamedTuple):
    keys: ByteRange
    prefix: str
    cluster: str


class ShardMap:
    """The owner of each prefix, as seen by one cluster."""

    def __init__(self, homes: Iterable[tuple[str, str]]) -> None:
        """Build the map from (prefix, owner name) pairs."""
        known = [_Shard(byte_range(prefix, prefix_end(prefix)), prefix, cluster) for prefix, cluster in homes]
        self._homes = sorted(known, key=lambda home: -len(home.keys.first))

    def __bool__(self) -> bool:
        return bool(self._homes)

    def of(self, item: Command | Query, *, explain: bool = True, advice: Reason = Conflict.SPANS_GROUPS) -> str:
        """Return the name of the cluster that owns a request's keys. Raises: ConflictError if they
        span clusters; InvalidError instead for a fenced write, where a conflict would mean that the
        lock is lost. Without `explain`, errors have the reasons of feature levels 8 to 11. The
        error's cause is a `Refused`."""
        owner: _Shard | None = None
        has_others = False
        for keys in (_NON_KEY_STATE,) if _lists_lease(item) else reach(item):
            has_others = has_others or keys is _NON_KEY_STATE
            home = next((shard for shard in self._homes if shard.keys.holds(keys)), _HERE)
            inside = next(
                (shard for shard in self._homes if shard.cluster != home.cluster and _cuts(shard.keys, keys)), home
            )
            other = owner if owner is not None and owner.cluster != home.cluster else inside
            if other.cluster != home.cluster:
                apart = home if home.cluster else other
                if getattr(item, "fence", None) is not None:
                    advice = Invalid.FENCE_SPANS_GROUPS
                elif has_others:
                    advice = Conflict.SESSION_IN_GROUP
                elif explain and isinstance(item, KvRead | KvChange):
                    advice = Conflict.ETCD_SPANS_GROUPS
                refusal = Refused(advice, apart.prefix[:64], apart.cluster[:64])
                raise refusal.as_error() from refusal
            owner = home
        return owner.cluster if owner is not None else ""

    def refusal(self, item: Command | Query) -> RequestError | None:
        """Return the error that `of` raises for a request that spans clusters, or None."""
        try:
            self.of(item, advice=advice_for(item))
        except (ConflictError, InvalidError) as error:
            return error.with_traceback(None)
        return None

    def owners(self, prefix: str) -> list[tuple[str, str]]:
        """Return the clusters that own keys with a prefix, each with the prefix of those keys. The
        first one owns all keys that the others don't."""
        keys = byte_range(prefix, prefix_end(prefix))
        outer = next((shard for shard in self._homes if shard.keys.holds(keys)), _HERE)
        inner = (shard for shard in self._homes if shard.cluster != outer.cluster and _cuts(shard.keys, keys))
        return [(outer.cluster, prefix), *sorted((shard.cluster, shard.prefix) for shard in inner)]


_HERE = _Shard(ByteRange(b"", b""), "", "")


def advice_for(item: Command | Query) -> Reason:
    """Return the reason to give a client whose request spans clusters."""
    return Conflict.TREE_SPANS_GROUPS if isinstance(item, KvDeleteTree) else Conflict.SPANS_GROUPS


def _lists_lease(item: Command | Query) -> bool:
    """Return whether a query reads only the keys of a lease. Such keys never move to a group."""
    return isinstance(item, KvRead) and isinstance(item.operation, ReadRange) and bool(item.operation.lease)


def _cuts(home: ByteRange, keys: ByteRange) -> bool:
    """Return whether the shard covers some but not all of the keys."""
    return home.meets(keys) and not home.holds(keys)


def may_span(item: Command | Query) -> bool:
    """Return whether the root cluster runs this kind of request even if it spans clusters
    (`two_phase.py`)."""
    if isinstance(item, KvPut | KvDelete):
        return item.fence is not None
    return isinstance(item, Transaction | ReadTransaction)


def key_ranges(item: Command | Query) -> Iterator[ByteRange]:
    """Yield the ranges of `reach` that stand for keys."""
    return (keys for keys in reach(item) if keys is not _NON_KEY_STATE)


def reach(item: Command | Query) -> Iterator[ByteRange]:
    """Yield the ranges of all keys that a request reads or changes."""
    match item:
        case KvGet(key) | KvDelete(key, fence=None):
            yield _key(key)
        case KvPut(key):
            yield _key(key)
            if item.acquire is not None or item.release is not None or item.fence is not None:
                yield _NON_KEY_STATE
        case KvDelete(key):
            yield from (_key(key), _NON_KEY_STATE)
        case KvList(prefix, part=(first, end)):
            whole = byte_range(prefix, prefix_end(prefix))
            ends = [bound for bound in (whole.end, bytes_of(end)) if bound]
            yield ByteRange(max(whole.first, bytes_of(first)), min(ends, default=b""))
        case KvList(prefix) | KvDeleteTree(prefix):
            yield byte_range(prefix, prefix_end(prefix))
        case ListKvEvents(key, end):
            yield _range(key, end)
        case KvRead(operation) | KvChange(operation):
            yield from _of_operation(operation)
        case Transaction(steps) | ReadTransaction(steps):
            for step in steps:
                yield from _of_step(step)


def _key(key: str) -> ByteRange:
    first = bytes_of(key)
    return ByteRange(first, first + b"\0")


def _range(key: str, end: str | None) -> ByteRange:
    return _key(key) if end is None else byte_range(key, end)


def _of_operation(operation: Operation) -> Iterator[ByteRange]:
    for part in parts(operation):
        if isinstance(part, Put):
            yield _key(part.key)
            if part.lease:
                yield _NON_KEY_STATE
        else:
            yield _range(part.key, part.end)
            if isinstance(part, Compare) and part.lease:
                yield _NON_KEY_STATE


def _of_step(step: Step) -> Iterator[ByteRange]:
    for part in (step.expect, step.look):
        match part:
            case Expect("key", name):
                yield _key(name)
            case Look("key", name):
                yield byte_range(name, prefix_end(name)) if part.prefix else _key(name)
            case Expect() | Look():
                yield _NON_KEY_STATE
    if isinstance(step.change, KvPut | KvDelete | KvDeleteTree):
        yield from reach(step.change)
    elif step.change is not None:
        yield _NON_KEY_STATE
