"""Reads from an agent's replicas give exactly what the servers give."""

import asyncio
import json
import random
from typing import Any

import pytest

from coordd.errors import NoLeaderError
from coordd.messages.archive import ArchiveInfo, BeginRestore, FinishRestore
from coordd.messages.client import Read, ReplyBody
from coordd.messages.command import AclBootstrap, AclPutPolicy, AclPutToken, KvDelete, KvDeleteTree, KvPut
from coordd.messages.key_bytes import text_of
from coordd.messages.keyspace import CompactHistory, DeleteRange, KvChange, Put, SetHistory
from coordd.messages.query import KvGet, KvList, Query
from coordd.state import pages
from coordd_agent.etcd import replica_reads
from coordd_agent.etcd.errors import EtcdError
from coordd_agent.views import replicas
from tests.support.seeds import seeds
from tests.unit.agent.etcd.served import EtcdApi
from tests.unit.agent.etcd.with_feeds import EtcdWithFeeds, refuse_feeds
from tests.unit.agent.support.cluster import SETTLE_S, UnitCluster, secret_hash
from tests.unit.agent.support.proxy import Forward

pytestmark = pytest.mark.slow


KEYS = (b"a/", b"a/1", b"a/2", b"a/2/x", b"a/\x00", b"a/\xc3\xa4", b"a/\xc3", b"a/\xff", b"a0", b"b/1")


@pytest.fixture
async def etcd(cluster: UnitCluster) -> EtcdWithFeeds:
    return EtcdWithFeeds(cluster)


async def load(etcd: EtcdWithFeeds, token: str = "", key: bytes = b"a/1") -> None:
    """Read a key until a replica answers."""
    hits = etcd.replicas.hits
    for _ in range(10 * replicas.READS_PER_PAGE):
        await etcd.call("Range", token, key=key)
        if etcd.replicas.hits > hits:
            return
        await asyncio.sleep(SETTLE_S / 10)
    pytest.fail("no replica answers")


async def value(etcd: EtcdWithFeeds, token: str = "") -> bytes | None:
    return next((pair.value for pair in (await etcd.call("Range", token, key=b"a/1")).kvs), None)


async def write_randomly(etcd: EtcdWithFeeds, rng: random.Random) -> None:
    key, data = text_of(rng.choice(KEYS)), rng.choice((b"", b"1"))
    revision = etcd.state.index - 3
    commands = {
        KvPut(key, data): 8,
        KvPut(key, data, flags=7): 1,
        KvChange(Put(key, data)): 8,
        KvDelete(key): 3,
        KvChange(DeleteRange(key, "a/3")): 1,
        KvDeleteTree("a/2"): 1,
        CompactHistory(max(0, revision)): 1,
    }
    etcd.is_pushing = rng.random() < 0.7
    await etcd.apply(rng.choices(list(commands), list(commands.values()))[0])


def random_range(rng: random.Random) -> dict[str, Any]:
    fields = {"key": rng.choice(KEYS), "range_end": rng.choice((b"", b"", b"a0", b"a0", b"\0", *KEYS))}
    options = {"limit": rng.randint(-1, 3), "count_only": True, "serializable": True, "sort_order": rng.randint(1, 2)}
    return fields | {name: option for name, option in options.items() if rng.random() < 0.2}


@seeds(3, in_the_gate=1)
async def test_replica_agrees_with_the_server(etcd: EtcdWithFeeds, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Pages are small, so that writes arrive during loading. Some pushes are lost."""
    monkeypatch.setattr(pages, "MAX_ROWS", 2)
    monkeypatch.setattr(replicas, "READS_PER_PAGE", 2)
    direct, rng = EtcdApi(etcd.cluster), random.Random(seed)
    hits = {"etcd": 0, "consul": 0}
    for step in range(400):
        await write_randomly(etcd, rng)
        if step % 100 == 99:
            etcd.replicas.sweep()
            etcd.replicas.sweep()
        fields, before = random_range(rng), etcd.replicas.hits
        assert await etcd.call("Range", **fields) == await direct.call("Range", **fields), fields
        hits["etcd"] += etcd.replicas.hits - before
        queries: list[Query] = [KvGet(text_of(rng.choice(KEYS))), KvList(rng.choice(("a/", "a/2")), rng.random() < 0.3)]
        read, before = Read(rng.choice(queries)), etcd.replicas.hits
        assert await etcd.requests.ask(read, "", 10) == await direct.requests.ask(read, "", 10), read
        hits["consul"] += etcd.replicas.hits - before
    assert min(hits.values()) > 100


@pytest.mark.parametrize("readers", [1, 2])
async def test_only_concurrent_reads_of_keys_load_a_replica(etcd: EtcdWithFeeds, readers: int) -> None:
    await etcd.apply(KvPut("a/0", b"0"))
    for _ in range(100):
        await asyncio.gather(*(etcd.requests.ask(Read(KvGet(f"a/{number}")), "", 10) for number in range(readers)))
    assert (etcd.replicas.size > 0) == (readers > 1)


async def test_page_does_not_undo_later_writes(etcd: EtcdWithFeeds, monkeypatch: pytest.MonkeyPatch) -> None:
    for key in ("a/1", "a/2"):
        await etcd.apply(KvPut(key, b"old"))
    on_page = replicas.Replica._on_page

    def write_first(replica: replicas.Replica, reply: Any) -> None:
        etcd.state.run(KvPut("a/1", b"new"))
        etcd.state.run(KvDelete("a/2"))
        asyncio.get_running_loop().call_later(SETTLE_S, on_page, replica, reply)

    monkeypatch.setattr(replicas.Replica, "_on_page", write_first)
    await load(etcd)
    assert [pair.value for pair in (await etcd.call("Range", key=b"a/", range_end=b"a0")).kvs] == [b"new"]


async def test_waiting_reads_share_one_round_trip(etcd: EtcdWithFeeds) -> None:
    await load(etcd)
    etcd.proxy.requests.clear()
    await asyncio.gather(*(etcd.call("Range", key=b"a/%d" % number) for number in range(64)))
    assert len(etcd.proxy.bodies) == 1


async def test_read_does_not_use_a_sync_that_was_sent_before_it(etcd: EtcdWithFeeds) -> None:
    answered, release = asyncio.Event(), asyncio.Event()

    async def delay_reply(read: Read, forward: Forward) -> ReplyBody:
        etcd.proxy.intercept(Read, None)
        reply = await forward(read)
        answered.set()
        await release.wait()
        return reply

    await load(etcd)
    etcd.is_pushing = False
    etcd.proxy.intercept(Read, delay_reply)
    first = asyncio.ensure_future(value(etcd))
    await answered.wait()
    await etcd.apply(KvPut("a/1", b"new"))
    second = asyncio.ensure_future(value(etcd))
    await asyncio.sleep(SETTLE_S)
    release.set()
    assert await second == b"new"
    await first


async def test_identical_put_raises_the_version(etcd: EtcdWithFeeds) -> None:
    await etcd.apply(KvPut("a/1", b"1"))
    await load(etcd)
    await etcd.apply(KvPut("a/1", b"1"))
    hits = etcd.replicas.hits
    assert (await etcd.call("Range", key=b"a/1")).kvs[0].version == 2
    assert etcd.replicas.hits == hits + 1


async def test_revoked_token_is_denied_although_no_push_has_arrived(etcd: EtcdWithFeeds) -> None:

    def allow(access: str) -> None:
        etcd.state.done(AclPutPolicy("p", json.dumps({"key_prefix": {"a/": access}})))

    await etcd.apply(KvPut("a/1", b"1"))
    await value(etcd)
    await etcd.apply(AclBootstrap("root", secret_hash("root")))
    allow("read")
    await etcd.apply(AclPutToken("t", secret_hash("t"), ("p",)))
    await load(etcd, "t")
    with pytest.raises(EtcdError):
        await value(etcd, "another")
    await etcd.apply(AclPutToken("other", secret_hash("other"), ()))
    with pytest.raises(EtcdError, match="permission denied"):
        await value(etcd, "other")
    for query in (KvGet("a/1"), KvList("a/")):
        hits = etcd.replicas.hits
        reads = (etcd.requests.ask(Read(query), token, 5) for token in ("t", "other"))
        own, other = await asyncio.gather(*reads, return_exceptions=True)
        assert ("KvPair(" in repr(own), "KvPair(" in repr(other)) == (True, False)
        assert etcd.replicas.hits == hits + 1
    etcd.is_pushing = False
    allow("deny")
    with pytest.raises(EtcdError, match="permission denied"):
        await value(etcd, "t")
    await asyncio.sleep(SETTLE_S)
    assert (etcd.replicas.size, etcd.subscriptions) == (0, [])


async def test_restore_drops_the_replica(etcd: EtcdWithFeeds) -> None:
    await etcd.apply(KvPut("a/1", b"1"))
    await load(etcd)
    etcd.is_pushing = False
    await etcd.apply(BeginRestore("r", ArchiveInfo(1, 1, 0, 1, False)))
    await etcd.apply(FinishRestore("r", 0))
    assert await value(etcd) is None


async def test_consul_reads_need_no_history_but_etcd_reads_do(etcd: EtcdWithFeeds) -> None:
    await etcd.apply(KvPut("a/1", b"1"))
    await load(etcd)
    await etcd.apply(SetHistory(enabled=False))
    hits, read = etcd.replicas.hits, Read(KvGet("a/1"))
    assert await etcd.requests.ask(read, "", 10) == await etcd.cluster.agent_client.request(read)
    with pytest.raises(EtcdError):
        await value(etcd)
    assert etcd.replicas.hits == hits + 1


async def test_reads_fail_without_a_leader_and_bypass_the_replica(etcd: EtcdWithFeeds) -> None:
    await load(etcd)
    etcd.proxy.error = NoLeaderError("no leader")
    with pytest.raises(EtcdError):
        await value(etcd)
    assert etcd.replicas.find("", b"a/1") is None


@pytest.mark.parametrize("limit", ["MAX_BYTES", "MAX_REPLICA_BYTES"])
async def test_replica_that_outgrows_its_memory_is_dropped(
    etcd: EtcdWithFeeds, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(replicas, limit, 10_000)
    await load(etcd)
    await etcd.apply(KvPut("a/1", bytes(10_000)))
    for _ in range(3 * replicas.READS_PER_PAGE):
        assert await value(etcd) == bytes(10_000)
    assert (etcd.replicas.size, etcd.subscriptions) == (0, [])


async def test_large_response_comes_from_the_servers(etcd: EtcdWithFeeds, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica_reads, "MAX_BYTES", 100)
    await load(etcd)
    await etcd.apply(KvPut("a/1", bytes(200)))
    hits = etcd.replicas.hits
    assert (await value(etcd), etcd.replicas.hits) == (bytes(200), hits)


@pytest.mark.parametrize(("reads", "writes", "is_kept"), [(0, 0, False), (10, 0, True), (10, 100, False)])
async def test_rarely_read_replica_is_dropped(etcd: EtcdWithFeeds, reads: int, writes: int, is_kept: bool) -> None:
    await load(etcd)
    etcd.replicas.sweep()
    for _ in range(reads):
        await value(etcd)
    for number in range(writes):
        await etcd.apply(KvPut("a/1", b"%d" % number))
    etcd.replicas.sweep()
    await asyncio.sleep(SETTLE_S)
    assert len(etcd.replicas.feeds) == len(etcd.subscriptions) == is_kept


async def test_refused_feed_is_requested_only_once(etcd: EtcdWithFeeds) -> None:
    etcd.proxy.on_request = refuse_feeds
    await value(etcd)
    etcd.proxy.requests.clear()
    for _ in range(200):
        await value(etcd)
    assert (etcd.replicas.hits, len(etcd.proxy.bodies), etcd.subscriptions) == (0, 201, [])


@pytest.mark.parametrize(
    ("key", "end", "prefix"),
    [
        (b"a/b/c", None, "a/b/"),
        (b"a", None, ""),
        (b"a/b/", b"a/b0", "a/b/"),
        (b"ab", b"ac", "ab"),
        (b"a/b/c", b"a/c", "a/"),
        (b"a/b", b"", ""),
        (b"a/\xff/b", None, "a/"),
    ],
)
def test_directory_of_a_read(key: bytes, end: bytes | None, prefix: str) -> None:
    assert replicas._directory(key, end) == prefix
