"""A reference model of etcd's operations and the watch history, which keeps a copy of all keys per revision."""

import operator
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from coordd.messages import keyspace as k
from coordd.messages.key_bytes import byte_range, bytes_of

OPERATORS: dict[str, Callable[[Any, Any], bool]] = {
    "=": operator.eq,
    "!=": operator.ne,
    ">": operator.gt,
    "<": operator.lt,
}


class RefusedError(Exception):
    """The model refuses the operation."""


class HistoryModel:
    def __init__(self, begin: int, *, by_bytes: bool = False) -> None:
        """With `by_bytes`, keys sort by their bytes instead of their code points."""
        self._order: Callable[[str], str | bytes] = bytes_of if by_bytes else str
        self.pairs: dict[str, k.KvPair] = {}
        self.leases: set[str] = set()
        self.revision = self.compacted = begin
        self.past = {begin: self.pairs}
        self.events: list[k.KvEvent] = []
        self.index = begin
        self.reached: int | None = None
        """The revision before the running operation, which cannot read at its own revision."""

    def at(self, index: int) -> None:
        """Set the index of the next entry."""
        self.index = index

    def put(self, key: str, value: bytes, lease: str = "") -> None:
        old = self.pairs.get(key)
        created, version = (old.create_index, old.version) if old else (self.index, 0)
        self._set(key, k.KvPair(key, value, 0, created, self.index, 0, version + 1, lease))

    def consul_put(self, key: str, value: bytes) -> None:
        """Put a key. An identical value creates no event, but raises the version of the last one."""
        old = self.pairs.get(key)
        if old is not None and old.value == value:
            counted = replace(old, version=old.version + 1)
            for pairs in self.past.values():
                if pairs.get(key) == old:
                    pairs[key] = counted
            self.events = [replace(event, pair=counted) if event.pair == old else event for event in self.events]
        else:
            self.put(key, value, old.session if old else "")

    def delete(self, key: str) -> None:
        self._set(key, None)

    def end_lease(self, lease: str) -> None:
        self.leases.discard(lease)
        for key in sorted(key for key, pair in self.pairs.items() if pair.session == lease):
            self.delete(key)

    def _set(self, key: str, pair: k.KvPair | None) -> None:
        old = self.pairs.get(key)
        self.pairs = {name: kept for name, kept in self.pairs.items() if name != key}
        if pair is not None:
            self.pairs[key] = pair
        self.revision = self.index
        self.past[self.index] = self.pairs
        shown = pair or k.KvPair(key, b"", 0, 0, self.index, 0, 0)
        self.events.append(k.KvEvent(self.index, shown, pair is None, old))

    # --- operations -----------------------------------------------------------------------------------------------------

    def run(self, operation: k.Operation) -> k.OperationResult:
        """Run an operation, or raise `RefusedError` without any change."""
        before = self.pairs, self.revision, dict(self.past), list(self.events)
        self.reached = self.revision
        try:
            return self._run(operation, self.pairs)
        except RefusedError:
            self.pairs, self.revision, self.past, self.events = before
            raise
        finally:
            self.reached = None

    def _run(self, operation: k.Operation, first: dict[str, k.KvPair]) -> k.OperationResult:
        """Run an operation. All comparisons, including nested ones, read the state `first`."""
        match operation:
            case k.ReadRange():
                return self.read(operation)
            case k.Put():
                old = self.pairs.get(operation.key)
                if old is None and None in (operation.value, operation.lease):
                    raise RefusedError
                if operation.lease and operation.lease not in self.leases:
                    raise RefusedError
                value = old.value if old and operation.value is None else operation.value or b""
                self.put(
                    operation.key, value, old.session if old and operation.lease is None else operation.lease or ""
                )
                return k.PutDone(old if operation.previous else None)
            case k.DeleteRange():
                gone = self.within(self.pairs, operation.key, operation.end)
                for pair in gone:
                    self.delete(pair.key)
                return k.Deleted(len(gone), tuple(gone) if operation.previous else ())
            case k.Choice():
                holds = all(self.holds(first, item) for item in operation.compare)
                taken = operation.success if holds else operation.failure
                return k.TxnResult(holds, tuple(self._run(item, first) for item in taken))

    def holds(self, pairs: dict[str, k.KvPair], compare: k.Compare) -> bool:
        matched = self.within(pairs, compare.key, compare.end)
        if not matched and compare.attribute == "value":
            return False
        name = {"create": "create_index", "modify": "modify_index", "lease": "session"}.get(
            compare.attribute, compare.attribute
        )
        others = {"value": compare.value, "lease": compare.lease}
        against = others.get(compare.attribute, compare.number)
        return all(
            OPERATORS[compare.operator](getattr(pair, name), against)
            for pair in matched or [k.KvPair("", b"", 0, 0, 0, 0, 0)]
        )

    def within(self, pairs: dict[str, k.KvPair], key: str, end: str | None) -> list[k.KvPair]:
        if end is None:
            return [pairs[key]] if key in pairs else []
        first, last = byte_range(key, end) if self._order is bytes_of else (key, end)
        ordered = sorted((self._order(name), name) for name in pairs)
        return [pairs[name] for sort_key, name in ordered if sort_key >= first and (not last or sort_key < last)]

    def read(self, read: k.ReadRange) -> k.Range:
        last = self.revision if self.reached is None else self.reached
        if (read.revision and read.revision < self.compacted) or read.revision > last:
            raise RefusedError
        pairs = self.pairs
        if read.revision:
            pairs = self.past[max(past_holder for past_holder in self.past if past_holder <= read.revision)]
        whole = self.within(pairs, read.key, read.end)
        if read.count_only:
            return k.Range(count=len(whole))
        matched = [
            pair
            for pair in whole
            if read.least_modify <= pair.modify_index <= (read.most_modify or pair.modify_index)
            and read.least_create <= pair.create_index <= (read.most_create or pair.create_index)
        ]
        name = {"create": "create_index", "modify": "modify_index"}.get(read.by, read.by)
        matched.sort(
            key=lambda pair: getattr(pair, name) if name != "key" else self._order(pair.key), reverse=read.descending
        )
        rest = matched[read.skip :]
        shown = rest[: read.limit or None]
        if read.keys_only:
            shown = [replace(pair, value=b"") for pair in shown]
        return k.Range(tuple(shown), 0 if read.skip else len(whole), len(shown) < len(rest))

    def events_after(self, revision: int, key: str, end: str | None) -> list[k.KvEvent]:
        names = {event.pair.key: event.pair for event in self.events}
        wanted = {pair.key for pair in self.within(names, key, end)}
        return [event for event in self.events if event.revision > revision and event.pair.key in wanted]
