"""A client's compaction, together with the history's own retention."""

import pytest

from coordd.messages.keyspace import CompactHistory, GetHistory, HistoryInfo, KvChange, Put, SetHistory
from coordd_agent.etcd.errors import EtcdError
from coordd_agent.etcd.kv import _is_compacted_by_client
from tests.support.state.harness import StateHarness
from tests.unit.agent.etcd.served import EtcdApi
from tests.unit.agent.etcd.watch_client import WatchStream, put
from tests.unit.agent.etcd.with_feeds import EtcdWithFeeds
from tests.unit.agent.support.cluster import UnitCluster

pytestmark = pytest.mark.slow

WRITES = 300
"""Enough to trigger retention, which runs every 256 events."""


async def put_many(etcd: EtcdApi, size: int = 1) -> list[int]:
    return [(await etcd.call("Put", key=b"a", value=bytes(size))).header.revision for _ in range(WRITES)]


@pytest.mark.parametrize(("keep_ms", "size"), [(0, 1), (300_000, 20_000)], ids=["age", "size"])
async def test_compaction_succeeds_after_retention_dropped_the_revision(etcd: EtcdApi, keep_ms: int, size: int) -> None:
    """Every five minutes, Kubernetes compacts to the revision of its previous round."""
    etcd.state.done(SetHistory(keep_ms=keep_ms, keep_bytes=1 << 20))
    revisions = await put_many(etcd, size)
    for _ in range(2):
        old = revisions[0]
        revisions = await put_many(etcd, size)
        with pytest.raises(EtcdError, match="has been compacted"):
            await etcd.call("Range", key=b"a", revision=old)
        assert (await etcd.call("Compact", revision=old)).header.revision == revisions[-1]
        assert (await etcd.call("Range", key=b"a", revision=revisions[-2])).count == 1


@pytest.mark.parametrize("keep_ms", [0, 300_000], ids=["dropped", "retained"])
async def test_header_has_a_readable_revision_after_writes_of_other_agents(etcd: EtcdApi, keep_ms: int) -> None:
    etcd.state.done(SetHistory(keep_ms=keep_ms))
    last_seen = (await etcd.call("Put", key=b"a")).header.revision
    for _ in range(2 * WRITES):
        etcd.state.run(KvChange(Put("a", b"")))
    header = (await etcd.call("Compact", revision=last_seen + 1)).header
    assert (await etcd.call("Range", key=b"a", revision=header.revision)).count == 1


async def test_repeated_compaction_is_refused(etcd: EtcdApi) -> None:
    revisions = await put_many(etcd)
    await etcd.call("Compact", revision=revisions[-1])
    await put_many(etcd)
    for revision in (revisions[0], revisions[-1]):
        with pytest.raises(EtcdError, match="has been compacted"):
            await etcd.call("Compact", revision=revision)


@pytest.mark.parametrize(("revision", "error"), [(-1, "has been compacted"), (10**9, "future revision")])
async def test_revision_that_never_existed_is_refused(etcd: EtcdApi, revision: int, error: str) -> None:
    await etcd.call("Put", key=b"a")
    with pytest.raises(EtcdError, match=error):
        await etcd.call("Compact", revision=revision)


def test_client_compaction_is_recognized_until_retention_passes_it() -> None:
    state = StateHarness()
    state.raise_level()
    state.done(SetHistory())

    def write_after(seconds: int) -> HistoryInfo:
        state.tick(seconds)
        for _ in range(WRITES):
            state.run(KvChange(Put("a", b"")))
        return state.get(HistoryInfo, GetHistory())

    revision = write_after(0).revision
    state.done(CompactHistory(revision))
    history = write_after(120)
    assert history.begins == revision
    assert _is_compacted_by_client(history)
    assert not _is_compacted_by_client(write_after(200))
    state.close()


@pytest.mark.parametrize("api", [EtcdApi, EtcdWithFeeds])
@pytest.mark.parametrize("end", [b"", b"peers0"], ids=["key", "range"])
async def test_quiet_watch_resumes_at_its_own_put_until_a_client_compacts(
    cluster: UnitCluster, api: type[EtcdApi], end: bytes
) -> None:
    """Until its first event, etcd's Go client resumes at the revision of `created`, not after it."""
    etcd = api(cluster)
    etcd.state.done(SetHistory(keep_ms=0))
    start = await put(etcd, b"peers/a", b"own")
    await put_many(etcd)
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"peers/a", range_end=end, start_revision=start)
        assert await stream.values(1) == [b"own"]
        last = await put(etcd, b"peers/a", b"next")
        assert await stream.values(1) == [b"next"]
        assert (await stream.progress()).header.revision == last
        await etcd.call("Compact", revision=last)
        await stream.create(key=b"peers/a", range_end=end, start_revision=start)
        assert (await stream.next()).compact_revision
