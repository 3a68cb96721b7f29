"""Encodes the cluster's results of writes and transactions as etcd's responses.

Concatenated protobuf encodings merge, so a response is its encoded header followed by its other
fields.
"""

from typing import Any

from coordd.messages.keyspace import Deleted, KvOutcome, OperationResult, PutDone, Range, TxnResult
from coordd.types import Index
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.keys import key_value

_KINDS = {
    Range: ("response_range", wire.RangeResponse),
    PutDone: ("response_put", wire.PutResponse),
    Deleted: ("response_delete_range", wire.DeleteRangeResponse),
    TxnResult: ("response_txn", wire.TxnResponse),
}
"""For each type of result, its field in a `ResponseOp` and its message."""
_PUT_DONE = PutDone()
_ONE_PUT_DONE = TxnResult(True, (_PUT_DONE,))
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
    before = outcome.revision
    if before == outcome.index:  # below feature level 11, fall back to any revision with the earlier state
        before = outcome.previous_revision or outcome.index - 1
    fields, _ = _fields(result, before, outcome.revision)
    return _KINDS[type(result)][1](**fields).SerializeToString() if fields else b""


def _fields(result: OperationResult, revision: Index, after_write: Index) -> tuple[dict[str, Any], Index]:
    """Return the fields of a result's response, and the revision after it. Responses inside a
    transaction have `revision` in their headers until the first write, and `after_write` from then on."""
    if type(result) is PutDone:
        return {"prev_kv": key_value(result.previous)} if result.previous else {}, after_write
    if type(result) is Range:
        return {"kvs": map(key_value, result.pairs), "more": result.more, "count": result.count}, revision
    if type(result) is Deleted:
        fields = {"deleted": result.count, "prev_kvs": map(key_value, result.previous)}
        return fields, after_write if result.count else revision
    assert type(result) is TxnResult
    responses = []
    for nested in result.results:
        fields, revision = _fields(nested, revision, after_write)
        fields["header"] = {"revision": revision}
        responses.append({_KINDS[type(nested)][0]: fields})
    return {"succeeded": result.succeeded, "responses": responses}, revision
