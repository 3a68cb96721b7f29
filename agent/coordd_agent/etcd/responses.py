"""Encodes the cluster's results of writes and transactions as etcd's responses.

Concatenated protobuf encodings merge, so a response is its encoded header followed by its other
fields. The keys of a large response are added in slices (`access/budget.py`).
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from coordd.messages.keyspace import Deleted, KvOutcome, KvPair, OperationResult, PutDone, Range, TxnResult
from coordd.types import Index
from coordd_agent.access.budget import SLICE_BYTES
from coordd_agent.etcd.caller import Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.wire import Message
from coordd_agent.etcd.keys import key_value
from coordd_agent.views.result_size import PAIR_BYTES

_KINDS = {
    Range: ("response_range", wire.RangeResponse),
    PutDone: ("response_put", wire.PutResponse),
    Deleted: ("response_delete_range", wire.DeleteRangeResponse),
    TxnResult: ("response_txn", wire.TxnResponse),
}
"""For each type of result, its field in a `ResponseOp` and its message."""
_PUT_DONE = PutDone()
_ONE_PUT_DONE = TxnResult(True, (_PUT_DONE,))
PLAIN_RESULTS = _PUT_DONE, _ONE_PUT_DONE
"""The results of most writes, whose responses cost next to nothing."""
_ONE_PUT_RESPONSE = wire.TxnResponse(succeeded=True, responses=[{"response_put": {"header": {}}}])
"""Reused, because building a nested message costs far more than encoding it."""
_ONE_PUT_HEADER = _ONE_PUT_RESPONSE.responses[0].response_put.header


def encode_body(outcome: KvOutcome, result: OperationResult) -> bytes:
    """Encode the fields of the response for a result of this outcome, except for the header."""
    if result == _PUT_DONE:
        return b""
    if result == _ONE_PUT_DONE:  # a create or an update of Kubernetes
        _ONE_PUT_HEADER.revision = outcome.revision
        return _ONE_PUT_RESPONSE.SerializeToString()  # type: ignore[no-any-return]
    fields, _ = _fields(result, _revision_before(outcome), outcome.revision, key_value)
    return _KINDS[type(result)][1](**fields).SerializeToString() if fields else b""


async def encode_body_in_slices(caller: Caller, outcome: KvOutcome, result: OperationResult) -> bytes:
    """Like `encode_body`, for a large result."""
    await caller.cluster.budget.next_slice(caller.token)
    fields, _ = _fields(result, _revision_before(outcome), outcome.revision, None)
    response = _KINDS[type(result)][1](**fields)
    await add_keys(caller, _key_lists(response, result))
    return response.SerializeToString()  # type: ignore[no-any-return]


async def add_keys(caller: Caller, lists: Iterable[tuple[Any, Sequence[KvPair]]]) -> None:
    """Add keys to repeated fields of a response, in slices."""
    left = 0
    for field, pairs in lists:
        for pair in pairs:
            if left <= 0:
                await caller.cluster.budget.next_slice(caller.token)
                left = SLICE_BYTES
            left -= PAIR_BYTES + len(pair.key) + len(pair.value)
            field.add(**key_value(pair))


def _key_lists(response: Message, result: OperationResult) -> Iterator[tuple[Any, Sequence[KvPair]]]:
    """Yield each repeated field for keys in a response, with the keys that belong there."""
    if type(result) is Range:
        yield response.kvs, result.pairs
    elif type(result) is Deleted:
        yield response.prev_kvs, result.previous
    elif type(result) is TxnResult:
        for part, nested in zip(response.responses, result.results, strict=True):
            yield from _key_lists(getattr(part, _KINDS[type(nested)][0]), nested)


def _revision_before(outcome: KvOutcome) -> Index:
    if outcome.revision != outcome.index:
        return outcome.revision
    # If the outcome does not name that revision, any revision with the earlier state will do.
    return outcome.previous_revision or outcome.index - 1


def _fields(
    result: OperationResult, revision: Index, after_write: Index, convert: Callable[[KvPair], object] | None
) -> tuple[dict[str, Any], Index]:
    """Return the fields of a result's response, and the revision after it. Responses inside a
    transaction have `revision` in their headers until the first write, and `after_write` from then on.
    Without `convert`, lists of keys stay empty."""
    if type(result) is PutDone:
        return {"prev_kv": key_value(result.previous)} if result.previous else {}, after_write
    if type(result) is Range:
        return {
            "kvs": map(convert, result.pairs) if convert else (),
            "more": result.more,
            "count": result.count,
        }, revision
    if type(result) is Deleted:
        fields: dict[str, Any] = {"deleted": result.count, "prev_kvs": map(convert, result.previous) if convert else ()}
        return fields, after_write if result.count else revision
    assert type(result) is TxnResult
    responses = []
    for nested in result.results:
        fields, revision = _fields(nested, revision, after_write, convert)
        fields["header"] = {"revision": revision}
        responses.append({_KINDS[type(nested)][0]: fields})
    return {"succeeded": result.succeeded, "responses": responses}, revision
