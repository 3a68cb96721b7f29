"""etcd's KV service: ranges, puts, deletions, transactions and compaction.

The cluster executes each request as one operation (`coordd/messages/keyspace.py`). A large range is
read in pages (`ranges.py`), and sent in chunks (`chunks.py`) unless it must be sorted or is part of
a transaction. Ranges that are read often are answered from a replica (`replica_reads.py`).

The `_start_*` functions are the fast path (`method.py`) of the handlers with the same names.
"""

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import aclosing
from functools import partial
from typing import Literal, TypeAlias

from msgspec.structs import replace

from coordd import limits
from coordd.client.request_types import expect
from coordd.errors import CompactedError, CoorddError, InvalidError
from coordd.messages.client import Consistency, ReplyBody, Written
from coordd.messages.key_bytes import ByteRange, byte_range
from coordd.messages.keyspace import (
    MAX_OPERATIONS,
    Attribute,
    Choice,
    CompactHistory,
    Compare,
    Deleted,
    DeleteRange,
    GetHistory,
    HistoryInfo,
    KvOutcome,
    Operation,
    OperationResult,
    Put,
    PutDone,
    Range,
    ReadRange,
    TxnResult,
)
from coordd.messages.refusals import Invalid
from coordd_agent.access.budget import SLICE_BYTES
from coordd_agent.etcd.caller import Caller
from coordd_agent.etcd.chunks import Chunk, messages
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.wire import Message
from coordd_agent.etcd.errors import (
    INTERNAL,
    INVALID,
    KEY_NOT_FOUND,
    TOO_MANY_OPERATIONS,
    TXN_RESPONSE_TOO_LARGE,
    UNIMPLEMENTED,
    EtcdError,
)
from coordd_agent.etcd.keys import key_of, key_value, range_of, session_of
from coordd_agent.etcd.method import FastCall, Method
from coordd_agent.etcd.protocol import value_of
from coordd_agent.etcd.ranges import Cursor, Order, collect, open_range
from coordd_agent.etcd.replica_reads import encode_range, find_replica, range_size
from coordd_agent.etcd.responses import PLAIN_RESULTS, encode_body, encode_body_in_slices
from coordd_agent.views.replicas import Replica
from coordd_agent.views.result_size import operation_size

Operator: TypeAlias = Literal["=", "!=", ">", "<"]

MAX_PARTS = limits.ETCD_TRANSACTION_PARTS.size
"""Maximum total of operations, comparisons and nested transactions in a transaction. The cluster
allows 1,024 operations and comparisons, and does not count nested transactions."""
DELETE_S = 30.0
"""Timeout of a deletion. Thousands of keys are deleted atomically, which is slow on a busy machine.
`etcdctl check perf` uses the same timeout."""
_MAX_INT64 = (1 << 63) - 1
_MIRRORED_OPERATORS: dict[Operator, Operator] = {">": "<", "!=": "!=", "=": "=", "<": ">"}
"""The cluster can't compare with negative numbers. Such a comparison uses the largest number
instead, with the opposite operator."""
_RESULTS_OF_WRITES = frozenset((PutDone, Deleted))
_DESCEND = value_of("SortOrder", "DESCEND")
_TARGETS: tuple[Attribute, ...] = ("key", "version", "create", "modify", "value")
_COMPARE_FIELDS = ("version", "create_revision", "mod_revision", "value", "lease")
_ATTRIBUTES: tuple[Literal["version", "create", "modify", "value", "lease"], ...] = (
    "version",
    "create",
    "modify",
    "value",
    "lease",
)
_OPERATORS: tuple[Operator, ...] = ("=", ">", "<", "!=")


async def _range(caller: Caller, request: Message) -> Message | bytes | Chunk:
    if (replica := find_replica(caller, request)) is not None:
        if not caller.cluster.is_fresh:
            await caller.cluster.refresh()
        # The budget comes first, because a replica is valid only right after a sync.
        await caller.cluster.budget.acquire(range_size(replica, request), caller.token)
        if await replica.sync() and (response := encode_range(caller, replica, request)) is not None:
            return response
    return await _range_from_servers(caller, request)


async def _range_from_servers(caller: Caller, request: Message) -> Message | Chunk:
    chunk = await _first_chunk(caller, request)
    return chunk.message if chunk.read_next is None else chunk


async def _range_stream(caller: Caller, requests: AsyncIterator[Message]) -> AsyncIterator[Message]:
    request = caller.stream_request = await anext(requests, None)
    if request is None:
        raise EtcdError(INTERNAL, "the request has no message")
    read = _to_read_range(request)
    if request.sort_order and (read.descending or request.sort_target):
        raise EtcdError(UNIMPLEMENTED, "RangeStream does not support custom sort orders")
    if _has_revision_filter(request):
        raise EtcdError(UNIMPLEMENTED, "RangeStream does not support revision filters")
    try:
        first = await _first_chunk(caller, request)
        await caller.audit(request)  # the client may leave after any chunk
        async with aclosing(messages(first)) as responses:
            del first  # only one chunk at a time counts against the memory quota
            async for response in responses:
                yield wire.RangeStreamResponse(range_response=response)
    finally:
        caller.release_memory()


async def _first_chunk(caller: Caller, request: Message) -> Chunk:
    """Start to read a range. The last chunk has the header, `more` and `count`."""
    read, order = _to_read_range(request), _order(request)
    cursor, first, revision = await open_range(caller, read, "stale" if request.serializable else "default")
    if order is not None or read.by != "key":
        first = await collect(cursor, first, order)
    header, count = await caller.header(revision), first.count

    def convert(page: Range) -> Message:
        kvs = map(key_value, page.pairs)
        if page.cut:
            return wire.RangeResponse(kvs=kvs)
        return wire.RangeResponse(header=header, kvs=kvs, more=page.more, count=count)

    return await cursor.chunk(first, convert, "kvs")


async def _put(caller: Caller, request: Message) -> bytes:
    return await _change(_to_put(request), None, caller, request)


async def _delete(caller: Caller, request: Message) -> bytes | Chunk:
    deletion = _to_delete_range(request)
    try:
        outcome = await caller.change(deletion)
        return await _response(caller, outcome, outcome.result)
    except InvalidError as error:
        if error.reason != Invalid.PREVIOUS_IN_HISTORY.name:
            raise
    outcome = await caller.change(replace(deletion, previous=False))
    count = expect(outcome.result, Deleted).count
    if not count:  # another client has deleted the keys meanwhile
        return await _response(caller, outcome, outcome.result)
    cursor, first, _ = await open_range(caller, ReadRange(deletion.key, deletion.end, revision=outcome.index - 1))
    header = await caller.header(outcome.revision)

    def convert(page: Range) -> Message:
        previous = map(key_value, page.pairs)
        if page.cut:
            return wire.DeleteRangeResponse(prev_kvs=previous)
        return wire.DeleteRangeResponse(header=header, deleted=count, prev_kvs=previous)

    return await cursor.chunk(first, convert, "prev_kvs")


async def _txn(caller: Caller, request: Message) -> bytes:
    _validate_txn_size(request)
    choice = _to_txn(request)
    return await (_read_txn(choice, caller, request) if _only_reads(choice) else _change(choice, None, caller, request))


async def _read_txn(choice: Choice, caller: Caller, request: Message) -> bytes:
    outcome = await caller.read_kv(choice, _consistency(request))
    return await _response(caller, outcome, await _complete_results(caller, request, choice, outcome), is_read=True)


async def _change(
    operation: Put | Choice, reply: ReplyBody | CoorddError | None, caller: Caller, request: Message
) -> bytes:
    """Apply a put or a transaction. `reply` is the cluster's reply if the fast path has sent it."""
    outcome = await caller.change(operation, reply)
    result = outcome.result
    if isinstance(operation, Choice) and not _is_complete(expect(result, TxnResult)):
        result = await _complete_results(caller, request, operation, outcome)
    return await _response(caller, outcome, result)


def _is_complete(result: OperationResult) -> bool:
    """Return whether a result certainly has no range that must be read further or sorted."""
    return type(result) is not TxnResult or _RESULTS_OF_WRITES.issuperset(map(type, result.results))


async def _response(caller: Caller, outcome: KvOutcome, result: OperationResult, *, is_read: bool = False) -> bytes:
    header, size = await caller.encoded_header(outcome.revision), operation_size(result)
    if size > SLICE_BYTES:
        async with caller.cluster.budget.rendering(result if is_read else None, size, caller.token):
            return header + await encode_body_in_slices(caller, outcome, result)
    await caller.cluster.budget.acquire(size, caller.token)
    return header + encode_body(outcome, result)


async def _compact(caller: Caller, request: Message) -> Message:
    try:
        await caller.write(CompactHistory(max(0, request.revision)))
    except CompactedError:
        # By default etcd has no retention, so clients expect this error only after a client's compaction.
        if request.revision <= 0 or _is_compacted_by_client(history := await caller.read(GetHistory(), HistoryInfo)):
            raise
        caller.cluster.observe_revision(history.revision)
    else:
        caller.cluster.observe_revision(request.revision)
    return wire.CompactionResponse(header=await caller.header())


def _is_compacted_by_client(history: HistoryInfo) -> bool:
    """Return whether a client, not the age or size limit, set the oldest readable revision.

    A client's compaction keeps the events of that revision, whereas the limits drop them.
    """
    return history.compacted >= history.begins


# --- the fast path -----------------------------------------------------------------------------------------------------


def _start_range(call: FastCall, caller: Caller, request: Message) -> None:
    if (replica := find_replica(caller, request)) is None:
        call.continue_in_task(_range_from_servers)
    elif caller.cluster.budget.try_acquire(range_size(replica, request)):
        replica.sync().then(call.callback(partial(_on_synced, replica)))
    else:
        call.continue_in_task(_range)


def _on_synced(replica: Replica, call: FastCall, caller: Caller, request: Message, succeeded: bool) -> None:
    if succeeded and (response := encode_range(caller, replica, request)) is not None:
        call.respond(response)
    else:
        call.continue_in_task(_range_from_servers)


def _start_put(call: FastCall, caller: Caller, request: Message) -> None:
    _start_change(call, caller, _to_put(request))


def _start_txn(call: FastCall, caller: Caller, request: Message) -> None:
    _validate_txn_size(request)
    choice = _to_txn(request)
    if _only_reads(choice):
        call.continue_in_task(partial(_read_txn, choice))
    else:
        _start_change(call, caller, choice)


def _start_change(call: FastCall, caller: Caller, operation: Put | Choice) -> None:
    if not caller.try_post(operation, call.callback(partial(_on_written, operation))):
        call.continue_in_task(partial(_change, operation, None))


def _on_written(
    operation: Put | Choice, call: FastCall, caller: Caller, request: Message, reply: ReplyBody | CoorddError
) -> None:
    """Respond to a change after its events have reached the watches, as `Caller.change` does."""
    if type(reply) is not Written or type(outcome := reply.result) is not KvOutcome or not _is_complete(outcome.result):
        call.continue_in_task(partial(_change, operation, reply))
        return
    caller.check_written(reply)
    if (delivered := caller.cluster.events.delivered) is None:
        _on_delivered(outcome, call, caller, request, None)
    else:
        delivered.then(call.callback(partial(_on_delivered, outcome)))


def _on_delivered(outcome: KvOutcome, call: FastCall, caller: Caller, request: Message, _: None) -> None:
    cluster = caller.cluster
    if cluster.pages.awaited or not (outcome.result in PLAIN_RESULTS or _may_encode_now(caller, outcome.result)):
        call.continue_in_task(partial(_respond_after_pages, outcome))
    else:
        cluster.observe_revision(outcome.revision)
        call.respond(cluster.encoded_header(outcome.revision) + encode_body(outcome, outcome.result))


def _may_encode_now(caller: Caller, result: OperationResult) -> bool:
    size = operation_size(result)
    return size <= SLICE_BYTES and caller.cluster.budget.try_acquire(size)


async def _respond_after_pages(outcome: KvOutcome, caller: Caller, request: Message) -> bytes:
    await caller.yield_to_history_watches()
    caller.cluster.observe_revision(outcome.revision)
    return await _response(caller, outcome, outcome.result)


# --- large responses ---------------------------------------------------------------------------------------------------


async def _complete_results(caller: Caller, request: Message, choice: Choice, outcome: KvOutcome) -> TxnResult:
    """Return a transaction's results with every range read to its end. Raises: EtcdError if the
    transaction modified the unread part of a range."""
    chosen = expect(outcome.result, TxnResult)
    steps = list(_executed_operations(request, choice, chosen))
    results = [result for _, _, result in steps]
    consistency = _consistency(request)
    for position, (op_request, operation, result) in enumerate(steps):
        if not isinstance(operation, ReadRange) or not isinstance(result, Range):
            continue
        revision = outcome.revision
        if result.cut:
            before, after = ([step for _, step, _ in part] for part in (steps[:position], steps[position + 1 :]))
            if _may_modify(after, operation):
                if _may_modify(before, operation):
                    raise TXN_RESPONSE_TOO_LARGE()
                revision = min(outcome.revision, outcome.index - 1)
        cursor = Cursor(caller, replace(operation, revision=operation.revision or revision), consistency)
        results[position] = await collect(cursor, result, _order(op_request.request_range))
    return _with_results(chosen, iter(results))


def _executed_operations(
    request: Message, choice: Choice, chosen: TxnResult
) -> Iterator[tuple[Message, Operation, OperationResult]]:
    """Yield the request, operation and result of each executed operation, including nested ones."""
    op_requests, operations = (
        (request.success, choice.success) if chosen.succeeded else (request.failure, choice.failure)
    )
    for op_request, operation, result in zip(op_requests, operations, chosen.results, strict=True):
        if isinstance(operation, Choice) and isinstance(result, TxnResult):
            yield from _executed_operations(op_request.request_txn, operation, result)
        else:
            yield op_request, operation, result


def _with_results(chosen: TxnResult, results: Iterator[OperationResult]) -> TxnResult:
    filled = (
        _with_results(result, results) if isinstance(result, TxnResult) else next(results) for result in chosen.results
    )
    return TxnResult(chosen.succeeded, tuple(filled))


def _may_modify(operations: Sequence[Operation], read: ReadRange) -> bool:
    """Return whether one of the operations may change a key in this range."""
    return any(
        _bounds(operation).meets(_bounds(read)) for operation in operations if isinstance(operation, Put | DeleteRange)
    )


def _bounds(operation: ReadRange | Put | DeleteRange) -> ByteRange:
    end = None if isinstance(operation, Put) else operation.end
    return byte_range(operation.key, f"{operation.key}\0" if end is None else end)


# --- requests -----------------------------------------------------------------------------------------------------------


def _operation(request: Message) -> Operation:
    """Convert an operation of a transaction. Raises: EtcdError."""
    match request.WhichOneof("request"):
        case "request_range":
            return _to_read_range(request.request_range)
        case "request_put":
            return _to_put(request.request_put)
        case "request_delete_range":
            return _to_delete_range(request.request_delete_range)
        case "request_txn":
            return _to_txn(request.request_txn)
    raise KEY_NOT_FOUND()


def _to_read_range(request: Message) -> ReadRange:
    key, end = range_of(request.key, request.range_end)
    if len(request.ListFields()) == 1:  # only the key
        return ReadRange(key, end)
    if request.sort_order not in range(3) or request.sort_target not in range(len(_TARGETS)):
        raise EtcdError(INVALID, "etcdserver: invalid sort option")
    order, limit = _order(request), max(0, request.limit)
    if order is not None:
        limit = min(limit + 1, _MAX_INT64) if _limits_before_sorting(request) else 0
    return ReadRange(
        key,
        end,
        revision=max(0, request.revision),
        limit=limit,
        by="key" if order is not None else _TARGETS[request.sort_target],
        descending=order is None and request.sort_order == _DESCEND,
        keys_only=request.keys_only and (order is None or order.by != "value"),
        count_only=request.count_only,
        least_modify=max(0, request.min_mod_revision),
        most_modify=max(0, request.max_mod_revision),
        least_create=max(0, request.min_create_revision),
        most_create=max(0, request.max_create_revision),
    )


def _order(request: Message) -> Order | None:
    """Return the order in which the agent must sort the result, or None if the cluster does it. For
    an order by value, the cluster would have to read all values at once."""
    by = _TARGETS[request.sort_target]
    if by != "value" and not _limits_before_sorting(request):
        return None
    return Order(by, request.sort_order == _DESCEND, max(0, request.limit), request.keys_only)


def _limits_before_sorting(request: Message) -> bool:
    """Return whether the limit applies before sorting. With a limit and a sort target but no order,
    etcd reads the first `limit` + 1 keys and sorts only those."""
    if not request.sort_target or request.sort_order or request.limit <= 0:
        return False
    return not _has_revision_filter(request)


def _has_revision_filter(request: Message) -> bool:
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def _to_put(request: Message) -> Put:
    key = key_of(request.key)
    if request.ignore_value and request.value:
        raise EtcdError(INVALID, "etcdserver: value is provided")
    if request.ignore_lease and request.lease:
        raise EtcdError(INVALID, "etcdserver: lease is provided")
    value = None if request.ignore_value else request.value
    lease = None if request.ignore_lease else session_of(request.lease)
    return Put(key, value, lease, request.prev_kv)


def _to_delete_range(request: Message) -> DeleteRange:
    return DeleteRange(*range_of(request.key, request.range_end), request.prev_kv)


def _validate_txn_size(request: Message, budget: int = MAX_PARTS) -> int:
    """Validate a transaction's size before the expensive conversion, and return the remaining
    budget. Raises: EtcdError."""
    budget -= len(request.compare) + len(request.success) + len(request.failure)
    if budget < 0:
        raise TOO_MANY_OPERATIONS()
    for op_request in request.success[:] + request.failure[:]:
        if op_request.HasField("request_txn"):
            budget = _validate_txn_size(op_request.request_txn, budget)
    return budget


def _to_txn(request: Message) -> Choice:
    compare, success, failure = request.compare, request.success, request.failure
    if max(len(compare), len(success), len(failure)) > MAX_OPERATIONS:
        raise TOO_MANY_OPERATIONS()
    # Iterating over a repeated field ends with an IndexError, which costs more than a slice.
    return Choice(
        tuple(map(_compare, compare[:])), tuple(map(_operation, success[:])), tuple(map(_operation, failure[:]))
    )


def _compare(request: Message) -> Compare:
    key, end = range_of(request.key, request.range_end)
    target, result = request.target, request.result
    if not (0 <= target < len(_COMPARE_FIELDS) and 0 <= result < len(_OPERATORS)):
        raise EtcdError(INVALID, "etcdserver: invalid comparison")
    attribute, operator = _ATTRIBUTES[target], _OPERATORS[result]
    operand = getattr(request, _COMPARE_FIELDS[target])
    if attribute == "value":
        return Compare(key, attribute, operator, value=operand, end=end)
    if attribute == "lease":
        return Compare(key, attribute, operator, lease=session_of(operand), end=end)
    if operand < 0:  # every stored number is greater than a negative one
        operand, operator = _MAX_INT64, _MIRRORED_OPERATORS[operator]
    return Compare(key, attribute, operator, operand, end=end)


def _consistency(txn: Message) -> Consistency:
    """Return `stale` for a transaction that consists of serializable ranges. Unlike in etcd, one
    that only compares is linearizable."""
    op_requests = [*txn.success, *txn.failure]
    return "stale" if op_requests and all(op.request_range.serializable for op in op_requests) else "default"


def _only_reads(operation: Operation) -> bool:
    if isinstance(operation, Choice):
        return all(map(_only_reads, operation.success + operation.failure))
    return isinstance(operation, ReadRange)


METHODS = (
    Method("etcdserverpb.KV/Range", "kv/range", "RangeRequest", _range, start=_start_range),
    Method("etcdserverpb.KV/RangeStream", "", "RangeRequest", _range_stream, is_stream=True),
    Method("etcdserverpb.KV/Put", "kv/put", "PutRequest", _put, start=_start_put),
    Method("etcdserverpb.KV/DeleteRange", "kv/deleterange", "DeleteRangeRequest", _delete, seconds=DELETE_S),
    Method("etcdserverpb.KV/Txn", "kv/txn", "TxnRequest", _txn, start=_start_txn),
    Method("etcdserverpb.KV/Compact", "kv/compaction", "CompactionRequest", _compact),
)
