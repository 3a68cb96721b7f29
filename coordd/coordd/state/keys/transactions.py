"""Transactions: writes, conditions and reads that take effect atomically.

Each write is applied like a standalone command. If a step fails, the remaining steps still run so
that the response lists every error, and then everything is rolled back. A step that exceeds the
read budget is the last to run. A read-only transaction is a query and bypasses the log. Both kinds
are first restricted to what the token may read (`scopes.narrowed`).
"""

from collections.abc import Callable, Iterable, Iterator

import msgspec

from coordd import limits
from coordd.access.authorizer import ALLOW_ALL, EVERYTHING, Authorizer, Span
from coordd.errors import InvalidError
from coordd.messages import command as c
from coordd.messages import levels
from coordd.messages.keyspace import prefix_end
from coordd.messages.query import CheckInfo, KvPair, NodeInfo, ServiceInfo, StepError, Transacted
from coordd.messages.refusals import Conflict, Invalid, NotFound, Refused
from coordd.state import views
from coordd.state.keys.schema import KvRow
from coordd.state.locks import locks
from coordd.state.rows import Rows
from coordd.state.schema import CheckRow, NodeRow, ServiceRow
from coordd.state.services.catalog import spelled
from coordd.state.topics import KV, KV_PREFIX, Topic, fold, key_range
from coordd.types import Index

MAX_STEPS = limits.TRANSACTION_STEPS.size
_MAX_BYTES = limits.TRANSACTION_RESULT.size
_ROW_BYTES = 64


class UnfinishedStepError(Exception):
    """A step needs more than one entry. All feature levels roll back and store this as
    `Internal.BUG`, so only the reply has this error's text."""


class _Reads:
    """Collects the rows that a transaction's steps read."""

    def __init__(self, readable: tuple[Span, ...] | None) -> None:
        self.readable = (EVERYTHING,) if readable is None else readable
        self.over_budget = False
        self.keys: list[tuple[int, KvPair]] = []
        self.nodes: list[tuple[int, NodeInfo]] = []
        self.services: list[tuple[int, ServiceInfo]] = []
        self.checks: list[tuple[int, CheckInfo]] = []
        self.size = 0

    def result(self, index: Index) -> Transacted:
        return Transacted(index, (), tuple(self.keys), tuple(self.nodes), tuple(self.services), tuple(self.checks))


def apply(
    rows: Rows,
    transaction: c.Transaction,
    run: Callable[[c.Command], c.CommandResult],
    *,
    dry_run: bool = False,
    raising: bool = False,
) -> Transacted:
    """Apply a transaction. `run` applies one command. With `dry_run`, return the same result but
    roll everything back. Raises: Refused if there are too many steps, or with `raising` if a step fails."""
    if len(transaction.steps) > MAX_STEPS:
        raise Refused(Invalid.TXN_TOO_MANY_STEPS, MAX_STEPS)
    shown = _Reads(transaction.readable)
    errors: dict[int, Refused] = {}
    whole = rows.limits
    large = sum(isinstance(step.change, c.KvDeleteTree | c.Deregister | c.DestroySession) for step in transaction.steps)
    rows.limits = msgspec.structs.replace(whole, rows_for_one_command=whole.rows_for_one_command // max(1, large))
    try:
        with rows.all_or_nothing():
            for number, step in enumerate(transaction.steps):
                _run_step(rows, number, step, run, shown, errors, ALLOW_ALL)
                if shown.over_budget and rows.feature_level >= levels.ETCD_LIMITS:
                    break
            if errors or dry_run:
                raise Refused(Conflict.ROLLED_BACK)
    except Refused:
        if errors and raising:
            raise errors[min(errors)] from None
        if errors:
            return _failed(rows.index, errors)
    finally:
        rows.limits = whole
    return shown.result(rows.index)


def read(rows: Rows, transaction: c.Transaction, authorizer: Authorizer) -> Transacted:
    """Run a transaction that has passed `check_read_only`."""
    shown = _Reads(transaction.readable)
    errors: dict[int, Refused] = {}
    for number, step in enumerate(transaction.steps):
        _run_step(rows, number, step, None, shown, errors, authorizer)
        if shown.over_budget:
            break
    return _failed(0, errors) if errors else visible(shown.result(0), authorizer)


def _failed(index: int, errors: dict[int, Refused]) -> Transacted:
    return Transacted(
        index, tuple(StepError(step, error.code, str(error), error.name) for step, error in errors.items())
    )


def visible(result: Transacted, authorizer: Authorizer) -> Transacted:
    """Return the result without the rows that the token may not see."""
    return msgspec.structs.replace(
        result,
        keys=tuple(item for item in result.keys if authorizer.allows("key", item[1].key, "read")),
        nodes=tuple(item for item in result.nodes if authorizer.sees(item[1].node)),
        services=tuple(item for item in result.services if authorizer.sees(item[1].node, item[1].service.name)),
        checks=tuple(item for item in result.checks if authorizer.sees(item[1].node, item[1].service_name)),
    )


def first_errors(errors: Iterable[StepError]) -> tuple[StepError, ...]:
    """Return the first error of each step, in the order of the steps."""
    by_step: dict[int, StepError] = {}
    for error in errors:
        by_step.setdefault(error.step, error)
    return tuple(by_step[step] for step in sorted(by_step))


def topics(steps: tuple[c.Step, ...]) -> tuple[Topic, ...]:
    watched: dict[Topic, None] = {}
    for step in steps:
        for part in (step.expect, step.look):
            if part is None:
                continue
            if part.thing == "key":
                watched[(KV_PREFIX if isinstance(part, c.Look) and part.prefix else KV, part.name)] = None
            elif part.thing == "node" and part.id:
                watched[("nodes",)] = None
            else:
                watched[("node", fold(part.name))] = None
    return tuple(watched)


def check_length(steps: tuple[c.Step, ...]) -> None:
    if len(steps) > MAX_STEPS:
        raise Refused(Invalid.TXN_TOO_MANY_STEPS, MAX_STEPS).as_error()


def check_read_only(steps: tuple[c.Step, ...]) -> None:
    check_length(steps)
    if any(step.change is not None for step in steps):
        raise InvalidError("a transaction that writes must be sent as a command")


def _run_step(
    rows: Rows,
    number: int,
    step: c.Step,
    run: Callable[[c.Command], c.CommandResult] | None,
    shown: _Reads,
    errors: dict[int, Refused],
    authorizer: Authorizer,
) -> None:
    """Run one step. Its condition treats objects hidden by the authorizer as missing."""
    try:
        if step.expect is not None:
            _require(rows, step.expect, authorizer)
        if step.change is not None and run is not None:
            result = run(step.change)
            if isinstance(result, c.Done) and not result.ok:
                raise _why_not(rows, step.change)
        if step.look is not None:
            if not _returns_own_put(step.change, step.look):
                locks.settle_before_read(rows)
            _look(rows, number, step.look, shown)
    except Refused as refusal:
        errors[number] = refusal.with_traceback(None)


def _returns_own_put(change: c.Command | None, look: c.Look) -> bool:
    """Return whether a step only returns the key that it puts, as Consul's write verbs do."""
    return type(change) is c.KvPut and (look.thing, look.name, look.prefix) == ("key", change.key, False)


# --- conditions ---------------------------------------------------------------------------------------------------------


def _require(rows: Rows, expect: c.Expect, authorizer: Authorizer) -> None:
    what = _called(expect)
    if expect.thing == "key":
        pair = rows.kv.get(expect.name)
        if expect.session is not None:
            if pair is None:
                raise Refused(Conflict.SESSION_CHECK_WITHOUT_KEY, what)
            if pair.session != expect.session:
                raise Refused(Conflict.SESSION_CHECK_FAILED, what, pair.session, expect.session)
        modified = None if pair is None else pair.modify_index
    else:
        row = _row(rows, expect)
        hidden = row is None or not authorizer.sees(row.node, _service_of(rows, row))
        modified = None if row is None or hidden else row.modify_index
    if expect.exists is not None and expect.exists is not (modified is not None):
        raise Refused(Conflict.OBJECT_MISSING if modified is None else Conflict.OBJECT_EXISTS, what)
    if expect.index is None:
        return
    if modified is None:
        raise Refused(Conflict.INDEX_CHECK_WITHOUT_OBJECT, what)
    if modified != expect.index:
        raise Refused(Conflict.INDEX_CHECK_FAILED, what, modified, expect.index)


def _why_not(rows: Rows, change: c.Command) -> Refused:
    if isinstance(change, c.KvDeleteTree):
        raise UnfinishedStepError(
            f"nothing was changed: a transaction can't delete more than {rows.chunk} keys in parts;"
            " omit in_parts, or send the deletion on its own"
        )
    key = _quoted(change.key)  # type: ignore[union-attr]  # of a transaction's changes, only those of one key have conditions
    if not isinstance(change, c.KvPut):
        return Refused(Conflict.DELETE_INDEX_STALE, key)
    if change.cas is not None:
        return Refused(Conflict.SET_INDEX_STALE, key)
    if change.release is not None:
        return Refused(Conflict.UNLOCK_FAILED, key)
    pair = rows.kv.get(change.key)
    return Refused(Conflict.LOCK_HELD if pair is not None and pair.session else Conflict.LOCK_DELAYED, key)


# --- what is shown ------------------------------------------------------------------------------------------------------


def _look(rows: Rows, number: int, look: c.Look, shown: _Reads) -> None:
    if look.thing == "key":
        _look_at_keys(rows, number, look, shown)
        return
    row = _row(rows, look)
    if row is None:
        if not look.optional:
            raise Refused(NotFound.NO_SUCH_OBJECT, _called(look))
    elif look.thing == "node":
        shown.nodes.append((number, views.node(rows, rows.nodes.need(row.node))))
    elif look.thing == "service":
        shown.services.append((number, views.service(rows, rows.services.need(row.node, look.id))))
    else:
        check = rows.checks.need(row.node, look.id)
        shown.checks.append((number, views.check(rows, check, views.service_of(rows, check))))


def _look_at_keys(rows: Rows, number: int, look: c.Look, shown: _Reads) -> None:
    if look.prefix:
        rows.meter.spend(2 * len(shown.readable))
        ranges = list(_within(look.name, shown.readable))
        shown.size += _ROW_BYTES * len(ranges[1:])  # each takes a statement, even if it is empty
        try:
            matches = views.rows_in(rows, (key_range("key", *span) for span in ranges), values=look.value)
        except Refused:
            shown.over_budget = True
            raise
    else:
        row = rows.kv.get(look.name)
        if row is None and not look.optional:
            raise Refused(NotFound.NO_SUCH_OBJECT, _called(look))
        matches = [] if row is None else [row]
    if not look.value:
        matches = [row._replace(value=b"") for row in matches]
    shown.size += sum(map(size_of, matches))
    if shown.size > _MAX_BYTES:
        shown.over_budget = True
        raise Refused(Invalid.TXN_RESULT_TOO_LARGE, _MAX_BYTES >> 20)
    shown.keys += [(number, pair) for pair in views.pairs(matches).pairs]


def size_of(pair: KvRow | KvPair) -> int:
    """Return how many bytes a key takes in a result at most."""
    return len(pair.key) * 4 + len(pair.value) + _ROW_BYTES


def _within(prefix: str, ranges: tuple[Span, ...]) -> Iterator[Span]:
    """Yield the parts of the ranges whose keys have this prefix."""
    end = prefix_end(prefix)
    for low, high in ranges:
        first, before = max(low, prefix), min(filter(None, (high, end)), default="")
        if not before or first < before:
            yield first, before


def _row(rows: Rows, part: c.Expect | c.Look) -> NodeRow | ServiceRow | CheckRow | None:
    """Return the row that a step names. From level 3 on, a node also matches by id or
    case-insensitively."""
    node = spelled(rows, part.name) if rows.feature_level >= levels.NODE_LOOKUP_BY_ID else part.name
    if part.thing == "node" and part.id and rows.feature_level >= levels.NODE_LOOKUP_BY_ID:
        return next(iter(rows.nodes.select("WHERE node_id = ? ORDER BY node LIMIT 1", (part.id,))), None)
    if part.thing == "node":
        return rows.nodes.get(node)
    return rows.services.get(node, part.id) if part.thing == "service" else rows.checks.get(node, part.id)


def _service_of(rows: Rows, row: NodeRow | ServiceRow | CheckRow) -> str:
    service = views.service_of(rows, row) if isinstance(row, CheckRow) else row
    return service.name if isinstance(service, ServiceRow) else ""


def _called(part: c.Expect | c.Look) -> str:
    if part.thing in ("key", "node"):
        return f"{part.thing} {_quoted(part.name)}"
    return f"{part.thing} {_quoted(part.id)} on node {_quoted(part.name)}"


def _quoted(text: str) -> str:
    """Quote a string as JSON, as Consul does."""
    return msgspec.json.encode(text).decode()
