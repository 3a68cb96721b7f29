"""RangeStream as Kubernetes' list path: a restricted user reads several MB while others write."""

import asyncio
from typing import Any

import pytest

from coordd.messages.keyspace import KvChange, Put
from coordd_agent.etcd import kv
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.errors import DENIED, OUT_OF_RANGE, UNAUTHENTICATED
from coordd_agent.etcd.keys import key_of
from tests.unit.agent.etcd.grpc_client import GrpcClient, responses, resume
from tests.unit.agent.etcd.served import EtcdApi, enable_auth, pages_read
from tests.unit.agent.support.cluster import SETTLE_S

pytestmark = pytest.mark.slow

PODS = {"key": b"/registry/pods/", "range_end": b"/registry/pods0"}
KEYS = [b"/registry/pods/default/web-%03d" % number for number in range(120)]


def value_of(key: bytes) -> bytes:
    """Return a value of up to 90 kB. All values have 5 MB."""
    return key * (int(key[-3:]) * 977 % 3000)


class Lister:
    """A client that may only read pods."""

    def __init__(self, etcd: EtcdApi, root: str, token: str) -> None:
        self.etcd, self.root, self.token = etcd, root, token
        self.grpc = GrpcClient(more=kv.METHODS, backend=etcd.backend)

    def start(self, **fields: Any) -> int:
        return self.grpc.call("RangeStream", wire.RangeRequest(**PODS | fields), token=self.token)

    async def stall(self) -> int:
        """Start a list, and stop reading once its response begins."""
        self.grpc.reads = False
        stream = self.start()
        await self.grpc.wait(lambda: self.grpc.data(stream))
        await asyncio.sleep(SETTLE_S)
        return stream

    async def merged(self, stream: int) -> wire.Message:
        whole = wire.RangeResponse()
        for response in await responses(self.grpc, stream, "RangeStreamResponse"):
            assert not whole.HasField("header"), "only the last message has a header"
            assert response.ByteSize() < 2 << 20
            whole.MergeFrom(response.range_response)
        return whole

    async def write(self, number: int) -> int:
        """Delete, change and create a pod near the end of the list, and return the revision."""
        await self.etcd.call("DeleteRange", self.root, key=KEYS[-1 - number % 50])
        await self.etcd.call("Put", self.root, key=KEYS[-2 - number % 50], value=b"changed")
        return int((await self.etcd.call("Put", self.root, key=KEYS[-3] + b"-%d" % number)).header.revision)


@pytest.fixture
async def lister(etcd: EtcdApi) -> Lister:
    for key in (b"/registry/nodes/001", *KEYS, b"/registry/secrets/001"):
        etcd.state.run(KvChange(Put(key_of(key), value_of(key))))
    await etcd.call("RoleAdd", name="pods")
    await etcd.call("RoleGrantPermission", name="pods", perm=PODS)
    await etcd.call("UserAdd", name="lister", password="a")
    await etcd.call("UserGrantRole", user="lister", role="pods")
    return Lister(etcd, await enable_auth(etcd), await etcd.login("lister", "a"))


def assert_original(response: wire.Message, keys: list[bytes]) -> None:
    assert [(pair.key, pair.value == value_of(pair.key)) for pair in response.kvs] == [(key, True) for key in keys]


@pytest.mark.parametrize("limit", [0, 1, 23, 60, 119, 120, 500])
async def test_paginated_list_shows_one_revision_despite_writes(lister: Lister, limit: int) -> None:
    key, revision, size = PODS["key"], 0, limit or len(KEYS)
    for offset in range(0, len(KEYS), size):
        stream = lister.start(key=key, limit=limit, revision=revision)
        await lister.grpc.wait(lambda: lister.grpc.data(stream))  # noqa: B023  awaited at once
        page, _ = await asyncio.gather(lister.merged(stream), lister.write(offset))
        assert_original(page, KEYS[offset : offset + size])
        assert (page.count, page.more) == (len(KEYS) - offset, offset + size < len(KEYS))
        key, revision = page.kvs[-1].key + b"\0", revision or page.header.revision


async def test_empty_list_has_a_revision_to_watch_from(lister: Lister) -> None:
    revision = await lister.write(0)
    page = await lister.merged(lister.start(key=b"/registry/pods/other/"))
    assert (len(page.kvs), page.count, page.more, page.header.revision) == (0, 0, False, revision)


async def test_slow_reader_gets_backpressure_and_its_own_revision(lister: Lister, etcd: EtcdApi) -> None:
    stream = await lister.stall()
    assert pages_read(etcd) <= 2
    assert 0 < etcd.backend.memory.taken < 3 << 20
    revision = await lister.write(0)
    other = Lister(etcd, lister.root, lister.token)
    assert (await other.merged(other.start())).header.revision == revision
    await asyncio.sleep(20)
    resume(lister.grpc, stream)
    whole = await lister.merged(stream)
    assert_original(whole, KEYS)
    assert_original(await other.merged(other.start(revision=whole.header.revision)), KEYS)
    assert etcd.backend.memory.taken == 0


@pytest.mark.parametrize("disconnects", [False, True])
async def test_cancelled_list_stops_and_frees_its_memory(lister: Lister, etcd: EtcdApi, disconnects: bool) -> None:
    stream = await lister.stall()
    before = pages_read(etcd)
    if disconnects:
        lister.grpc.server.connection_lost(None)
    else:
        lister.grpc.client.reset_stream(stream)
        lister.grpc.flush()
    await asyncio.sleep(SETTLE_S)
    assert (pages_read(etcd), etcd.backend.memory.taken) == (before, 0)


async def test_unavailable_revision_gets_the_errors_that_kubernetes_matches(lister: Lister, etcd: EtcdApi) -> None:
    running = await lister.stall()
    revision = await lister.write(0)
    await etcd.call("Compact", lister.root, revision=revision)
    resume(lister.grpc, running)
    for stream, text in (
        (running, "has been compacted"),
        (lister.start(revision=revision - 1), "has been compacted"),
        (lister.start(revision=revision + 1000), "is a future revision"),
    ):
        assert await lister.grpc.grpc_status(stream) == str(OUT_OF_RANGE)
        assert lister.grpc.status(stream)["grpc-message"] == f"etcdserver: mvcc: required revision {text}"
    assert etcd.backend.memory.taken == 0
    assert (await lister.merged(lister.start(revision=revision))).count == len(KEYS)


async def test_list_without_permission_sends_no_keys(lister: Lister) -> None:
    stream = lister.start(range_end=b"/registry0")
    assert (await lister.grpc.grpc_status(stream), lister.grpc.data(stream)) == (str(DENIED), b"")
    lister.token = "unknown"
    stream = lister.start()
    assert (await lister.grpc.grpc_status(stream), lister.grpc.data(stream)) == (str(UNAUTHENTICATED), b"")


async def test_revoked_permission_fails_a_running_list(lister: Lister, etcd: EtcdApi) -> None:
    stream = await lister.stall()
    await etcd.call("UserRevokeRole", lister.root, name="lister", role="pods")
    resume(lister.grpc, stream)
    assert await lister.grpc.grpc_status(stream) == str(DENIED)
    assert KEYS[-1] not in lister.grpc.data(stream)
