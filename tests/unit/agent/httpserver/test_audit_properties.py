"""Three properties of an agent's audit log, on each transport: a change is not logged as refused, a
read is logged, and no line has a secret. `test_audit.py` covers the secrets in URLs."""

import asyncio
import json
import uuid
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from coordd.errors import CoorddError, DeniedError
from coordd.messages import client as wire
from coordd.messages import command as c
from coordd.messages import query as q
from coordd.messages.acl_query import ExplainTokens
from coordd.messages.archive import FollowLog, SaveRequest
from coordd.messages.key_versions import EnableVersions
from coordd.messages.local import LocalRequest, encode_local_request
from coordd.processes.audit_file import AuditSettings, close_all
from coordd_agent.etcd.connection.server import METHODS
from coordd_agent.etcd.connection.wire import message_class
from coordd_agent.requests.dispatch import Requests
from tests.correctness.sim.agents.cluster import SimulatedCluster, accessor_of
from tests.correctness.sim.agents.grpc import GrpcError
from tests.correctness.sim.agents.host import SimulatedHost
from tests.support.server.builders import write
from tests.unit.state.example_queries import QUERIES

pytestmark = pytest.mark.slow

NATIVE = ["socket", "http"]


class Site:
    def __init__(self, cluster: SimulatedCluster, host: SimulatedHost, file: Path) -> None:
        self.cluster, self.host, self._file = cluster, host, file

    async def send(self, transport: str, body: Any, token: str) -> None:
        if transport == "http":
            frame = encode_local_request(LocalRequest(wire.PROTOCOL_VERSION, 1, "", 5000, body))
            await self.host.http("POST", "/v1/coordd/request", frame, token=token)
        else:
            with suppress(CoorddError):
                await self.host.client(token).request(body)

    async def fill(self) -> None:
        client = self.cluster.client()
        for batch in range(6):
            steps = (c.Step(change=c.KvPut(f"app/{batch}/{n}", b"x" * 8000)) for n in range(100))
            await client.write(c.Transaction(tuple(steps)))

    async def records(self) -> list[Any]:
        await asyncio.sleep(1)
        close_all()
        return [json.loads(line) for line in self._file.read_text().splitlines()]


@pytest.fixture
async def site(cluster: SimulatedCluster, tmp_path: Path) -> Site:
    await cluster.enable_acls()
    await cluster.put_token("user", {"key_prefix": {"app/": "write"}, "session_prefix": {"": "write"}})
    file = tmp_path / "audit.log"
    return Site(cluster, await cluster.start_agent(audit=AuditSettings(file=file, reads=True)), file)


def of_user(records: list[Any]) -> list[Any]:
    return [record for record in records if record["accessor"] == accessor_of("user")]


@pytest.mark.parametrize("transport", NATIVE)
async def test_chunk_of_a_deletion_is_done(site: Site, transport: str) -> None:
    await site.fill()
    await site.send(transport, write(c.KvDeleteTree("app/", in_parts=True)), "user")
    assert [record["outcome"] for record in of_user(await site.records())] == ["done"]


@pytest.mark.parametrize("api", ["consul", "etcd"])
async def test_request_that_is_denied_after_a_write_is_unknown(
    site: Site, monkeypatch: pytest.MonkeyPatch, api: str
) -> None:
    await site.fill()
    await site.host.etcd("etcdserverpb.KV/Put", "user", key=b"app/first")
    send, written = Requests.write, list[Any]()

    async def deny_second(*arguments: Any, **options: Any) -> Any:
        if written:
            raise DeniedError("the token was deleted")
        written.append(await send(*arguments, **options))
        return written[0]

    monkeypatch.setattr(Requests, "write", deny_second)
    if api == "consul":
        assert (await site.host.http("DELETE", "/v1/kv/app/?recurse", token="user")).status == 403
    else:
        with pytest.raises(GrpcError):  # it grants a lease, and then writes a key
            await site.host.etcd("v3lockpb.Lock/Lock", "user", name=b"app/lock")
    assert of_user(await site.records())[-1]["outcome"] == "unknown"


@pytest.mark.parametrize("transport", NATIVE)
async def test_every_native_read_is_logged(site: Site, transport: str) -> None:
    requests = [*map(wire.Read, QUERIES.values()), wire.LogRequest(), FollowLog(1, 1), SaveRequest()]
    for request in requests:
        await site.send(transport, request, site.cluster.token)
    records = [record for record in await site.records() if record["accessor"] == accessor_of(site.cluster.token)]
    assert [record["asked"] for record in records] == [type(getattr(r, "query", r)).__name__ for r in requests]


async def test_subscription_costs_one_line(site: Site) -> None:
    client = site.host.client("user")
    views = client.subscribe(q.KvGet("app/a"))
    for value in range(3):
        await site.cluster.client().write(c.KvPut("app/a", b"%d" % value))
        await anext(views)
    with pytest.raises(DeniedError):
        await anext(client.subscribe(q.KvGet("other")))
    assert [(record["outcome"], record["targets"]) for record in of_user(await site.records())] == [
        ("done", [{"op": "KvGet", "key": "app/a"}]),
        ("denied", [{"op": "KvGet", "key": "other"}]),
    ]


async def test_every_consul_read_names_its_key(site: Site) -> None:
    await site.cluster.client().write(EnableVersions("app/"))
    await site.cluster.client().write(c.KvPut("app/a", b"1"))
    options = ("", "raw", "recurse", "stale", "cached", "cached", "index=1&wait=1s", "index=99999&wait=1s")
    urls = [f"{path}&{option}" for path in ("/v1/kv/app/a?", "/v1/kv/?key=app/a") for option in options]
    urls += ["/v1/coordd/expiring/app/a", "/v1/coordd/expiring/?key=app/a"]
    urls += ["/v1/coordd/keys/versions?key=app/a", "/v1/kv/?recurse", "/v1/coordd/keys/versions?recurse"]
    for url in urls:
        assert (await site.host.http("GET", url, token="user")).status == 200
    await site.host.http("PUT", "/v1/txn", [{"KV": {"Verb": "get", "Key": "app/a"}}], token="user")
    named: list[Any] = [next(iter(record.get("targets", ())), {}) for record in of_user(await site.records())]
    assert [target.get("key", target.get("prefix")) for target in named] == [*["app/a"] * 19, "", "", "app/a"]


ETCD_READS: dict[str, dict[str, Any]] = {
    "RangeRequest": {"key": b"app/", "range_end": b"app0"},
    "TxnRequest": {"success": [{"request_range": {"key": b"app/"}}]},
    "WatchRequest": {"create_request": {"key": b"app/"}},
    "LeaderRequest": {"name": b"app/0"},
}


@pytest.mark.parametrize("method", [m for m in METHODS if m.request in ETCD_READS], ids=lambda method: method.name)
async def test_etcd_read_is_logged_even_if_its_client_leaves(site: Site, method: Any) -> None:
    await site.fill()
    with site.host.grpc(method.name, "user") as call:
        request = message_class(method.request)(**ETCD_READS[method.request])
        call.send(request.SerializeToString(), last=method.request != "WatchRequest")
        await call.receive()
    (record,) = of_user(await site.records())
    assert (record["outcome"], "app/" in json.dumps(record["targets"])) == ("done", True)


@pytest.mark.parametrize("transport", NATIVE)
@pytest.mark.parametrize("is_authorized", [False, True])
async def test_secret_in_place_of_an_accessor_is_not_logged(site: Site, transport: str, is_authorized: bool) -> None:
    secret, token = str(uuid.uuid4()), site.cluster.token if is_authorized else "user"
    await site.cluster.put_token(secret, {})
    for query in (q.ListTokens(secret), q.ListTokens(matching=(secret,)), ExplainTokens(secret)):
        await site.send(transport, wire.Read(query), token)
    await site.send(transport, write(c.AclDeleteToken(secret)), token)
    await site.send(transport, wire.Read(q.ListTokens(accessor_of(secret))), site.cluster.token)
    records = await site.records()
    assert secret not in json.dumps(records)
    assert records[-1]["targets"] == [{"op": "ListTokens", "accessor": accessor_of(secret)}]


async def test_secret_in_use_is_not_logged_as_a_key(site: Site) -> None:
    await site.cluster.put_token(secret := str(uuid.uuid4()), {})
    for token in (secret, site.cluster.token):
        await site.host.http("PUT", "/v1/txn", [{"KV": {"Verb": "set", "Key": f"a/{secret}"}}], token=token)
        for transport in NATIVE:
            await site.send(transport, write(c.KvPut(f"a/{secret}", b"")), token)
        with suppress(GrpcError):
            await site.host.etcd("etcdserverpb.KV/Put", token, key=f"a/{secret}".encode())
    records = await site.records()
    assert sum("a/" + secret[:8] in json.dumps(record) for record in records) == 8
    assert secret not in json.dumps(records)


async def test_read_and_write_of_a_binary_key_name_the_same_key(site: Site) -> None:
    for method in ("PUT", "GET"):
        for url in ("/v1/kv/app/%ff", "/v1/kv/?key=app/%ff"):
            assert (await site.host.http(method, url, token="user")).status == 200
    assert len({record["targets"][0]["key"] for record in of_user(await site.records())}) == 1
