"""A bounded summary of the deletions that the history has dropped, from feature level 13 on.

A watch may resume from before the oldest event if its range has not changed since. A key that still
exists proves that with its modify index, but a deleted key leaves nothing. So each dropped deletion
is recorded here. When there are too many, neighbours under the most crowded prefixes are merged:

    jobs/17 at 40, jobs/18 at 52, web/a at 45    ->    jobs/17 to jobs/18 at 52, web/a at 45

A watch of `quiet/` is unaffected by any number of deletions under `jobs/` and `web/`. A merged range
may only report too many changes. Merged ranges never overlap each other, but a single key may lie
inside one until the next merge.
"""

from collections.abc import Mapping, Sequence
from heapq import heappop, heappush
from itertools import pairwise

from coordd.messages.key_bytes import byte_range, bytes_of
from coordd.state.keys.schema import DeletedRangeRow
from coordd.state.rows import Rows
from coordd.types import Index

_MAX_DEPTH = 256
"""Longer common prefixes count as equal, which bounds the work of a merge."""


def add(rows: Rows, deleted_at: Mapping[str, Index]) -> None:
    """Record the last deletion of each key. It must be newer than all recorded ones."""
    table = rows.deleted_ranges
    for text, revision in deleted_at.items():
        key = bytes_of(text)
        known = table.get(key)
        table.put(DeletedRangeRow(key, known.high if known is not None else key, revision))
    if table.count > 2 * rows.limits.deleted_ranges:
        before = table.delete_selected("ORDER BY low")
        for row in merged(before, rows.limits.deleted_ranges):
            table.put(row)


def merged(ranges: Sequence[DeletedRangeRow], maximum: int) -> list[DeletedRangeRow]:
    """Return at most `maximum` disjoint ranges that cover these sorted ones."""
    disjoint = [ranges[0]]
    for row in ranges[1:]:
        if row.low <= disjoint[-1].high:
            disjoint[-1] = _joined(disjoint[-1], row)
        else:
            disjoint.append(row)
    kept_gaps = _kept_gaps([_common_length(left.high, right.low) for left, right in pairwise(disjoint)], maximum - 1)
    result = [disjoint[0]]
    for gap, row in enumerate(disjoint[1:]):
        if gap in kept_gaps:
            result.append(row)
        else:
            result[-1] = _joined(result[-1], row)
    return result


def _kept_gaps(depths: Sequence[int], maximum: int) -> set[int]:
    """Choose up to `maximum` gaps between ranges, given the common prefix length across each gap.

    The gaps are the branches of a trie. Each node divides its share equally among its children, and
    the nodes with the largest shares are kept. So many keys under one prefix cost no other prefix
    its precision.
    """
    kept: list[int] = []
    nodes: list[tuple[int, int, int, list[int]]] = []

    def visit(divisor: int, first: int, end: int) -> None:
        if first < end:
            depth = min(depths[first:end])
            gaps = [gap for gap in range(first, end) if depths[gap] == depth]
            heappush(nodes, (divisor * (len(gaps) + 1), first, end, gaps))

    visit(1, 0, len(depths))
    while nodes and len(kept) < maximum:
        divisor, first, end, gaps = heappop(nodes)
        kept += gaps
        for before, after in pairwise((first - 1, *gaps, end)):
            visit(divisor, before + 1, after)
    return set(kept[:maximum])


def _joined(left: DeletedRangeRow, right: DeletedRangeRow) -> DeletedRangeRow:
    return DeletedRangeRow(left.low, max(left.high, right.high), max(left.revision, right.revision))


def _common_length(left: bytes, right: bytes) -> int:
    length = min(len(left), len(right), _MAX_DEPTH)
    difference = int.from_bytes(left[:length]) ^ int.from_bytes(right[:length])
    return length - (difference.bit_length() + 7) // 8


def last_deletion(rows: Rows, key: str, end: str | None) -> Index:
    """Return an upper bound on the revision of the last recorded deletion in a range, or 0."""
    table = rows.deleted_ranges
    low, behind = byte_range(key, end) if end is not None else (bytes_of(key), bytes_of(key) + b"\0")
    where, bounds = ("low >= ? AND low < ?", (low, behind)) if behind else ("low >= ?", (low,))
    inside = table.scalar("max(revision)", f"WHERE {where}", bounds)
    before = table.select("WHERE high > low AND low < ? ORDER BY low DESC LIMIT 1", (low,))
    return max([inside, *(row.revision for row in before if row.high >= low)])
