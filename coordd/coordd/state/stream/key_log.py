"""The latest writes to the key ranges that agents follow, in memory.

Unlike the changelog, it has every write with the old and the new row, because etcd's watches report
each of them. Unlike the MVCC history, it is always available and includes identical puts.

A range is logged from the first time that it is asked for, so other keys cost nothing, and their
writes never displace the position of a quiet range. The log is not replicated.
"""

from bisect import bisect_left
from collections import OrderedDict, deque
from dataclasses import dataclass, field
from typing import NamedTuple

from coordd.messages.key_index import KeyIndex, Selector
from coordd.state.keys.schema import KvRow
from coordd.types import Index

MAX_BYTES = 8 << 20
"""Limit for all writes together."""
MAX_RANGE_BYTES = 8 << 20
"""Limit for the list of ranges."""
MAX_PENDING = 8192
"""Further writes of a batch are a gap for the ranges that have their keys. That bounds the time of
`commit`."""
_WRITE_BYTES, _RANGE_BYTES = 512, 1024
"""Memory without keys and values."""


class KeyWrite(NamedTuple):
    revision: Index
    key: str
    old: KvRow | None
    new: KvRow | None
    is_identical: bool
    size: int


@dataclass(slots=True, eq=False)
class RangeLog:
    selector: Selector
    floor: Index
    """All writes after this index are in `writes`."""
    read_at: Index
    writes: deque[KeyWrite] = field(default_factory=deque)


class KeyLog:
    """Writes stay pending until their batch is applied, because it may be rolled back."""

    def __init__(self) -> None:
        self.pending: list[KeyWrite] = []
        self._pending_bytes = 0
        self._skipped: set[str] = set()
        """The keys of the batch's writes that are not pending."""
        self._is_invalid = False
        self._applied: Index = 0
        self._clear()

    def _clear(self) -> None:
        self._logs: OrderedDict[Selector, RangeLog] = OrderedDict()
        self._index: KeyIndex[RangeLog] = KeyIndex()
        self._order: deque[RangeLog] = deque()
        """The log of each write, oldest first."""
        self._bytes = self._range_bytes = 0

    def open(self, selector: Selector, applied: Index) -> RangeLog:
        """Return the log of a range. If there is none, start it after the index `applied`."""
        if (log := self._logs.get(selector)) is not None:
            self._logs.move_to_end(selector)
            log.read_at = applied
            return log
        log = self._logs[selector] = RangeLog(selector, max(applied, self._applied), applied)
        self._index.add(selector, log)
        self._range_bytes += _RANGE_BYTES + len(selector.text)
        while self._range_bytes > MAX_RANGE_BYTES:
            self._close(next(iter(self._logs.values())))
        return log

    def record(self, index: Index, key: str, old: KvRow | None, new: KvRow | None, is_identical: bool = False) -> None:
        """Record a write. `old` is None for a new key, and `new` for a deletion."""
        # Even without ranges the key is kept: one may be opened before a long command ends.
        if not self._logs or len(self.pending) >= MAX_PENDING or self._pending_bytes > MAX_BYTES:
            self._skipped.add(key)
            return
        size = _WRITE_BYTES + 2 * len(key) + (len(old.value) if old else 0) + (len(new.value) if new else 0)
        self._pending_bytes += size
        self.pending.append(KeyWrite(index, key, old, new, is_identical, size))

    def invalidate(self) -> None:
        """Make every reader detect a gap at the current batch."""
        self._is_invalid = True

    def discard_pending(self) -> None:
        self.pending.clear()
        self._skipped.clear()
        self._pending_bytes, self._is_invalid = 0, False

    def commit(self, applied: Index) -> None:
        """Log the pending writes."""
        if self._is_invalid:
            self._clear()
        if self._skipped and self._logs:
            self._mark_gaps(sorted(self._skipped), applied)
        for write in self.pending:
            for log in self._index.find(write.key):
                if log.floor < write.revision:
                    self._append(log, write)
        self.discard_pending()
        self._applied = applied

    def _mark_gaps(self, keys: list[str], applied: Index) -> None:
        """Start the logs again that have one of these sorted keys."""
        for (text, is_prefix), log in self._logs.items():
            position = bisect_left(keys, text)
            if position < len(keys) and (keys[position].startswith(text) if is_prefix else keys[position] == text):
                log.floor = applied

    def _append(self, log: RangeLog, write: KeyWrite) -> None:
        log.writes.append(write)
        self._order.append(log)
        self._bytes += write.size
        while self._bytes > MAX_BYTES:
            self._evict()

    def _evict(self) -> None:
        """Drop the oldest write. If no agent has read it, stop logging its range."""
        log = self._order.popleft()
        write = log.writes.popleft()
        self._bytes -= write.size
        log.floor = max(log.floor, write.revision)
        if log.read_at < write.revision and self._logs.get(log.selector) is log:
            self._close(log)

    def _close(self, log: RangeLog) -> None:
        del self._logs[log.selector]
        self._index.remove(log.selector, log)
        self._range_bytes -= _RANGE_BYTES + len(log.selector.text)
