"""A renamed host has the tags that its former node would have had after a restart."""

import asyncio
from dataclasses import replace

import pytest

from coordd.messages.command import Register, ServiceDefinition
from coordd.server.settings import ClientSettings
from tests.correctness.sim.agents.host import SimulatedHost
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.fixtures import StartCluster
from tests.unit.agent.support.whole_agent import register, save

pytestmark = pytest.mark.slow

FULL_SYNC_S = 70


async def set_tag(host: SimulatedHost, tag: str) -> None:
    await register(host, "pg", Tags=[tag], EnableTagOverride=True)


async def override(cluster: UnitCluster, node: str, tag: str, *, has_flag: bool = True) -> None:
    service = ServiceDefinition("pg", "pg", tags=(tag,), enable_tag_override=has_flag)
    await cluster.client().write(Register(node, "", services=(service,), skip_node_update=True))


async def start_as(host: SimulatedHost, name: str) -> None:
    host.settings = replace(host.settings, node=name)
    await host.start()


async def assert_keeps(cluster: UnitCluster, node: str, tag: str) -> None:
    for seconds in (20, FULL_SYNC_S):
        await asyncio.sleep(seconds)
        entry = cluster.entry(node)
        assert entry is not None
        assert entry.node.address == cluster.hosts["h1"].settings.address
        assert [info.service.tags for info in entry.services] == [(tag,)]


@pytest.mark.parametrize("name", ["h1", "h2"])
async def test_override_with_earlier_tags_of_the_agent_is_kept(cluster: UnitCluster, name: str) -> None:
    host = await cluster.start_agent("h1")
    await set_tag(host, "replica")
    await set_tag(host, "primary")
    await override(cluster, "h1", "replica")
    await host.stop()
    await start_as(host, name)
    await assert_keeps(cluster, name, "replica")


@pytest.mark.parametrize("name", ["h1", "h2"])
async def test_override_that_omits_the_flag_is_kept(cluster: UnitCluster, name: str) -> None:
    host = await cluster.start_agent("h1")
    await set_tag(host, "primary")
    await host.stop()
    await override(cluster, "h1", "replica", has_flag=False)
    await start_as(host, name)
    await assert_keeps(cluster, name, "replica")


@pytest.mark.parametrize("restores", ["before", "after"])
async def test_restore_does_not_revive_replaced_tags(cluster: UnitCluster, restores: str) -> None:
    host = await cluster.start_agent("h1")
    await set_tag(host, "primary")
    restore = await save(cluster)
    await set_tag(host, "replica")
    await host.stop()
    if restores == "before":
        await restore()
    await start_as(host, "h2")
    if restores == "after":
        await asyncio.sleep(5)
        await restore()
    await assert_keeps(cluster, "h2", "replica")


@pytest.mark.parametrize("is_renewed", [False, True])
async def test_tags_of_a_failed_node_with_the_new_name_are_replaced(
    start_cluster: StartCluster, is_renewed: bool
) -> None:
    cluster = await start_cluster(clients=ClientSettings())  # nodes can fail
    host, failed = await cluster.start_agent("h1"), await cluster.start_agent("h2")
    for each in (host, failed):
        await set_tag(each, "primary")
    await override(cluster, "h1", "replica")
    await failed.kill()
    await asyncio.sleep(60)
    await host.stop()
    if is_renewed:
        cluster.partition(["h1"], cluster.servers)
    await start_as(host, "h2")
    if is_renewed:
        await set_tag(host, "primary")
        cluster.network.heal()
    await assert_keeps(cluster, "h2", "primary" if is_renewed else "replica")
    assert cluster.entry("h1") is None
    await override(cluster, "h2", "primary")
    await host.kill()
    await host.start()
    await assert_keeps(cluster, "h2", "primary")
