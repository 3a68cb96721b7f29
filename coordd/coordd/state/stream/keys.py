"""Key ranges on the change stream: `ListKvEvents` with `after_index`, answered from the key log.

There is no snapshot. Watches need none, and an agent loads a replica with ordinary paged reads.
"""

from itertools import takewhile

from coordd.access.authorizer import Authorizer
from coordd.messages import levels
from coordd.messages.key_index import selector_of
from coordd.messages.keyspace import KeyChange, KeyDelta, KvEvents, KvPair, ListKvEvents
from coordd.state import views
from coordd.state.keys import mvcc, mvcc_reads
from coordd.state.keys.ranges import is_within
from coordd.state.keys.schema import KvRow
from coordd.state.rows import Rows
from coordd.state.stream.changelog import Position
from coordd.state.stream.feed import Changes, Page
from coordd.state.stream.key_log import KeyWrite
from coordd.types import Index

PAGE_BYTES = 512 * 1024
"""A delta ends with the command that reaches this size."""
MAX_COMMAND_BYTES = 4 << 20
"""A command that writes more is reported as a gap. This fits the largest value and its predecessor."""


def events_or_delta(rows: Rows, query: ListKvEvents, authorizer: Authorizer, accessor: str) -> KvEvents | KeyDelta:
    if query.after_index is None or rows.feature_level < levels.BYTE_ORDER_RANGES:
        return mvcc_reads.events(rows, query, authorizer, accessor)
    return _delta(rows, query, query.after_index)


class KeyFeed:
    """Implements `Feed`. A subscription starts at the present, and a gap is left to the subscriber."""

    def accepts(self, query: ListKvEvents) -> bool:
        return query.after_index is not None

    def version(self, rows: Rows, query: ListKvEvents) -> Index:
        return rows.index

    def page(self, rows: Rows, query: ListKvEvents, authorizer: Authorizer, cursor: str) -> Page:
        return Page(_delta(rows, query, rows.index), "", Position(rows.index))

    def changes(self, rows: Rows, query: ListKvEvents, authorizer: Authorizer, position: Position) -> Changes:
        delta = _delta(rows, query, position.index)
        changed = delta.index if delta.index > position.index else 0  # even if empty: the next delta starts here
        return Changes(delta, (), changed, Position(delta.index), delta.more)


def _delta(rows: Rows, query: ListKvEvents, after: Index) -> KeyDelta:
    log = rows.key_log.open(selector_of(query.key, query.end), rows.index)
    after = rows.index if after < log.floor else min(after, rows.index)
    unread = list(takewhile(lambda write: write.revision > after, reversed(log.writes)))
    writes, size, index = list[KeyWrite](), 0, rows.index
    for write in takewhile(lambda write: write.revision <= rows.index, reversed(unread)):
        if size >= PAGE_BYTES and write.revision > writes[-1].revision:
            index = writes[-1].revision
            break
        writes.append(write)
        size += write.size
        if size > PAGE_BYTES + MAX_COMMAND_BYTES:
            writes, after, index = [], write.revision, write.revision
            break
    changes = [_change(write, query.previous) for write in writes if is_within(rows, write.key, query.key, query.end)]
    return KeyDelta(
        tuple(changes),
        after,
        index,
        min(index, mvcc.current_revision(rows)),
        index < rows.index,
        rows.restored_at,
        rows.topic_floor,
        rows.cluster_id(),
    )


def _change(write: KeyWrite, with_previous: bool) -> KeyChange:
    pair = (
        _pair(write.new)
        if write.new
        else KvPair(write.key, value=b"", flags=0, create_index=0, modify_index=write.revision, lock_index=0, version=0)
    )
    previous = _pair(write.old) if with_previous and write.old and not write.is_identical else None
    return KeyChange(write.revision, pair, write.new is None, previous, write.is_identical)


def _pair(row: KvRow) -> KvPair:
    return views.pairs((row,)).pairs[0]
