"""The disk cache, from which a restarted agent answers while no server is reachable."""

import asyncio
import json
import stat
from pathlib import Path

import pytest

from coordd.errors import NoLeaderError
from coordd.messages.command import CheckDefinition, Register, ServiceDefinition
from coordd.messages.prepared_query import PreparedQuery, PutPreparedQuery
from coordd.messages.query import ServiceHealth
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.settings import CacheSettings
from coordd_agent.views import disk_cache
from coordd_agent.views.disk_cache import FILE, LastKnown
from coordd_agent.views.dns_pins import DnsPins
from coordd_agent.views.table import Subscriptions
from tests.support.policies import native_policy, prefix
from tests.support.waiting import eventually
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.tasks import running

WEB, LENT = ServiceHealth("web"), ServiceHealth("web", prepared="q1")


class DiskCacheComponents:
    def __init__(
        self, cluster: UnitCluster, directory: Path, group: asyncio.TaskGroup, token: str = "dns-secret"
    ) -> None:
        self.client = cluster.client(token)
        self.was_claimed = self.was_claimed_before = False
        self.cache = DnsPins(Subscriptions(self.client, group.create_task), CacheSettings())
        self.authorizers = Authorizers(self.client)
        self.known = LastKnown(
            directory, self.cache, self.authorizers, lambda: (token, {token, "own"}), self.client, self
        )


async def run_once(cluster: UnitCluster, directory: Path, *queries: ServiceHealth) -> None:
    """Run an agent until it has saved its views, and then disconnect the server."""
    await cluster.enable_acls()
    for token in ("dns-secret", "own"):
        await cluster.put_token(token, {"service_prefix": {"": "read"}, "node_prefix": {"": "read"}})
    check = CheckDefinition("c", "c", "passing", "web", "a password")
    cluster.state.done(
        Register("h2", "10.0.0.2", services=(ServiceDefinition("web", "web", port=80),), checks=(check,))
    )
    cluster.state.done(PutPreparedQuery("q1", PreparedQuery("web", "query")))
    async with running() as group:
        agent = DiskCacheComponents(cluster, directory, group)
        await agent.cache.wait_for([WEB, LENT, *queries])
        assert agent.cache.peek(LENT).entries
        await agent.authorizers.of("own")
        group.create_task(agent.known.run())
        agent.was_claimed = True
        agent.known.changed()
        await eventually(lambda: (directory / FILE).exists())
    await cluster.disconnect()


@pytest.mark.parametrize("field", ["rules", "large_rules"], ids=["this version", "file of 0.9"])
async def test_large_policy_is_restored(cluster: UnitCluster, tmp_path: Path, field: str) -> None:
    await cluster.enable_acls()
    await cluster.put_token("own", json.loads(native_policy(1_000)))
    async with running() as group:
        agent = DiskCacheComponents(cluster, tmp_path, group)
        await agent.authorizers.of("own")
        group.create_task(agent.known.run())
        agent.known.changed()
        await eventually(lambda: (tmp_path / FILE).exists())
    await cluster.disconnect()
    saved = json.loads((tmp_path / FILE).read_text())
    (tmp_path / FILE).write_text(json.dumps(saved | {"rules": {}} | {field: saved["rules"]}))
    async with running() as group:
        agent = DiskCacheComponents(cluster, tmp_path, group)
        agent.known.restore()
        assert (await agent.authorizers.of("own")).allows("key", prefix(999), "write")


async def test_views_and_permissions_survive_a_restart_without_servers(cluster: UnitCluster, tmp_path: Path) -> None:
    await run_once(cluster, tmp_path)
    file = tmp_path / FILE
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert not [word for word in ("password", "dns-secret", '"own"', "salt") if word in file.read_text()]
    async with running() as group:
        agent = DiskCacheComponents(cluster, tmp_path, group)
        agent.known.restore()
        assert (agent.client.cluster_id, agent.was_claimed_before) == (cluster.server.cluster_id, True)
        assert agent.cache.peek(WEB).entries[0].node.address == "10.0.0.2"
        assert agent.cache.peek(LENT) == agent.cache.peek(WEB)
        own = await agent.authorizers.of("own")
        assert (own.allows("service", "web", "read"), own.allows("service", "web", "write")) == (True, False)
        await asyncio.sleep(10)
        with pytest.raises(NoLeaderError):
            await agent.authorizers.of("unknown")


async def test_cached_views_are_not_restored_for_another_token(cluster: UnitCluster, tmp_path: Path) -> None:
    await run_once(cluster, tmp_path)
    async with running() as group:
        agent = DiskCacheComponents(cluster, tmp_path, group, token="narrower")
        agent.known.restore()
        assert agent.cache.peek(WEB) is None


async def test_file_is_bounded_and_ignored_if_damaged(
    cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(disk_cache, "MAX_BYTES", 4096)
    for number in range(50):
        cluster.register("big", node=f"n{number}")
    await run_once(cluster, tmp_path, ServiceHealth("big"))
    assert (tmp_path / FILE).stat().st_size < disk_cache.MAX_BYTES
    (tmp_path / FILE).write_text("{")
    async with running() as group:
        agent = DiskCacheComponents(cluster, tmp_path, group)
        agent.known.restore()
        assert agent.cache.peek(WEB) is None
    assert "is not used" in caplog.text
