"""The fast path for Range, Put and Txn behaves like the general path, and real clients take it.

`COORDD_FAST_PATH_SEEDS=50` compares more random requests.
"""

import asyncio
import json
import os
import random
import weakref
from collections import Counter
from typing import Any, NamedTuple

import pytest
from h2.events import DataReceived
from msgspec.structs import replace

from coordd.errors import NoLeaderError
from coordd.messages.client import ReplyBody, Request, Written
from coordd.messages.command import AclPutPolicy, AclPutToken, Done
from coordd.messages.keyspace import KvOutcome
from coordd_agent.etcd import health, kv, watch
from coordd_agent.etcd.connection import grpc, http2, wire
from coordd_agent.etcd.errors import CANCELLED
from coordd_agent.httpserver.audit import Audit
from coordd_agent.httpserver.rate_limit import RateLimiter
from coordd_agent.requests import dispatch
from coordd_agent.runtime.eager_task import EagerTask
from coordd_agent.runtime.internal_errors import INTERNAL_ERRORS
from coordd_agent.views import replicas
from tests.support.seeds import seeds
from tests.unit.agent.etcd.grpc_client import GrpcClient, framed
from tests.unit.agent.etcd.served import enable_auth
from tests.unit.agent.etcd.with_feeds import EtcdWithFeeds
from tests.unit.agent.support.cluster import SETTLE_S, UnitCluster, secret_hash
from tests.unit.agent.support.cycles import no_frames_in_cycles
from tests.unit.agent.support.fixtures import StartCluster

SEEDS = int(os.environ.get("COORDD_FAST_PATH_SEEDS", "2"))
KEYS = (b"a/1", b"a/1", b"a/2", b"a/3", b"a/\xff", b"b/1", b"")
CREDENTIALS = ("login", "acl", "certificate", "read-only", "unknown", "none")
FAULTS = {"none": 30, "cancel": 2, "deadline": 1, "no leader": 1, "deduplicated": 2, "rate limit": 2}
"""The weight of each fault."""


class Call(NamedTuple):
    method: str
    data: bytes
    credential: str
    headers: dict[str, str]


class Agent:
    """etcd's API with access control, on one path, with a client that has a certificate and one that has none."""

    def __init__(self, cluster: UnitCluster, *, fast: bool) -> None:
        self.etcd, self.fast = EtcdWithFeeds(cluster), fast
        self.backend = self.etcd.backend
        self.backend.requests = self.etcd.requests.queued()
        self.backend.token_of = {"ann": "acl"}.__getitem__
        methods = [method if fast else method._replace(start=None) for method in (*kv.METHODS, *watch.METHODS)]
        self.plain, self.certified = (GrpcClient(user, methods, self.backend) for user in ("", "ann"))
        self.audit_lines: list[bytes] = []
        self._login = ""

    async def prepare(self, *, audit: bool = False) -> None:
        etcd = self.etcd
        root = await enable_auth(etcd)
        await etcd.call("UserAdd", root, name="bob", password="b")
        await etcd.call("RoleAdd", root, name="app")
        await etcd.call("RoleGrantPermission", root, name="app", perm={"permType": 2, "key": b"a/", "range_end": b"a0"})
        await etcd.call("UserGrantRole", root, user="bob", role="app")
        self._login = await etcd.login("bob", "b")
        for token, access in (("acl", "write"), ("read-only", "read")):
            await etcd.apply(AclPutPolicy(token, json.dumps({"key_prefix": {"a/": access}})))
            await etcd.apply(AclPutToken(token, secret_hash(token), (token,)))
        if audit:
            self.backend.audit = Audit(self.audit_lines.append, self.backend.authorizers.of, lambda: "", reads=True)

    def send(self, call: Call) -> tuple[GrpcClient, int]:
        client = self.certified if call.credential == "certificate" else self.plain
        credentials = {"login": {"token": self._login}, "certificate": {}, "none": {}}
        headers = call.headers | credentials.get(call.credential, {"authorization": call.credential})
        if self.fast:
            number = client.queue_call(call.method, call.data, **headers)
            client.flush()
        else:
            number = client.begin(call.method, **headers)
            client.send(number, call.data)
        return client, number

    async def call(self, call: Call) -> str:
        client, number = self.send(call)
        return await client.grpc_status(number)

    async def run(self, calls: list[Call], fault: str) -> list[object]:
        """Send concurrent calls during a fault, and return what the clients and the audit log see."""
        proxy, on_reply = self.etcd.proxy, self.etcd.proxy.on_reply
        self.backend.rates = RateLimiter(int(fault == "rate limit"), lambda token: False, lambda: 0.0)
        if fault == "no leader":
            proxy.error = NoLeaderError("no quorum")
            await asyncio.sleep(2 * health.CACHE_TTL_S)
        elif fault in ("cancel", "deadline"):
            proxy.pause()
        elif fault == "deduplicated":
            proxy.on_reply = forget_results
        sent = [self.send(call) for call in calls]
        if fault == "cancel":
            await asyncio.sleep(SETTLE_S)
            for client, number in sent:
                if not client.status(number):
                    client.client.reset_stream(number)
                    client.flush()
        else:
            for client, number in sent:
                await client.grpc_status(number)
        proxy.error, proxy.on_reply = None, on_reply
        proxy.resume()
        await asyncio.sleep(2 * health.CACHE_TTL_S if fault in ("deadline", "no leader") else SETTLE_S)
        self.assert_idle()
        seen: list[object] = [
            (client.status(number), decoded(call.method, client.data(number)))
            for call, (client, number) in zip(calls, sent, strict=True)
        ]
        records = (json.loads(line) | {"time": "", "accessor": self._name(line)} for line in self.audit_lines)
        seen += sorted(records, key=str)  # concurrent calls end in any order
        for history in (self.audit_lines, self.plain.events, self.certified.events):
            history.clear()
        return seen

    def _name(self, audit_line: bytes) -> str:
        """Return the accessor of an audit record, or "login" for the random one of a login token."""
        accessor: str = json.loads(audit_line)["accessor"]
        rules = self.backend.authorizers.rules_of(self._login)
        return "login" if rules is not None and rules.accessor == accessor else accessor

    def assert_idle(self) -> None:
        assert len(self.backend.memory) == len(self.backend.requests._open) == 0
        for client in (self.plain, self.certified):
            assert len(client.server._streams) == len(client.server._ranges) == client.server._backlog_weight == 0


def forget_results(request: Request, reply: ReplyBody) -> ReplyBody:
    """Answer writes as a server answers a retry: with the status only."""

    def forget(written: Any) -> Any:
        if isinstance(written, Written) and isinstance(written.result, KvOutcome):
            return replace(written, result=Done(index=written.result.index))
        return written

    return forget(reply)


def decoded(method: str, data: bytes) -> Any:
    """Return a response without the ids that differ between clusters, or None if there is none."""
    if not data:
        return None
    response = wire.message_class(f"{method}Response").FromString(data[5:])
    assert response.header.cluster_id
    assert response.header.member_id
    response.header.cluster_id = response.header.member_id = 0
    return response


def kubernetes_update(key: bytes, revision: int, value: bytes = b"v") -> Any:
    return wire.TxnRequest(
        compare=[{"key": key, "target": 2, "mod_revision": revision}],
        success=[{"request_put": {"key": key, "value": value}}],
        failure=[{"request_range": {"key": key}}],
    )


def random_read(rng: random.Random) -> tuple[str, Any]:
    fields: dict[str, Any] = {"key": rng.choice(KEYS), "range_end": rng.choice((b"", b"", b"a0"))}
    options = {"limit": 1, "count_only": True, "serializable": True, "keys_only": True, "revision": 10**6}
    fields |= {name: option for name, option in options.items() if rng.random() < 0.07}
    if rng.random() < 0.1:
        return "Txn", wire.TxnRequest(success=[{"request_range": fields}])
    return "Range", wire.RangeRequest(**fields)


def random_write(rng: random.Random) -> tuple[str, Any]:
    key, value = rng.choice(KEYS), rng.randbytes(rng.choice((0, 3, 9000)))
    if rng.random() < 0.5:
        options = {"prev_kv": True, "ignore_value": True, "lease": 7}
        chosen = {name: option for name, option in options.items() if rng.random() < 0.15}
        return "Put", wire.PutRequest(key=key, value=value, **chosen)
    request = kubernetes_update(key, 0, value)
    if rng.random() < 0.4:
        request = wire.TxnRequest(success=[{"request_delete_range": {"key": key, "prev_kv": rng.random() < 0.5}}])
    if rng.random() < 0.3:
        request.success.add(request_range={"key": b"a/", "range_end": b"a0", "sort_target": 4, "sort_order": 1})
    return "Txn", request


def random_calls(rng: random.Random, fault: str) -> list[Call]:
    """Return concurrent reads or concurrent writes. A mix would have no defined result."""
    generate, calls = rng.choice((random_read, random_write)), []
    for _ in range(rng.choice((1, 1, 3, 6))):
        method, request = generate(rng)
        data = framed(request) if rng.random() < 0.96 else rng.choice((b"\0\0\0\0\1\xff", b"\1\0\0\0\0", b""))
        timeouts = ("200m", "0n") if fault in ("deadline", "no leader") else (f"{rng.randrange(4000, 5000)}m",)
        headers = {"grpc_timeout": rng.choice(timeouts)} | ({"hasleader": "true"} if rng.random() < 0.5 else {})
        calls.append(Call(method, data, rng.choices(CREDENTIALS, (4, 4, 4, 2, 1, 1))[0], headers))
    return calls


@pytest.fixture
def tasks(monkeypatch: pytest.MonkeyPatch) -> list[EagerTask]:
    """The tasks that gRPC calls have started."""
    started: list[EagerTask] = []

    def start(*arguments: Any) -> EagerTask:
        started.append(EagerTask(*arguments))
        return started[-1]

    monkeypatch.setattr(grpc, "EagerTask", start)
    monkeypatch.setattr(replicas, "READS_PER_PAGE", 2)
    return started


@pytest.fixture
def codes(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The status code of each call that has ended."""
    ended: list[int] = []
    gone = grpc.GrpcCall.gone

    def record(call: grpc.GrpcCall) -> None:
        ended.append(call.code)
        gone(call)

    monkeypatch.setattr(grpc.GrpcCall, "gone", record)
    return ended


@pytest.fixture
async def agent(cluster: UnitCluster) -> Agent:
    agent = Agent(cluster, fast=True)
    await agent.prepare()
    return agent


@pytest.mark.slow
@seeds(SEEDS, in_the_gate=1)
async def test_both_paths_agree(
    start_cluster: StartCluster, tasks: list[EagerTask], codes: list[int], monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Odd seeds have an audit log. Few slots make some calls wait for one."""
    monkeypatch.setattr(dispatch, "MAX_SENT_FROM_QUEUE", 4)
    monkeypatch.setattr(http2, "MAX_RANGES", 3)
    monkeypatch.setattr(http2, "FRAMES_PER_ITERATION", 10**6)  # a pause would reorder the two clients' writes
    fast, general = [Agent(await start_cluster(tick_s=2.0), fast=is_fast) for is_fast in (True, False)]
    for agent in (fast, general):
        await agent.prepare(audit=bool(seed % 2))
    rng, errors, statuses, without_task = random.Random(seed), INTERNAL_ERRORS.count, Counter[int](), 0
    for step in range(200):
        (fault,) = rng.choices(list(FAULTS), list(FAULTS.values()))
        calls = random_calls(rng, fault)
        tasks.clear()
        codes.clear()
        on_fast, on_general = await asyncio.gather(fast.run(calls, fault), general.run(calls, fault))
        assert on_fast == on_general, (step, fault, calls)
        assert len(codes) == 2 * len(calls)
        assert fast.backend.revision == general.backend.revision
        statuses.update(codes)
        without_task += 2 * len(calls) - len(tasks)
    assert fast.etcd.replicas.hits == general.etcd.replicas.hits > 20
    assert fast.etcd.state.index == general.etcd.state.index
    assert statuses.keys() >= {0, CANCELLED, 3, 7, 8, 13, 14, 16}
    assert without_task > 80 or seed % 2
    assert INTERNAL_ERRORS.count == errors


@pytest.mark.slow
@pytest.mark.parametrize("credential", ["login", "acl", "certificate"])
async def test_calls_of_go_clients_need_no_task(agent: Agent, tasks: list[EagerTask], credential: str) -> None:
    async def call(method: str, request: Any) -> None:
        headers = {"hasleader": "true", "grpc_timeout": "4999871u"}
        assert await agent.call(Call(method, framed(request), credential, headers)) == "0"

    while not agent.etcd.replicas.hits:
        await call("Range", wire.RangeRequest(key=b"a/1"))
    tasks.clear()
    await call("Put", wire.PutRequest(key=b"a/1", value=b"v"))
    await call("Txn", kubernetes_update(b"a/2", 0))
    await call("Txn", kubernetes_update(b"a/2", agent.backend.revision))
    await call("Range", wire.RangeRequest(key=b"a/1"))
    await call("Range", wire.RangeRequest(key=b"a/", range_end=b"a0", limit=500))
    assert not tasks

    # Nothing that these calls have cached serves another token.
    await agent.etcd.apply(AclPutToken("other", secret_hash("other"), ()))
    for method, request in (("Range", wire.RangeRequest(key=b"a/1")), ("Txn", kubernetes_update(b"a/2", 0))):
        calls = (agent.call(Call(method, framed(request), token, {})) for token in (credential, "other") * 2)
        assert await asyncio.gather(*calls) == ["0", "7"] * 2


async def test_write_gives_its_token_a_share_of_the_memory_quota(agent: Agent) -> None:
    for token, status in (("unknown", "16"), ("acl", "0")):
        assert await agent.call(Call("Put", framed(wire.PutRequest(key=b"a/1")), token, {})) == status
        assert (token in agent.backend.accepted) == (status == "0")


async def test_cached_leader_expires(agent: Agent) -> None:
    put = Call("Put", framed(wire.PutRequest(key=b"a/1")), "acl", {"hasleader": "true"})
    assert await agent.call(put) == "0"
    agent.etcd.proxy.error = NoLeaderError("no quorum")
    await asyncio.sleep(1.1 * health.CACHE_TTL_S)
    agent.etcd.proxy.requests.clear()
    assert [await agent.call(put), await agent.call(put)] == ["14", "14"]
    assert not agent.etcd.proxy.commands


@pytest.mark.parametrize("has_feed", [True, False])
async def test_event_precedes_the_response_to_its_write(agent: Agent, has_feed: bool) -> None:
    if not has_feed:
        agent.backend.events._feeds = None
    client = agent.plain
    watching = client.begin("Watch", token="acl")
    client.send(watching, framed(wire.WatchRequest(create_request={"key": b"a/1"})), end=False)
    await client.wait(lambda: client.data(watching))
    for _ in range(3):
        await asyncio.sleep(SETTLE_S)
        client.events.clear()
        _, putting = agent.send(Call("Put", framed(wire.PutRequest(key=b"a/1")), "acl", {}))
        await client.grpc_status(putting)
        assert [event.stream_id for event in client.events if isinstance(event, DataReceived)] == [watching, putting]
    client.server.connection_lost(None)
    await asyncio.sleep(SETTLE_S)


async def test_cancelled_call_is_freed_before_the_cluster_replies(agent: Agent) -> None:
    put = Call("Put", framed(wire.PutRequest(key=b"a/1")), "acl", {})
    assert await agent.call(put) == "0"
    agent.etcd.proxy.pause()
    client, number = agent.send(put)
    call = weakref.ref(client.server._streams[number].receiver)
    assert "acl" not in repr(call()) + repr(client.server._streams[number])
    client.client.reset_stream(number)
    client.flush()
    assert call() is None
    agent.etcd.proxy.resume()
    assert await agent.call(put) == "0"
    agent.assert_idle()


@pytest.mark.slow
@pytest.mark.parametrize("fast", [True, False])
@pytest.mark.parametrize(
    ("method", "key", "fault"),
    [("Put", b"a/1", "deadline"), ("Put", b"a/1", "no leader"), ("Range", b"a/1", "deadline"), ("Put", b"", "none")],
)
async def test_failed_call_is_freed_without_the_garbage_collector(
    cluster: UnitCluster, method: str, key: bytes, fault: str, fast: bool
) -> None:
    agent = Agent(cluster, fast=fast)
    await agent.prepare()
    data = framed(wire.message_class(f"{method}Request")(key=key))
    with no_frames_in_cycles():
        await agent.run([Call(method, data, "acl", {"grpc_timeout": "200m"})], fault)


async def test_exception_in_a_callback_fails_the_call(agent: Agent, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*arguments: object) -> bytes:
        raise NoLeaderError("injected")

    monkeypatch.setattr(kv, "encode_body", fail)
    assert await agent.call(Call("Put", framed(wire.PutRequest(key=b"a/1")), "acl", {})) == "14"
    agent.assert_idle()


async def test_response_that_exceeds_the_memory_quota_fails(agent: Agent, tasks: list[EagerTask]) -> None:
    await agent.etcd.call("Put", "acl", key=b"a/1", value=bytes(500_000))
    read = Call("Range", framed(wire.RangeRequest(key=b"a/1")), "acl", {})
    while not agent.etcd.replicas.hits:
        assert await agent.call(read) == "0"
    tasks.clear()
    agent.backend.memory.maximum = 100_000
    assert await agent.call(read) == "8"
    assert not tasks
    agent.assert_idle()
