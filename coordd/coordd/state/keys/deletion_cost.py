"""Estimates the disk space that applying a deletion needs.

An entry is applied in one SQLite transaction, so every page that it writes must fit in the WAL. The
watch history and key versions each copy the deleted values. In a bulk deletion, one copy reuses the
pages of the deleted rows, and a second one also enlarges the state file. Other deletions write the
copy before they free the row. A session that releases its keys rewrites their rows, and frees nothing.

Only the leader uses these estimates, before it proposes. No command's result depends on them, so
they may differ between releases. Where they are wrong, they should be too high: a refused deletion
can be repeated in smaller parts, but an entry that does not fit blocks the cluster.
"""

from collections.abc import Iterable
from typing import NamedTuple

from coordd.messages import levels
from coordd.messages.command import Command, DestroySession, KvDelete, KvDeleteTree, Step, Transaction
from coordd.messages.key_versions import EnableVersions
from coordd.messages.keyspace import LEASE, Choice, DeleteRange, KvChange, Operation, SetHistory
from coordd.state.datacenters.read_only import has_mirrors
from coordd.state.file import layout
from coordd.state.file.stored_table import SqlValue
from coordd.state.keys import held_keys, mvcc
from coordd.state.keys.ranges import Keys, keys_within
from coordd.state.rows import Rows, to_json
from coordd.state.topics import prefix_range

_PAGE_BYTES = 4096
_KEY = "length(CAST(key AS BLOB))"
_OVERFLOW = f"({_KEY} > 300) * {_PAGE_BYTES}"
"""A long key takes an overflow page in an index."""
_PAGE = f"kv.rowid / max(1, {_PAGE_BYTES} / (64 + {_KEY} + length(value)))"
"""SQL that guesses a row's page. Rows are stored in the order of their writes, so the keys of one
prefix may share their pages, or each be on another one."""
_INDEX_BYTES = f"160 + 6 * {_KEY} + {_OVERFLOW}"
"""SQL for the index entries that a key's deletion changes, including its tombstone."""
_COPY_BYTES = f"128 + 4 * {_KEY} + length(value) * 1.01 + min(length(value) / 2, 1024) + {_OVERFLOW}"
"""SQL for one copy of a key, with its index entries and partly used pages."""
_EXPIRY_BYTES = f"EXISTS (SELECT 1 FROM key_expiries e WHERE e.key = kv.key) * (25 + 1.25 * {_KEY})"  # noqa: S608
"""SQL for a key's entry in one index of `key_expiries`, or 0 if the key has no TTL."""
_FILE_PAGES = "(SELECT page_count FROM pragma_page_count)"
_IN_BULK, _SINGLY, _RELEASED = "0", "1", "2"
"""SQL for how a key is removed."""
_BY_SESSION = (
    f"CASE WHEN (SELECT behavior FROM sessions s WHERE s.id = kv.session) <> 'delete' THEN {_RELEASED}"  # noqa: S608
    f" WHEN session GLOB '{LEASE}*' THEN {_IN_BULK} ELSE {_SINGLY} END"
)
_MAX_STEP_KEYS = 64
_OF_SESSIONS = Keys("session <> ''", (), "session")


class Cost(NamedTuple):
    """The bytes that a command needs."""

    total: int = 0
    growth: int = 0
    """The part of `total` that the state keeps, because both the history and versions copy a value."""


def is_bulk(operation: Operation) -> bool:
    """Return whether an etcd operation may delete more than one key. This reads no state."""
    return _deleted_keys(operation) > 1


def _deleted_keys(operation: Operation) -> int:
    """Return how many keys an operation may delete. A range counts as two."""
    if type(operation) is DeleteRange:
        return 1 if operation.end is None else 2
    count = 0
    if type(operation) is Choice:
        for nested in operation.success + operation.failure:
            if type(nested) is DeleteRange or type(nested) is Choice:
                count += _deleted_keys(nested)
    return count


def may_need_space(rows: Rows, command: Command) -> bool:
    """Return whether `estimate` can exceed 0. This scans nothing."""
    if rows.feature_level < levels.CHUNKED_WORK:
        return False
    match command:
        case KvChange():
            return _deleted_keys(command.operation) > 0
        case Transaction():
            return any(step.change is not None and may_need_space(rows, step.change) for step in command.steps)
        case DestroySession():
            return held_keys.count(rows, command.id) > 0
        case SetHistory():
            # An agent waits for its `first_use` to succeed, and reports the error to no client.
            return command.enabled and not command.first_use and not mvcc.current_revision(rows)
        case EnableVersions():
            return command.prefix not in _enabled_prefixes(rows)
        case KvDeleteTree():
            return not has_mirrors(rows, command.prefix)  # the state refuses such a deletion
    return type(command) is KvDelete


def estimate(rows: Rows, command: Command) -> Cost:
    """Return the cost of a command, given that `may_need_space` is true. For a command that
    enables the history or versions, return what the expiry of the largest session would then need,
    or 0 if the command does not raise that need.

    A scan reads no values, and takes about 1.5 ms for 1,000 keys, a small part of the time that their
    deletion takes. It ends after `Limits.keys_deleted_at_once` keys, the most that one command may delete.
    """
    scan = _Scan(rows, bool(mvcc.current_revision(rows)), _enabled_prefixes(rows))
    match command:
        case SetHistory():
            return Cost(_Scan(rows, True, scan.prefixes).of_largest_session())
        case EnableVersions():
            after = _Scan(rows, scan.has_history, [*scan.prefixes, command.prefix]).of_largest_session()
            return Cost(after if after > scan.of_largest_session() else 0)
        case KvDeleteTree(in_parts=False):  # the leader proposes it in chunks
            return scan.measure(_tree(command), group=f"(row_number() OVER () - 1) / {rows.chunk}")
    return scan.of_command(command)


def smaller_step(rows: Rows, deletion: KvDeleteTree, max_bytes: int) -> Transaction | None:
    """Return a transaction that deletes the first keys of a tree, unless they change meanwhile. It
    needs at most `max_bytes`, or has only one key. Return None if there are no keys."""
    where, values, order = _tree(deletion)
    sql = f"SELECT key, modify_index FROM kv WHERE {where} ORDER BY {order} LIMIT {_MAX_STEP_KEYS}"  # noqa: S608
    steps = tuple(Step(change=KvDelete(key, cas=index)) for key, index in rows.look(sql, values))
    while len(steps) > 1 and estimate(rows, Transaction(steps)).total > max_bytes:
        steps = steps[: len(steps) // 2]
    return Transaction(steps) if steps else None


def _enabled_prefixes(rows: Rows) -> list[str]:
    return [prefix for prefix in rows.versioned if rows.versioned_prefixes.need(prefix).enabled]


def _tree(deletion: KvDeleteTree) -> Keys:
    where, bounds = prefix_range("key", deletion.prefix)
    if deletion.until:
        return Keys(f"{where} AND modify_index <= ?", (*bounds, deletion.until), "key")
    return Keys(where, tuple(bounds), "key")


def _sum(costs: list[Cost]) -> Cost:
    return Cost(sum(cost.total for cost in costs), sum(cost.growth for cost in costs))


class _Scan:
    """Measures the keys of one command, which share a limit on the scanned rows."""

    def __init__(self, rows: Rows, has_history: bool, prefixes: list[str]) -> None:
        self._rows = rows
        self.has_history = has_history
        self.prefixes = prefixes
        self._keys_left = rows.limits.keys_deleted_at_once
        self._page = "key" if layout.is_outdated(rows.connection) else _PAGE  # the old layout has no rowids

    def of_largest_session(self) -> int:
        return self.measure(_OF_SESSIONS, removal=_BY_SESSION, group="session", is_one_group=True).total

    def of_command(self, command: Command | None) -> Cost:
        match command:
            case KvChange():
                return self._of_operations([command.operation])
            case Transaction():
                changes = [step.change for step in command.steps]
                keys = [change.key for change in changes if type(change) is KvDelete]
                costs = [self.of_command(change) for change in changes if type(change) is not KvDelete]
                return _sum([self._of_keys(keys), *costs])
            case KvDelete():
                return self._of_keys([command.key])
            case KvDeleteTree():
                limit = self._rows.chunk if command.in_parts else self._rows.limits.rows_for_one_command
                return self.measure(_tree(command), limit)
            case DestroySession():
                return self.measure(
                    Keys("session <> '' AND session = ?", (command.id,), "session"), removal=_BY_SESSION
                )
        return Cost()

    def _of_keys(self, keys: list[str]) -> Cost:
        """Return the sum of each key's own cost. A statement for each key would take several times as long as
        the deletions, and the leader admits thousands of expired keys in one iteration of its loop."""
        if not keys:
            return Cost()
        listed = Keys("key IN (SELECT value FROM json_each(?))", (to_json(keys),), "key")
        return self.measure(listed, removal=_SINGLY, group="key", is_one_entry=True)

    def _of_operations(self, operations: Iterable[Operation]) -> Cost:
        costs = []
        for operation in operations:
            if type(operation) is Choice:
                costs.append(max(self._of_operations(operation.success), self._of_operations(operation.failure)))
            elif type(operation) is DeleteRange:
                costs.append(self.measure(keys_within(self._rows, operation.key, operation.end, self._rows.kv)))
        return _sum(costs)

    def measure(
        self,
        keys: Keys,
        limit: int = 0,
        *,
        removal: str = _IN_BULK,
        group: str = "",
        is_one_group: bool = False,
        is_one_entry: bool = False,
    ) -> Cost:
        """Measure the first `limit` keys. Keys with the same SQL value of `group` are deleted by one
        entry, and the next entry reuses its WAL. With `is_one_group`, only the largest group counts.
        With `is_one_entry`, one entry deletes all groups."""
        is_versioned, bounds = self._is_versioned()
        has_version = "EXISTS (SELECT 1 FROM key_versions v WHERE v.key = kv.key)" if self._rows.versioned else "0"
        expiring = self._rows.key_expiries.count
        sizes = (
            f"SELECT key, session, {self._page} AS page, {_INDEX_BYTES} AS indexes, {_COPY_BYTES} AS copy,"  # noqa: S608  no input
            f" {removal} AS removal, {_EXPIRY_BYTES if expiring else 0} AS expiry,"
            # 1: the value is copied; 2: its copy is rewritten. A release changes no value.
            f" ({removal} <> {_RELEASED}) * max(2 * {has_version}, {is_versioned}) AS versions"
            f" FROM kv WHERE {keys.where} ORDER BY {keys.order} LIMIT ?"
        )
        history = int(self.has_history)
        pages = f"{_PAGE_BYTES} * min(count(DISTINCT page), {_FILE_PAGES})"  # deletions leave gaps in the rowids
        copies = f"total(copy * ({history} + (versions > 0)))"
        early_copies = f"total(copy * (removal <> {_IN_BULK} AND ({history} OR versions > 0)))"
        rewrites = f"total(copy * (removal = {_RELEASED}))"
        # A copy can't reuse the page of a deleted row while other keys remain on it.
        new_pages = f"max({early_copies}, min({copies}, {pages} - total(copy)))"
        # Each key with a TTL may be on another page of the two indexes by time. Keys that expire together are
        # measured singly, and are scattered in the indexes by name instead, of which there are more.
        scattered = 4 if removal == _SINGLY else 2
        expiries = f"{scattered} * min({_PAGE_BYTES} * total(expiry > 0), {_PAGE_BYTES} + {expiring} * max(expiry))"
        wal = f"{pages} + {copies} + {new_pages} + {rewrites} + {expiries} + total(indexes + 256 * (versions > 0))"
        growth = f"total(copy * ({history} AND versions = 1))"
        source = f"(SELECT *, {group} AS part FROM ({sizes})) GROUP BY part" if group else f"({sizes})"  # noqa: S608
        groups = f"SELECT count(*) AS count, {wal} AS wal, {growth} AS growth FROM {source}"  # noqa: S608
        of_wal, of_growth = "total" if is_one_entry else "max", "max" if is_one_group else "total"
        sql = f"SELECT total(count), {of_wal}(wal), {of_growth}(growth) FROM ({groups})"  # noqa: S608
        values = (*bounds, *keys.values, min(limit or self._keys_left, self._keys_left))
        ((count, wal_bytes, growth_bytes),) = self._rows.look(sql, values)
        self._keys_left -= int(count)
        return Cost(int((wal_bytes or 0) + (growth_bytes or 0)), int(growth_bytes or 0))

    def _is_versioned(self) -> tuple[str, list[SqlValue]]:
        ranges = [prefix_range("key", prefix) for prefix in self.prefixes]
        return " OR ".join([*(f"({where})" for where, _ in ranges), "0"]), [v for _, bounds in ranges for v in bounds]
