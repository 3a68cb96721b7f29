"""The latest writes to the key ranges that agents follow, in memory.

Unlike the changelog, it has every write with the old and the new row, because etcd's watches report
each of them. Unlike the MVCC history, it is always available and includes identical puts.

A range is logged from the first time that it is asked for, so other keys cost nothing, and their
writes never displace the position of a quiet range. The log is not replicated.
"""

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
"""A batch with more writes is a gap for all ranges, which bounds the time of `commit`."""
_WRITE_BYTES, _RANGE_BYTES = 512, 1024
"""Memory without keys and values."""


class KeyWrite(NamedTuple):
    revision: Index
    key: str
    old: KvRow | None
    new: KvRow | None
    """Both rows are None if the batch was too large to keep them."""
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
        self._is_incomplete = False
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
        if not self._logs or len(self.pending) >= MAX_PENDING:
            self._is_incomplete = True  # even without ranges: one may be opened before a long command ends
            return
        size = _WRITE_BYTES + 2 * len(key) + (len(old.value) if old else 0) + (len(new.value) if new else 0)
        self._pending_bytes += size
        if self._pending_bytes > MAX_BYTES:
            old = new = None
        self.pending.append(KeyWrite(index, key, old, new, is_identical, size))

    def invalidate(self) -> None:
        """Make every reader detect a gap at the current batch."""
        self._is_incomplete = True

    def commit(self, first: Index, applied: Index) -> None:
        """Log the pending writes from the index `first` on. Earlier ones were reapplied after a rollback."""
        if self._is_incomplete and self._logs:
            self._clear()
            self.pending.clear()
        for write in self.pending:
            if write.revision >= first:
                for log in self._index.find(write.key):
                    self._append(log, write)
        self.pending.clear()
        self._pending_bytes, self._is_incomplete, self._applied = 0, False, applied

    def _append(self, log: RangeLog, write: KeyWrite) -> None:
        if write.old is None and write.new is None:
            log.floor = write.revision
            return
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
