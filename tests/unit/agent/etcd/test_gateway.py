"""The JSON gateway."""

import json

import pytest

from coordd_agent.etcd.connection.gateway import JsonGateway
from coordd_agent.etcd.connection.server import METHODS
from coordd_agent.httpserver.cross_origin import CrossOriginGuard
from coordd_agent.httpserver.reply import Reply, await_reply
from coordd_agent.httpserver.request import Incoming
from tests.unit.agent.etcd.served import Etcd


async def ask(etcd: Etcd, path: str, body: bytes) -> Reply:
    gateway = JsonGateway(
        etcd.cluster, {path: one for one in METHODS for path in one.path.split()}, CrossOriginGuard(())
    )
    return await await_reply(gateway.answer(Incoming("POST", f"/v3/{path}".encode(), b"", body=body)))


async def test_rate_limited_client_is_refused_before_the_request_is_read(
    etcd: Etcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert (await ask(etcd, "kv/txn", b"unreadable")).status == 400
    monkeypatch.setattr(etcd.cluster.rates, "allow", lambda *_: False)
    assert (await ask(etcd, "kv/txn", b"unreadable")).status == 429


async def test_transactions_inside_each_other_are_answered_however_deep(etcd: Etcd) -> None:
    nested = {"success": [{"request_put": {"key": "YQ=="}}]}
    for depth in range(1, 120):
        nested = {"success": [{"request_txn": nested}]}
        assert (await ask(etcd, "kv/txn", json.dumps(nested).encode())).status == (200 if depth < 49 else 400)
