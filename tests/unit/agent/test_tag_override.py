"""With `enable_tag_override`, the catalog has the tags that were set last, by the agent or by another program."""

import asyncio
import dataclasses
import json
from collections.abc import Callable
from pathlib import Path

import pytest

from coordd.messages.command import Register, ServiceDefinition
from coordd.messages.local import RegisterService
from coordd_agent.services.store import write_durably
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost
from tests.unit.agent.support.whole_agent import NO_FULL_SYNCS, in_catalog, put, register, save

pytestmark = pytest.mark.slow

FILE = "sent-tags.json"


def pg(tag: str) -> ServiceDefinition:
    return ServiceDefinition("pg", "pg", tags=(tag,), enable_tag_override=True)


async def set_tag(host: SimulatedHost, tag: str, source: str = "http") -> None:
    if source == "http":
        await register(host, "pg", Tags=[tag], EnableTagOverride=True)
    elif source == "socket":
        await host.client().request(RegisterService(pg(tag)))
    else:
        write_file(host.settings.services_dir, tag)
        await reload(host)


def write_file(directory: Path, tag: str, **fields: object) -> None:
    service = {"name": "pg", "tags": [tag], "enable_tag_override": True, **fields}
    (directory / "pg.json").write_text(json.dumps({"service": service}))


async def reload(host: SimulatedHost) -> None:
    host.loop.call_soon(host.agent.reload)
    await asyncio.sleep(3)


async def restart(host: SimulatedHost) -> None:
    await host.kill()
    await host.start()


async def override(cluster: SimulatedCluster, tag: str) -> None:
    await cluster.client().write(Register("h1", "", services=(pg(tag),), skip_node_update=True))


async def assert_settles_on(cluster: SimulatedCluster, tag: str) -> None:
    cluster.network.heal()
    await asyncio.sleep(30)
    assert in_catalog(cluster) == {"pg": (tag,)}


@pytest.fixture
async def host(cluster: SimulatedCluster, tmp_path: Path) -> SimulatedHost:
    (directory := tmp_path / "services").mkdir()
    return await cluster.start_agent("h1", sync=NO_FULL_SYNCS, services_dir=directory)


@pytest.mark.parametrize("source", ["http", "socket", "file"])
@pytest.mark.parametrize("restarts", ["before", "after"])
async def test_tags_that_change_in_an_outage_reach_the_catalog(
    cluster: SimulatedCluster, host: SimulatedHost, source: str, restarts: str
) -> None:
    await set_tag(host, "master", source)
    assert await host.resolve("master.pg.service.coord")
    cluster.partition(["h1"], cluster.servers)
    if restarts == "before":
        await restart(host)
    await set_tag(host, "replica", source)
    if restarts == "after":
        await restart(host)
    await assert_settles_on(cluster, "replica")


async def test_own_dns_has_the_tags_that_change_in_an_outage(cluster: SimulatedCluster, host: SimulatedHost) -> None:
    await set_tag(host, "master")
    assert await host.resolve("master.pg.service.coord")
    cluster.partition(["h1"], cluster.servers)
    await set_tag(host, "replica")
    assert not await host.resolve("master.pg.service.coord")


@pytest.mark.parametrize("was_overridable", [True, False])
async def test_tags_that_change_while_the_agent_is_stopped_reach_the_catalog(
    cluster: SimulatedCluster, host: SimulatedHost, was_overridable: bool
) -> None:
    write_file(host.settings.services_dir, "master", enable_tag_override=was_overridable)
    await reload(host)
    await host.kill()
    write_file(host.settings.services_dir, "replica")
    await host.start()
    await assert_settles_on(cluster, "replica")


@pytest.mark.parametrize("source", ["http", "socket"])
@pytest.mark.parametrize("is_cut_off", [False, True])
async def test_unchanged_registration_renews_the_tags(
    cluster: SimulatedCluster, host: SimulatedHost, source: str, is_cut_off: bool
) -> None:
    await set_tag(host, "starting", source)
    await override(cluster, "master")
    if is_cut_off:
        cluster.partition(["h1"], cluster.servers)
    await set_tag(host, "starting", source)
    if is_cut_off:
        await restart(host)
    await assert_settles_on(cluster, "starting")


@pytest.mark.parametrize("source", ["http", "file"])
@pytest.mark.parametrize("record", ["intact", "missing", "damaged"])
async def test_restart_and_reload_keep_overridden_tags(
    cluster: SimulatedCluster, host: SimulatedHost, source: str, record: str
) -> None:
    await set_tag(host, "starting", source)
    await override(cluster, "master")
    await host.stop()
    if record == "missing":
        (host.settings.data_dir / FILE).unlink(missing_ok=True)
    elif record == "damaged":
        (host.settings.data_dir / FILE).write_text("{")
    await host.start()
    await reload(host)
    await restart(host)
    await assert_settles_on(cluster, "master")


async def test_record_from_before_a_rollback_is_ignored(cluster: SimulatedCluster, host: SimulatedHost) -> None:
    """The previous release leaves the file as it is."""
    await host.stop()
    outdated = (path := host.settings.data_dir / FILE).read_bytes()
    await host.start()
    await set_tag(host, "starting")
    await override(cluster, "master")
    await host.stop()
    path.write_bytes(outdated)
    await host.start()
    await assert_settles_on(cluster, "master")


@pytest.mark.parametrize("is_demoted", [False, True])
async def test_restore_keeps_overridden_tags_but_none_that_the_agent_has_replaced(
    cluster: SimulatedCluster, host: SimulatedHost, is_demoted: bool
) -> None:
    await set_tag(host, "master" if is_demoted else "starting")
    await override(cluster, "master")
    restore = await save(cluster)
    if is_demoted:
        await set_tag(host, "replica")
    await restore()
    await assert_settles_on(cluster, "replica" if is_demoted else "master")


async def test_restore_does_not_revive_tags_from_before_a_deregistration(
    cluster: SimulatedCluster, host: SimulatedHost
) -> None:
    """Patroni deregisters a stopped database, and registers it again with its new role."""
    await set_tag(host, "master")
    restore = await save(cluster)
    await put(host, "service/deregister/pg")
    await restart(host)
    await set_tag(host, "replica")
    await restore()
    await assert_settles_on(cluster, "replica")


async def test_hanging_write_of_the_record_does_not_freeze_health(
    cluster: SimulatedCluster, host: SimulatedHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    def hang_writes(executor: None, call: Callable[..., object], *args: object) -> asyncio.Future[object]:
        is_write = write_durably in (call, *getattr(call, "args", ()))
        return loop.create_future() if is_write else run_in_executor(executor, call, *args)

    await register(host, "web", "alive")
    await set_tag(host, "master")
    loop = asyncio.get_running_loop()
    run_in_executor = loop.run_in_executor
    with monkeypatch.context() as patch:
        patch.setattr(type(loop), "run_in_executor", staticmethod(hang_writes))
        registration = asyncio.create_task(set_tag(host, "master"))
        await asyncio.sleep(1)
    await put(host, "check/fail/alive")
    await asyncio.sleep(5)
    assert in_catalog(cluster)["alive"] == "critical"
    await registration


async def test_full_sync_keeps_overridden_tags(cluster: SimulatedCluster, host: SimulatedHost) -> None:
    host.settings = dataclasses.replace(host.settings, sync=dataclasses.replace(NO_FULL_SYNCS, interval_s=5.0))
    await restart(host)
    await set_tag(host, "starting")
    await override(cluster, "master")
    await assert_settles_on(cluster, "master")
