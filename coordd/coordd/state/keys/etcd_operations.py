"""Key operations with etcd's semantics (`messages/keyspace.py`).

An operation first resolves which transaction branches are taken and validates them, and only then
writes. So a refused operation has changed nothing.

Types are compared with `is`, because `isinstance` takes ten times as long for a Struct of another
type.
"""

from collections.abc import Callable, Iterable
from operator import eq, gt, lt, ne
from typing import Any, TypeAlias, final

import msgspec

from coordd import limits
from coordd.access.authorizer import Authorizer
from coordd.messages import levels
from coordd.messages.command import KvPut
from coordd.messages.key_bytes import ByteRange
from coordd.messages.keyspace import (
    MAX_OPERATIONS,
    Choice,
    Compare,
    Deleted,
    DeleteRange,
    KvChange,
    KvOutcome,
    KvRead,
    Operation,
    OperationResult,
    Put,
    PutDone,
    ReadRange,
    TxnResult,
    is_lease,
    parts,
)
from coordd.messages.refusals import Conflict, Invalid, NotFound, Refused
from coordd.state import views
from coordd.state.datacenters.read_only import require_own, require_own_range
from coordd.state.file.stored_table import SqlValue
from coordd.state.keys import chains, kv
from coordd.state.keys.mvcc import position
from coordd.state.keys.mvcc_reads import (
    PAIR_BYTES,
    ResponseBudget,
    check_revision,
    later_events,
    read_range,
    scans_earlier_events,
)
from coordd.state.keys.ranges import Keys, keys_within, sort_key, sort_range
from coordd.state.keys.schema import KvRow
from coordd.state.locks import locks
from coordd.state.locks import wait_queue as lock_waits
from coordd.state.rows import Rows
from coordd.state.topics import Topic, topic_to_watch
from coordd.types import Index

_MAX_DEPTH_BELOW_11 = 8
_MAX_PREVIOUS_BYTES = 4 << 20
_MAX_SCANNED = 100_000
"""Keys, and events of old revisions, in a transaction's ranges: up to 0.3 s of reading."""
_MAX_COMPARED_BYTES, _MAX_REPLACED_BYTES = 64 << 20, 256 << 20
"""Size of the values that one operation compares or sorts by, and of those that it replaces."""
_MAX_PASSED_BYTES = 1 << 30
"""Maximum size of the values in a transaction's ranges. Scanning past them takes SQLite up to 1
s."""
_COLUMNS: dict[str, tuple[str, int | str | None]] = {
    "version": ("version", 0),
    "create": ("create_index", 0),
    "modify": ("modify_index", 0),
    "value": ("value", None),
    "lease": ("session", ""),
}
"""Each attribute's column, and its value for a missing key. None makes the comparison false."""
_PUT_DONE = PutDone()
_READING = frozenset((ReadRange, Compare))
_OPERATORS: dict[str, Callable[[Any, Any], Any]] = {"=": eq, "!=": ne, ">": gt, "<": lt}


@final
class _Taken(msgspec.Struct, frozen=True):
    succeeded: bool
    operations: list[_Step]


_Step: TypeAlias = ReadRange | Put | DeleteRange | _Taken
_Puts: TypeAlias = dict[str, bytes]
"""Keys, each with its `sort_key`."""
_Ranges: TypeAlias = list[str | ByteRange]
"""Single keys and ranges."""


def change(rows: Rows, command: KvChange) -> KvOutcome:
    operation = command.operation
    if type(operation) is not Put:
        return _run_whole(rows, operation, rows.index)
    # A single put has no branches to resolve, and can't exceed the limits of a transaction.
    position(rows)
    old = _check_put(rows, operation)
    if operation.lease and (old is None or old.session != operation.lease):
        kv.check_held(rows, operation.lease)
    return KvOutcome(rows.index, rows.index, _put(rows, operation, old))


def read(rows: Rows, query: KvRead, authorizer: Authorizer, accessor: str) -> KvOutcome:
    if not only_reads(query.operation):
        raise Refused(Invalid.WRITE_IN_QUERY)
    return _run_whole(rows, query.operation, 0)


def _run_whole(rows: Rows, operation: Operation, index: Index) -> KvOutcome:
    before = position(rows).revision
    if type(operation) is Choice:
        _check_transaction(rows, operation, for_query=not index)
    elif _compares_values(operation):
        _check_work(rows, operation, parts(operation), for_query=not index)
    step = _resolved(rows, operation)
    leaves = _leaves(step)
    _require_possible(rows, leaves)
    result = _run(rows, step, ResponseBudget(for_query=not index))
    after = position(rows).revision
    if (
        type(step) is _Taken
        and after != before
        and type(leaves[0]) is not Put
        and rows.feature_level >= levels.EXACT_REVISIONS
    ):
        return KvOutcome(index, after, result, before)
    return KvOutcome(index, after, result)


# --- the form -----------------------------------------------------------------------------------------------------------


def topics(operation: Operation) -> tuple[Topic, ...]:
    return tuple(sorted({topic_to_watch(part.key, part.end) for part in parts(operation) if type(part) is not Put}))


def only_reads(operation: Operation) -> bool:
    return _READING.issuperset(map(type, parts(operation)))


def only_deletes(operation: Operation) -> bool:
    return Put not in map(type, parts(operation))


def checked_parts(
    choice: Choice, max_depth: int = limits.ETCD_TRANSACTION.depth
) -> list[ReadRange | Put | DeleteRange | Compare]:
    """Return `parts(choice)`. Raises: Refused if the transaction is too large or too deep."""
    _check_depth(choice, 1, max_depth)
    all_parts = parts(choice)
    if len(all_parts) > limits.ETCD_TRANSACTION.size:
        raise Refused(Invalid.TXN_TOO_LARGE, limits.ETCD_TRANSACTION.size)
    return all_parts


def _check_transaction(rows: Rows, choice: Choice, *, for_query: bool) -> None:
    """Raises: Refused if a transaction is too large or too deep, could change a key twice, or
    would take too much work."""
    max_depth = limits.ETCD_TRANSACTION.depth if rows.feature_level >= levels.ETCD_LIMITS else _MAX_DEPTH_BELOW_11
    all_parts = checked_parts(choice, max_depth)
    if len([part for part in all_parts if type(part) not in _READING]) > 1:
        _changed(rows, choice)
    _check_work(rows, choice, all_parts, for_query=for_query)


def _check_work(
    rows: Rows, operation: Operation, all_parts: Iterable[ReadRange | Put | DeleteRange | Compare], *, for_query: bool
) -> None:
    """Raises: Refused if the ranges are too large, whichever branch will be taken. A command always
    counts the events before a range's revision, because servers of all versions must agree on its result."""
    keys, size, passed = _MAX_SCANNED, _MAX_COMPARED_BYTES, _MAX_PASSED_BYTES
    for part in all_parts:
        if type(part) is Put:
            continue
        tables = ["kv"] if part.end is not None or _compares_values(part) else []
        if type(part) is ReadRange and part.revision:
            tables.append("key_events")
        if not tables:
            continue
        within = keys_within(rows, part.key, part.end, rows.kv)
        for table in tables:
            if table == "key_events" and type(part) is ReadRange:
                sizes, bounds = _event_sizes(rows, part, within, for_query=for_query)
            else:
                sizes, bounds = f"SELECT length(value) AS size FROM kv WHERE {within.where}", within.values  # noqa: S608
            sql = f"SELECT count(*), total(size) FROM ({sizes} LIMIT ?)"  # noqa: S608
            ((count, value_bytes),) = rows.look(sql, (*bounds, keys + 1 if type(operation) is Choice else -1))
            keys -= count if part.end is not None or table != "kv" else 0
            size -= (
                value_bytes
                if rows.feature_level >= levels.ETCD_WORK_LIMITS and (type(part) is Compare or _compares_values(part))
                else 0
            )
            if keys < 0 and type(operation) is Choice:
                raise Refused(Invalid.TXN_SCANS_TOO_MANY_KEYS, _MAX_SCANNED)
            if size < 0:
                raise Refused(Invalid.TXN_COMPARES_TOO_MUCH, _MAX_COMPARED_BYTES >> 20)
            passed -= value_bytes if rows.feature_level >= levels.ETCD_WORK_LIMITS else 0
            if passed < 0 and type(operation) is Choice:
                raise Refused(Invalid.TXN_SCANS_TOO_MUCH, _MAX_PASSED_BYTES >> 20)


def _event_sizes(rows: Rows, read: ReadRange, within: Keys, *, for_query: bool) -> tuple[str, tuple[SqlValue, ...]]:
    """Return a query for the `size` of each event that counts as work of a read, and its parameters."""
    if not for_query or scans_earlier_events(rows, read):
        return chains.events_after(within, read.key, read.end, 0)
    if read.end is None:
        return chains.events_after(within, read.key, None, read.revision)
    where, bounds, _ = later_events(rows, read)
    return f"SELECT length(value) AS size FROM key_events WHERE {where}", bounds  # noqa: S608


def _compares_values(part: Operation | Compare) -> bool:
    return (type(part) is Compare and part.attribute == "value") or (type(part) is ReadRange and part.by == "value")


def _check_depth(choice: Choice, depth: int, max_depth: int) -> None:
    if max(len(choice.compare), len(choice.success), len(choice.failure)) > MAX_OPERATIONS:
        raise Refused(Invalid.TXN_LIST_TOO_LONG, MAX_OPERATIONS)
    if depth > max_depth:
        raise Refused(Invalid.TXN_TOO_DEEP, max_depth)
    for nested in choice.success + choice.failure:
        if type(nested) is Choice:
            _check_depth(nested, depth + 1, max_depth)


def _changed(rows: Rows, operation: Operation) -> tuple[_Puts, _Ranges]:
    """Return the keys that may be put, and the ranges that may be deleted. Raises: Refused if a key
    could be changed twice in one run."""
    if type(operation) is Choice:
        (puts, ranges), (others, more) = (
            _changed_by_all(rows, branch) for branch in (operation.success, operation.failure)
        )
        return puts | others, ranges + more
    if type(operation) is Put:
        return {operation.key: sort_key(rows, operation.key)}, []
    if type(operation) is not DeleteRange:
        return {}, []
    return {}, [operation.key if operation.end is None else sort_range(rows, operation.key, operation.end)]


def _changed_by_all(rows: Rows, operations: Iterable[Operation]) -> tuple[_Puts, _Ranges]:
    puts, ranges = _Puts(), _Ranges()
    for operation in operations:
        new, deleted = _changed(rows, operation)
        if (puts or ranges) and (
            twice := puts.keys() & new or _within(rows, new, ranges) or _within(rows, puts, deleted)
        ):
            raise Refused(Invalid.TXN_DUPLICATE_KEY, min(twice)[:64])
        puts |= new
        ranges += deleted
    return puts, ranges


def _within(rows: Rows, puts: _Puts, ranges: _Ranges) -> set[str]:
    within = set[str]()
    for deleted in ranges if puts else ():
        rows.meter.spend(1 + len(puts) // 4)  # up to 512 puts meet 512 deletions
        if isinstance(deleted, str):
            within |= puts.keys() & {deleted}
        else:
            within |= {key for key, encoded in puts.items() if deleted.has(encoded)}
    return within


# --- before the first change --------------------------------------------------------------------------------------------


def _resolved(rows: Rows, operation: Operation) -> _Step:
    if type(operation) is not Choice:
        return operation
    for compare in operation.compare:
        if not _holds(rows, compare):
            return _Taken(False, [_resolved(rows, nested) for nested in operation.failure])
    return _Taken(True, [_resolved(rows, nested) for nested in operation.success])


def _holds(rows: Rows, compare: Compare) -> bool:
    """Return whether a comparison holds. For a range it must hold for each key."""
    column, missing = _COLUMNS[compare.attribute]
    against = compare.value if column == "value" else compare.lease if column == "session" else compare.number
    holds = _OPERATORS[compare.operator]
    if compare.end is None:
        row = rows.kv.get(compare.key)
        if row is not None:
            return bool(holds(getattr(row, column), against))
    else:
        where, bounds, _ = keys_within(rows, compare.key, compare.end, rows.kv)
        sql = f"SELECT count(*), total({column} {compare.operator} ?) FROM kv WHERE {where}"  # noqa: S608
        ((count, fitting),) = rows.look(sql, (against, *bounds))
        if count:
            return bool(count == fitting)
    return missing is not None and bool(holds(missing, against))


def _leaves(step: _Step) -> list[ReadRange | Put | DeleteRange]:
    return [leaf for nested in step.operations for leaf in _leaves(nested)] if type(step) is _Taken else [step]


def _require_possible(rows: Rows, operations: list[ReadRange | Put | DeleteRange]) -> None:
    """Raises: Refused if one of the operations is impossible, or if they change or return too much."""
    attached: dict[str, int] = {}
    deleted = shown = replaced = 0
    for operation in operations:
        if type(operation) is ReadRange:
            check_revision(position(rows), operation.revision)
            continue
        if type(operation) is Put:
            old = _check_put(rows, operation)
            size = len(old.value) if old is not None else 0
            shown += size if operation.previous else 0
            _check_replaced(rows, replaced := replaced + size)
            if operation.lease and (old is None or old.session != operation.lease):
                attached[operation.lease] = attached.get(operation.lease, 0) + 1
            continue
        require_own_range(rows, operation.key, operation.end)
        where, bounds, _ = keys_within(rows, operation.key, operation.end, rows.kv)
        deleted += rows.kv.scalar("count(*)", f"WHERE {where}", bounds)
        if operation.previous:
            key_size = "length(CAST(key AS BLOB))" if rows.feature_level >= levels.ETCD_LIMITS else "0"
            shown += rows.kv.scalar(f"sum(length(value) + {key_size} + {PAIR_BYTES})", f"WHERE {where}", bounds)
        _check_replaced(rows, replaced := replaced + rows.kv.scalar("sum(length(value))", f"WHERE {where}", bounds))
    for lease, more in attached.items():
        kv.check_held(rows, lease, more)
    limit = (
        rows.limits.keys_deleted_at_once
        if rows.feature_level >= levels.ETCD_LIMITS
        else rows.limits.rows_for_one_command
    )
    if deleted > limit:
        raise Refused(Invalid.RANGE_TOO_LARGE, limit)
    if shown > _MAX_PREVIOUS_BYTES:
        stays_readable = rows.feature_level >= levels.ETCD_LIMITS and shown <= position(rows).keep_bytes // 2
        reason = Invalid.PREVIOUS_IN_HISTORY if stays_readable else Invalid.PREVIOUS_TOO_LARGE
        raise Refused(reason, _MAX_PREVIOUS_BYTES >> 20)


def _check_replaced(rows: Rows, size: int) -> None:
    if size > _MAX_REPLACED_BYTES and rows.feature_level >= levels.ETCD_WORK_LIMITS:
        raise Refused(Invalid.REPLACES_TOO_MUCH, _MAX_REPLACED_BYTES >> 20)


def _check_put(rows: Rows, put: Put) -> KvRow | None:
    """Return the row that a put will replace, or None. Raises: Refused if the put is impossible."""
    kv.check_pair(rows, put.key, put.value or b"", kv.max_large_value(rows))
    if rows.copies.count:
        require_own(rows, put.key)
    old = rows.kv.get(put.key)
    if old is None and (put.value is None or put.lease is None):
        raise Refused(NotFound.NO_KEY_TO_KEEP, put.key[:64])
    if put.lease:
        session = rows.sessions.get(put.lease)
        if session is None or session.behavior != "delete":
            raise Refused(NotFound.UNKNOWN_LEASE, put.lease[:64])
        if _is_locked_by_other(rows, old, put) or not lock_waits.may_take_key(rows, put.key, put.lease):
            raise Refused(Conflict.KEY_LOCKED, put.key[:64])
    return old


def _is_locked_by_other(rows: Rows, row: KvRow | None, put: Put) -> bool:
    """Return whether another session than the put's has locked the key. A session with the behaviour
    `delete` and no lock delay only makes its keys ephemeral, so a put detaches them as from a lease."""
    session = rows.sessions.get(row.session) if row is not None and row.session not in ("", put.lease) else None
    if session is None:
        return False
    return session.behavior != "delete" or (
        rows.feature_level >= levels.ETCD_PUT_KEEPS_LOCKS and session.lock_delay_ms > 0 and not is_lease(session.id)
    )


# --- changes ------------------------------------------------------------------------------------------------------------


def _run(rows: Rows, step: _Step, room: ResponseBudget) -> OperationResult:
    if type(step) is _Taken:
        return TxnResult(step.succeeded, tuple([_run(rows, nested, room) for nested in step.operations]))
    if type(step) is ReadRange:
        locks.settle_before_read(rows)
        return read_range(rows, step, room)
    return _put(rows, step, rows.kv.get(step.key)) if type(step) is Put else _delete(rows, step)


def _put(rows: Rows, put: Put, old: KvRow | None) -> PutDone:
    session = put.lease or ""
    if old is not None and old.session and (put.lease is None or _is_locked_by_other(rows, old, put)):
        session = old.session
    value = old.value if put.value is None and old is not None else put.value or b""
    flags = kv.unsigned(old.flags) if old is not None else 0
    kv.write(rows, KvPut(put.key, value, flags), old, session, 0, always=True)
    return PutDone(views.pairs([old]).pairs[0]) if old is not None and put.previous else _PUT_DONE


def _delete(rows: Rows, delete: DeleteRange) -> Deleted:
    where, bounds, in_order = keys_within(rows, delete.key, delete.end, rows.kv)
    keys = rows.kv.column("key", f"WHERE {where} ORDER BY {in_order}", bounds)
    previous = list(rows.kv.need_each(keys)) if delete.previous else []
    kv.remove_all(rows, keys)
    return Deleted(len(keys), views.pairs(previous).pairs)
