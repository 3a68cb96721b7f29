"""Records a version wherever a key changes, and a marker for a full restore."""

from collections.abc import Iterator
from contextlib import contextmanager

from coordd.access.builtin import ANONYMOUS
from coordd.state.events import wall_clock
from coordd.state.keys.schema import KvRow
from coordd.state.keys.versions import prefixes, store
from coordd.state.keys.versions.schema import KeyChangeRow, KeyVersionRow, VersionedPrefixRow, VersionEpochRow
from coordd.state.keys.versions.store import content
from coordd.state.limits import later
from coordd.state.rows import Rows

_MAX_AUTHOR = 256
_MAX_MARKERS = 20
_NEXT_CHUNK_MS = 60_000
"""A recursive deletion that pauses for longer continues as a new change."""


def record(rows: Rows, key: str, old: KvRow | None, new: KvRow | None) -> None:
    """Record that a key under one of `rows.versioned` changes. None stands for a missing key."""
    if content(old) == content(new):
        return
    prefix, epoch = prefixes.of_key(rows, key), rows.version_epoch
    last = store.latest(rows, key)
    session = rows.sessions.get(old.session) if old is not None and old.session else None
    has_expired = old is not None and bool(old.session) and session is None
    action = "put" if new is not None else "expire" if has_expired else "delete"
    flags, value = content(new) or (0, b"")
    rows.touch(store.TOPIC)
    if last is not None and (last.epoch, last.entry) == (epoch, rows.index):
        _amend(rows, last, last._replace(action=action, is_current=int(new is not None), flags=flags, value=value))
        return
    current = last if last is not None and last.is_current else None
    if current is not None:
        owner = current.prefix if prefix is None else prefix
        store.replace(rows, current, current._replace(prefix=owner, is_current=0, since=rows.now))
    if prefix is None:
        return
    number = last.number + 1 if last is not None else 1
    if old is not None and content(current) != content(old):
        store.replace(rows, None, _initial(rows, old, number, prefix))
        number += 1
    change = rows.continued_change or rows.index
    if rows.key_changes.get(epoch, change) is None:
        rows.key_changes.put(KeyChangeRow(epoch, change, rows.index, rows.author))
    was_ephemeral = has_expired or (session is not None and session.behavior == "delete")
    origin = epoch, rows.index, change, wall_clock.date(rows), action, rows.author, description(rows)
    state = int(old is not None), int(was_ephemeral), prefix, int(new is not None), rows.now
    store.replace(rows, None, KeyVersionRow(key, number, *origin, *state, flags, value))
    rows.new_versions[key] = number


def _initial(rows: Rows, old: KvRow, number: int, prefix: str) -> KeyVersionRow:
    origin = rows.version_epoch, old.modify_index, 0, 0, "initial", "", ""
    return KeyVersionRow(old.key, number, *origin, 0, 0, prefix, 0, rows.now, old.flags, old.value)


def _amend(rows: Rows, old: KeyVersionRow, new: KeyVersionRow) -> None:
    """Replace a version that this entry has written. If the key is as it was before the entry, as
    when a transaction deletes a prefix and writes it again, the version is withdrawn."""
    before = rows.key_versions.get(old.key, old.number - 1) if old.existed else None
    if content(before) != content(new):
        store.replace(rows, old, new)
        return
    store.replace(rows, old, None)
    if before is not None:
        store.replace(rows, before, None if before.action == "initial" else before._replace(is_current=1))


def description(rows: Rows) -> str:
    """Return the description of the token that sent this entry, or ""."""
    token = rows.tokens.get(rows.author) if rows.author not in ("", ANONYMOUS) else None
    return token.description[:_MAX_AUTHOR] if token is not None else ""


@contextmanager
def deleting_tree(rows: Rows, prefix: str, *, is_last: bool) -> Iterator[None]:
    """Enclose one chunk of a recursive deletion, so that all of its chunks form one change. A step
    of a transaction stays with the other steps."""
    if not rows.versioned or not rows.is_tree_deletion:
        yield
        return
    epoch = rows.version_epoch
    tail = "WHERE open_until > 0 AND tree = ? AND accessor = ? AND open_until >= ? AND +epoch = ?"
    rows.continued_change = rows.key_changes.scalar("max(+change)", tail, (prefix, rows.author, rows.now, epoch))
    try:
        yield
        if (change := rows.key_changes.get(epoch, rows.continued_change or rows.index)) is not None:
            tree, until = ("", 0) if is_last else (prefix, later(rows.now, _NEXT_CHUNK_MS))
            rows.key_changes.put(change._replace(last_entry=rows.index, tree=tree, open_until=until))
            rows.touch(store.TOPIC)
    finally:
        rows.continued_change = 0


def mark_restore(rows: Rows, author: str) -> None:
    """Begin an epoch, after a restore has exchanged the tables. If the backup has no versioned
    prefixes, the cluster keeps its own, so that an older backup does not disable versions."""
    rows.new_versions.clear()
    if not rows.versioned_prefixes.count:
        for row in rows.staged[rows.versioned_prefixes.name].select("WHERE enabled ORDER BY prefix"):
            rows.versioned_prefixes.put(VersionedPrefixRow(row.prefix, row.keep, row.max_age_ms, row.max_bytes))
    if rows.versioned_prefixes.count:
        epoch = rows.version_epochs.scalar("max(epoch)") + 1
        rows.version_epochs.put(VersionEpochRow(epoch, rows.index, wall_clock.date(rows), rows.author, author))
        rows.version_epochs.delete(epoch - _MAX_MARKERS)
    rows.invalidate_prefix_caches()
