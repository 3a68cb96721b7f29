"""The audit log has what is asked over etcd's API, without secrets."""

import json
from typing import Any, cast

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


async def asked(name: str, request: Any, error: Exception | None = None, *, reads: bool = False) -> list[Any]:
    """The lines of one request."""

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
    assert b"secret" not in b"".join(lines)
    return [{name: value for name, value in json.loads(line).items() if name != "time"} for line in lines]


async def test_a_change_is_written_down_with_its_keys() -> None:
    (line,) = await asked("etcdserverpb.KV/Txn", TRANSACTION)
    assert line == {
        "accessor": "ann",
        "source": "192.0.2.1",
        "request": "etcdserverpb.KV/Txn",
        "status": 200,
        "about": "key='lock' key='a\\\\xff'",
        "outcome": "done",
    }


async def test_passwords_are_not_written_down() -> None:
    user = wire.AuthUserAddRequest(name="bob", password="secret")
    (line,) = await asked("etcdserverpb.Auth/UserAdd", user)
    assert line["about"] == "name='bob'"


async def test_a_read_is_written_down_if_it_is_denied_or_that_is_wanted() -> None:
    read = "etcdserverpb.KV/Range", wire.RangeRequest(key=b"a")
    assert await asked(*read) == []
    assert len(await asked(*read, reads=True)) == 1
    (line,) = await asked(*read, DeniedError("permission denied: it may not"))
    assert (line["status"], line["outcome"], line["reason"]) == (403, "denied", "etcdserver: permission denied")
    (line,) = await asked("etcdserverpb.Auth/Authenticate", wire.AuthenticateRequest(name="ann"), WRONG_PASSWORD())
    assert (line["status"], line["outcome"]) == (400, "denied")


async def test_what_only_reads_is_known_by_its_name() -> None:
    assert {one.name for one in METHODS} >= READ_ONLY_METHODS
