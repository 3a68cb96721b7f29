"""Drops versions by count, age and size, and purges them.

- An entry that has added versions trims their keys to `keep`. If their prefix is too large, it also
  frees as much as it has added, beginning with what was written or replaced longest ago. So a busy
  prefix costs no other prefix its versions.
- The leader's `ExpireClients` drops expired versions in chunks, and the excess after `max_bytes` was
  lowered.

A current version never expires while its prefix is enabled. If it is dropped for its size, only its
time and author are lost: the key's next change saves the value again.
"""

from collections import Counter

from coordd.messages.command import Done
from coordd.messages.key_versions import PurgeVersions
from coordd.state.keys.versions import store
from coordd.state.keys.versions.schema import KeyVersionRow, VersionedPrefixRow
from coordd.state.limits import later
from coordd.state.rows import Rows

_CHUNK_BYTES = 4 << 20
_CLEANUP_DELAY_MS = 1_000
"""Lets one entry drop all versions that expire within this time."""


def after_command(rows: Rows) -> None:
    """Apply the limits of count and size to `rows.touched_keys`."""
    added = Counter[str]()
    for key, touched in rows.touched_keys.items():
        if (row := rows.key_versions.get(key, touched.number + 1)) is None:  # unchanged, or rolled back
            continue
        if row.action == "initial":
            row = rows.key_versions.need(key, row.number + 1)
        number = row.number
        added[row.prefix] += store.size(row)
        if (before := rows.key_versions.get(key, number - 1)) is not None:
            added[row.prefix] += store.size(before)  # it may be new too, or come from another prefix
        excess = number - rows.versioned_prefixes.need(row.prefix).keep
        while excess > 0 and (old := rows.key_versions.get(key, excess)) is not None:
            store.drop(rows, old)
            excess -= 1
    rows.touched_keys.clear()
    for prefix, size in added.items():
        owner = rows.versioned_prefixes.need(prefix)
        to_free = min(size, owner.bytes - owner.max_bytes)
        while to_free > 0 and (old := _least_recent(rows, prefix)) is not None:
            store.drop(rows, old)
            to_free -= store.size(old)


def _oldest(rows: Rows, prefix: str, *, is_current: bool) -> KeyVersionRow | None:
    tail = "WHERE prefix = ? AND is_current = ? ORDER BY since, key, number LIMIT 1"
    return next(iter(rows.key_versions.select(tail, (prefix, int(is_current)))), None)


def _least_recent(rows: Rows, prefix: str) -> KeyVersionRow | None:
    candidates = _oldest(rows, prefix, is_current=False), _oldest(rows, prefix, is_current=True)
    return min(filter(None, candidates), key=lambda row: row.since, default=None)


def next_cleanup(rows: Rows) -> int | None:
    """Return the state time at which the leader should propose an entry for `clean_up`, or None."""
    first = _first_due(rows)
    return None if first is None else later(first[0], _CLEANUP_DELAY_MS)


def _first_due(rows: Rows) -> tuple[int, str] | None:
    """Return the time and the prefix of the earliest cleanup, or None."""
    owners = rows.versioned_prefixes.select()
    return min(((time, owner.prefix) for owner in owners if (time := _due(owner)) is not None), default=None)


def _due(owner: VersionedPrefixRow) -> int | None:
    if owner.bytes > owner.max_bytes or not (owner.enabled or owner.versions):
        return 0
    starts = [owner.oldest] if owner.oldest >= 0 else []
    if not owner.enabled:
        starts.append(owner.disabled_at)
    return later(min(starts), owner.max_age_ms) if starts else None


def clean_up(rows: Rows) -> None:
    """Drop a chunk of the versions of the prefix that has been due longest."""
    if (first := _first_due(rows)) is None or first[0] > rows.now:
        return
    prefix, count, size = first[1], 0, 0
    while count < rows.chunk and size < _CHUNK_BYTES and (row := _next_to_drop(rows, prefix)) is not None:
        store.drop(rows, row)
        count, size = count + 1, size + store.size(row)
    owner, replaced = rows.versioned_prefixes.need(prefix), _oldest(rows, prefix, is_current=False)
    if replaced is not None or _oldest(rows, prefix, is_current=True) is not None:
        rows.versioned_prefixes.put(owner._replace(oldest=-1 if replaced is None else replaced.since))
    elif owner.enabled:
        rows.versioned_prefixes.put(owner._replace(versions=0, bytes=0, oldest=-1))
    else:
        rows.versioned_prefixes.delete(prefix)
        rows.invalidate_prefix_caches()
        rows.touch(store.TOPIC)


def _next_to_drop(rows: Rows, prefix: str) -> KeyVersionRow | None:
    owner = rows.versioned_prefixes.need(prefix)
    cutoff = later(rows.now, -owner.max_age_ms)
    if owner.bytes > owner.max_bytes or (not owner.enabled and (owner.disabled_at <= cutoff or not owner.versions)):
        return _least_recent(rows, prefix)
    row = _oldest(rows, prefix, is_current=False)
    return row if row is not None and row.since <= cutoff else None


def purge(rows: Rows, command: PurgeVersions) -> Done:
    numbers = rows.key_versions.column("number", "WHERE key = ? ORDER BY number LIMIT ?", (command.key, rows.chunk + 1))
    size = 0
    for count, number in enumerate(numbers):
        if count == rows.chunk or size >= _CHUNK_BYTES:
            return Done(rows.index, ok=False, version=count)
        store.drop(rows, row := rows.key_versions.need(command.key, number))
        size += store.size(row)
    return Done(rows.index, version=len(numbers))
