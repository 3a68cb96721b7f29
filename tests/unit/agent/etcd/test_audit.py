"""The audit log records etcd requests without their secrets."""

import asyncio
import contextlib
import json
from typing import Any, cast

import pytest

from coordd.access.authorizer import Authorizer
from coordd.errors import DeniedError
from coordd_agent.etcd.audit import READ_ONLY_METHODS
from coordd_agent.etcd.caller import Backend, Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.server import METHODS
from coordd_agent.etcd.errors import WRONG_PASSWORD, EtcdError
from coordd_agent.etcd.method import Method
from coordd_agent.httpserver.audit import Audit
from tests.unit.agent.etcd.grpc_client import NoAuthorizers

TRANSACTION = wire.TxnRequest(
    compare=[wire.Compare(key=b"lock", value=b"secret")],
    success=[wire.RequestOp(request_put=wire.PutRequest(key=b"a\xff", value=b"secret"))],
)


async def audit_records(name: str, request: Any, error: Exception | None = None, *, reads: bool = False) -> list[Any]:
    """Run one request, and return its audit records."""

    async def run(caller: Caller, request: Any) -> Any:
        if error is not None:
            raise error
        return request

    async def authorizer(token: str) -> Authorizer:
        return Authorizer(accessor="ann")

    lines: list[bytes] = []
    audit = Audit(lines.append, authorizer, lambda: "", reads=reads)
    cluster = Backend(cast(Any, None), cast(Any, NoAuthorizers()), audit=audit)
    try:
        await Method(name, "", "", run).answer(Caller(cluster, "secret", address="192.0.2.1", method=name), request)
    except EtcdError:
        assert error is not None
    await asyncio.gather(*audit._pending)
    assert b"secret" not in b"".join(lines)
    return [{name: value for name, value in json.loads(line).items() if name != "time"} for line in lines]


async def test_write_is_audited_with_its_keys() -> None:
    (line,) = await audit_records("etcdserverpb.KV/Txn", TRANSACTION)
    assert line == {
        "accessor": "ann",
        "source": "192.0.2.1",
        "request": "etcdserverpb.KV/Txn",
        "status": 200,
        "about": "key='lock' key='a\\\\xff'",
        "outcome": "done",
        "targets": [{"op": "Compare", "key": "lock"}, {"op": "Put", "key": "a\U0010feff", "branch": "success"}],
    }


async def test_passwords_are_not_audited() -> None:
    user = wire.AuthUserAddRequest(name="bob", password="secret")
    (line,) = await audit_records("etcdserverpb.Auth/UserAdd", user)
    assert line["about"] == "name='bob'"


async def test_read_is_audited_if_denied_or_configured() -> None:
    read = "etcdserverpb.KV/Range", wire.RangeRequest(key=b"a")
    assert await audit_records(*read) == []
    assert len(await audit_records(*read, reads=True)) == 1
    (line,) = await audit_records(*read, DeniedError("permission denied: it may not"))
    assert (line["status"], line["outcome"], line["reason"]) == (403, "denied", "etcdserver: permission denied")
    (line,) = await audit_records(
        "etcdserverpb.Auth/Authenticate", wire.AuthenticateRequest(name="ann"), WRONG_PASSWORD()
    )
    assert (line["status"], line["outcome"]) == (400, "denied")


@pytest.mark.parametrize("is_answered", [False, True])
@pytest.mark.parametrize("lookup", ["ends", "outlasts the agent", "has no memory"])
async def test_write_with_an_uncached_token_is_audited_once(
    monkeypatch: pytest.MonkeyPatch, is_answered: bool, lookup: str
) -> None:
    reachable, name, lines = asyncio.Event(), "etcdserverpb.KV/Txn", list[bytes]()

    async def run(caller: Caller, request: Any) -> None:
        if not is_answered:
            await reachable.wait()

    async def authorizer(token: str) -> Authorizer:
        await reachable.wait()
        return Authorizer(accessor="ann")

    if lookup == "has no memory":
        monkeypatch.setattr("coordd_agent.httpserver.audit.MAX_PENDING_BYTES", 0)
    audit = Audit(lines.append, authorizer, lambda: "", reads=False)
    caller = Caller(Backend(cast(Any, None), cast(Any, NoAuthorizers()), audit=audit), "secret", method=name)
    with contextlib.nullcontext() if is_answered else pytest.raises(TimeoutError):
        await asyncio.wait_for(Method(name, "", "", run).answer(caller, TRANSACTION), None if is_answered else 0.01)
    lookups = list(audit._pending)
    if lookup == "outlasts the agent":
        audit.flush()
    reachable.set()
    await asyncio.gather(*lookups)
    (line,) = map(json.loads, lines)
    assert line["accessor"] == ("ann" if lookup == "ends" else "unknown token")
    assert (line["outcome"], len(line["targets"]), audit._pending_bytes) == ("done" if is_answered else "unknown", 2, 0)


async def test_read_only_methods_exist() -> None:
    assert {method.name for method in METHODS} >= READ_ONLY_METHODS
