"""`PUT /v1/snapshot` into a cluster whose index is below the backup's."""

import io
from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from coordd.backups import archive_file
from coordd.backups.with_groups import read_backup
from coordd.client.recipes import archives
from coordd.messages.command import Command, CreateSession, Failure, KvPut
from coordd.messages.keyspace import SetHistory
from coordd.messages.lock import AcquireLocks, ReleaseLocks, WantedLock
from tests.unit.agent.consul.served import ConsulApi

pytestmark = pytest.mark.usefixtures("real_io")

SESSION = "0b9d6c3e-54f1-4a7e-9c28-e3d1f7a65b40"
LOCK = AcquireLocks(SESSION, (WantedLock("job"),))
USES: dict[str, list[Command]] = {
    "a lock of Consul's": [KvPut("job/.lock", b"", acquire=SESSION)],
    "a held lock": [LOCK],
    "a released lock": [LOCK, ReleaseLocks(SESSION, ("job",))],
    "revisions": [SetHistory()],
}


async def saved_over_http(consul: ConsulApi) -> bytes:
    return (await consul.get("/v1/snapshot")).body


async def saved_by_0_9_coordctl(consul: ConsulApi) -> bytes:
    """Return a backup with all tables, whose metadata does not say whether indexes are in use."""
    writer, out = archive_file.ArchiveWriter(io.BytesIO()), io.BytesIO()
    writer.finish(await consul.cluster.agent_client.follow(archives.save(writer, whole=True)), out)
    return out.getvalue()


def from_lost_cluster(content: bytes) -> bytes:
    """Give a backup another cluster's id, and a higher index."""
    with ExitStack() as stack:
        archive, out = read_backup(io.BytesIO(content), stack).first, io.BytesIO()
        state = stack.enter_context(archive.extract(range(archive.meta.size)))
        archive_file.write(out, replace(archive.meta, index=10_000, cluster_id="lost"), state)
    return out.getvalue()


@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize("use", USES)
async def test_snapshot_is_refused_only_if_it_lowers_indexes_that_are_in_use(
    consul: ConsulApi, use: str, is_old: bool
) -> None:
    state = consul.cluster.state
    for command in (KvPut("a", b"then"), CreateSession(SESSION, node="", ttl_ms=3_600_000, node_checks=()), *USES[use]):
        assert not isinstance(state.run(command), Failure)
    saved = await (saved_by_0_9_coordctl if is_old else saved_over_http)(consul)
    state.done(KvPut("a", b"now"))
    response = await consul.put("/v1/snapshot", from_lost_cluster(saved))
    value = (await consul.get("/v1/kv/a?raw")).body
    if use == "a lock of Consul's":
        assert (response.status, value) == (200, b"then")
    else:
        assert (response.status, value) == (500, b"now")
        assert "coordctl operator recover --from" in response.text
        assert (await consul.put("/v1/snapshot", saved)).status == 200
