"""The key ranges that a request reads and writes, for detecting conflicts with write intents.

footprint(KvPut("a", b"1")).conflicts(footprint(KvList("")))    -> True
footprint(KvGet("a")).conflicts(footprint(KvList("")))          -> False: both only read
"""

from bisect import bisect_left
from collections.abc import Iterable
from operator import itemgetter
from typing import NamedTuple

from coordd.messages.archive import FinishRestore
from coordd.messages.command import Command, KvDelete, KvDeleteTree, KvPut, PrepareTransaction, Step, Transaction
from coordd.messages.groups import MoveKeys
from coordd.messages.key_bytes import ByteRange, byte_range
from coordd.messages.keyspace import KvChange
from coordd.messages.query import Query, ReadPart, ReadTransaction
from coordd.messages.shard_map import key_ranges

_first = itemgetter(0)


class Footprint(NamedTuple):
    """Both fields hold sorted, disjoint ranges."""

    reads: tuple[ByteRange, ...] = ()
    writes: tuple[ByteRange, ...] = ()

    def conflicts(self, other: Footprint) -> bool:
        """Return whether one of the two writes a key that the other reads or writes."""
        return (
            _overlap(self.writes, other.writes)
            or _overlap(self.writes, other.reads)
            or _overlap(self.reads, other.writes)
        )


ALL_KEYS = (ByteRange(b"", b""),)


def footprint(item: Command | Query) -> Footprint:
    match item:
        case KvPut() | KvDelete() | KvDeleteTree() | KvChange():
            return Footprint(writes=_merged(key_ranges(item)))
        case Transaction() | ReadPart() | PrepareTransaction():
            return of_steps(item.steps, item.readable)
        case MoveKeys(prefix):
            return footprint(KvDeleteTree(prefix))
        case FinishRestore():
            return Footprint(writes=ALL_KEYS)
    return Footprint(reads=_merged(key_ranges(item)))


def of_steps(steps: tuple[Step, ...], readable: tuple[tuple[str, str], ...] | None) -> Footprint:
    """With `readable` (see `Transaction`), those ranges replace the reads of prefixes, so that a
    token can't lock keys that it may not see."""
    looks = (None if readable is not None and step.look and step.look.prefix else step.look for step in steps)
    reads = ReadTransaction(tuple(Step(step.expect, None, look) for step, look in zip(steps, looks, strict=True)))
    writes = Transaction(tuple(Step(change=step.change) for step in steps))
    prefixes = (byte_range(first, end) for first, end in readable or ())
    return Footprint(_merged((*key_ranges(reads), *prefixes)), _merged(key_ranges(writes)))


def _merged(ranges: Iterable[ByteRange]) -> tuple[ByteRange, ...]:
    merged: list[ByteRange] = []
    for keys in sorted(keys for keys in ranges if keys.has(keys.first)):
        if not (merged and merged[-1].has(keys.first)):
            merged.append(keys)
        elif not merged[-1].holds(keys):
            merged[-1] = ByteRange(merged[-1].first, keys.end)
    return tuple(merged)


def _overlap(some: tuple[ByteRange, ...], others: tuple[ByteRange, ...]) -> bool:
    if len(some) > len(others):
        some, others = others, some
    for keys in some:
        before_end = bisect_left(others, keys.end, key=_first) if keys.end else len(others)
        if before_end and others[before_end - 1].meets(keys):
            return True
    return False
