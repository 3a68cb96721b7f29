"""The ranges of indexes that quorum recoveries have skipped (`coordd/backups/recovery.py`).

A reader whose index is in a gap may have seen a lost write. Most queries return a higher index after
the recovery, which wakes that reader. A single key's index must stay its modify index, because
programs block on that. So blocking queries and watches compare the reader's index with the gaps.

Each gap is a row of `restores` that no command reads, so earlier versions keep it and ignore it.
"""

from coordd.state.keys import mvcc
from coordd.state.rows import Rows
from coordd.state.schema import RestoreRow
from coordd.state.topics import KV
from coordd.types import Gaps, Index

_ID = "gap"
_MAX_GAPS = 16


def record(rows: Rows, first: Index) -> None:
    """Record a gap from `first` up to the current entry, empty the watch history, and raise the index of
    all topics except single keys. Tombstones stay, because mirrors need them."""
    mvcc.reset(rows)
    rows.topics.delete_selected("WHERE kind <> ? ORDER BY kind, name", (KV,))
    rows.topic_floor = rows.index
    rows.restores.put(RestoreRow(f"{_ID} {first}", _ID, begun=first, portions=rows.index - first, access_control=0))


def load(rows: Rows) -> Gaps:
    """Return the newest gaps."""
    if not rows.restores.count:
        return ()
    newest = rows.restores.select("WHERE name LIKE ? ORDER BY begun DESC LIMIT ?", (f"{_ID} %", _MAX_GAPS))
    return tuple((row.begun, row.begun + row.portions - 1) for row in newest)
