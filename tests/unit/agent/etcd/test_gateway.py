"""etcd's JSON gateway."""

import json

import pytest

from tests.unit.agent.etcd.served import Etcd, ask


async def test_rate_limited_client_is_refused_before_the_request_is_read(
    etcd: Etcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert (await ask(etcd, "kv/txn", b"unreadable")).status == 400
    monkeypatch.setattr(etcd.backend.rates, "allow", lambda *_: False)
    assert (await ask(etcd, "kv/txn", b"unreadable")).status == 429


async def test_nested_transactions_are_answered_up_to_the_depth_limit(etcd: Etcd) -> None:
    nested = {"success": [{"request_put": {"key": "YQ=="}}]}
    for depth in range(1, 120):
        nested = {"success": [{"request_txn": nested}]}
        assert (await ask(etcd, "kv/txn", json.dumps(nested).encode())).status == (200 if depth < 49 else 400)
