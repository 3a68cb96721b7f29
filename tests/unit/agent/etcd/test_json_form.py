"""etcd's JSON gateway, and the JSON form of its requests and responses."""

import asyncio
import json
from typing import Any

import pytest

from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.json_form import (
    MAX_ITEMS,
    MAX_MESSAGES,
    JsonFormError,
    read_all,
    read_one,
    to_json,
    to_json_async,
)
from tests.unit.agent.etcd.served import EtcdApi, ask


def read(kind: str, document: Any) -> Any:
    return read_one(kind, json.dumps(document).encode())


def test_fields_accept_snake_case_and_camel_case() -> None:
    wanted = wire.RangeRequest(key=b"foo", range_end=b"fop", limit=2, sort_order=2)
    assert read("RangeRequest", {"key": "Zm9v", "range_end": "Zm9w", "limit": "2", "sort_order": "DESCEND"}) == wanted
    assert read("RangeRequest", {"key": "Zm9v", "rangeEnd": "Zm9w", "limit": 2, "sortOrder": 2, "else": None}) == wanted


def test_default_values_are_omitted() -> None:
    response = wire.RangeResponse(header=wire.ResponseHeader(revision=1 << 60), kvs=[wire.KeyValue(key=b"a")])
    assert to_json(response) == {"header": {"revision": str(1 << 60)}, "kvs": [{"key": "YQ=="}]}
    assert to_json(wire.Event(type=1)) == {"type": "DELETE"}
    assert to_json(wire.HashResponse(hash=7)) == {"hash": 7}


def test_body_may_hold_several_requests() -> None:
    body = b' {"cancel_request": {"watch_id": 1}}\n{"progress_request": {}} '
    assert [request.WhichOneof("request_union") for request in read_all("WatchRequest", body)] == [
        "cancel_request",
        "progress_request",
    ]
    assert read_one("RangeRequest", b"") == wire.RangeRequest()


@pytest.mark.parametrize(
    ("document", "reason"),
    [
        ([], "the request must be an object"),
        ({"key": 5}, "key must be a string"),
        ({"key": "Zm9vYg"}, "key must be in base64, with padding"),
        ({"limit": "many"}, "limit must be a whole number"),
        ({"limit": True}, "limit must be a whole number"),
        ({"limit": 1 << 63}, "limit must be a whole number"),
        ({"keys_only": "true"}, "keys_only must be true or false"),
        ({"sort_order": "descend"}, "sort_order must be one of NONE, ASCEND, DESCEND"),
    ],
)
def test_invalid_field_is_named_in_the_error(document: Any, reason: str) -> None:
    with pytest.raises(JsonFormError, match=reason):
        read("RangeRequest", document)


def test_lone_surrogate_is_refused() -> None:
    with pytest.raises(JsonFormError, match="name has an unpaired surrogate"):
        read_one("AuthUserAddRequest", b'{"name": "\\ud800"}')


def test_repeated_field_must_be_a_list() -> None:
    with pytest.raises(JsonFormError, match="compare must be a list"):
        read("TxnRequest", {"compare": {}})


@pytest.mark.parametrize("body", [b"\xff", b"{", b"[" * 100_000])
def test_invalid_json_is_refused(body: bytes) -> None:
    with pytest.raises(JsonFormError):
        read_one("RangeRequest", body)


def test_too_many_or_too_deeply_nested_messages_are_refused() -> None:
    """A megabyte may hold a million messages."""
    nested: dict[str, Any] = {}
    for _ in range(90):
        nested = {"success": [{"request_txn": nested}]}
    for document, reason in (
        ({"success": [{}] * (MAX_ITEMS + 1)}, "more than 4096 items"),
        ({"compare": [{}] * 3000, "failure": [{}] * 3000}, "more than 4096 items"),
        (nested, "nested more than 100 messages deep"),
    ):
        with pytest.raises(JsonFormError, match=reason):
            read("TxnRequest", document)
    with pytest.raises(JsonFormError, match="more than 32768 messages"):
        next(read_all("WatchRequest", b"{}" * (MAX_MESSAGES + 1)))


def test_async_encoding_equals_sync_encoding() -> None:
    pairs = wire.RangeResponse(header=wire.ResponseHeader(revision=5), kvs=[wire.KeyValue(key=b"a")] * 1000, count=1000)
    for response in (pairs, wire.TxnResponse(succeeded=True, responses=[wire.ResponseOp(response_range=pairs)])):
        assert asyncio.run(to_json_async(response, lambda: asyncio.sleep(0))) == to_json(response)


async def test_rate_limit_applies_before_parsing(etcd: EtcdApi, monkeypatch: pytest.MonkeyPatch) -> None:
    assert (await ask(etcd, "kv/txn", b"unreadable")).status == 400
    monkeypatch.setattr(etcd.backend.rates, "allow", lambda *_: False)
    assert (await ask(etcd, "kv/txn", b"unreadable")).status == 429


async def test_nested_transactions_are_answered_up_to_the_depth_limit(etcd: EtcdApi) -> None:
    nested = {"success": [{"request_put": {"key": "YQ=="}}]}
    for depth in range(1, 120):
        nested = {"success": [{"request_txn": nested}]}
        assert (await ask(etcd, "kv/txn", json.dumps(nested).encode())).status == (200 if depth < 49 else 400)
