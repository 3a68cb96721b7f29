"""A whole agent repairs its catalog entry after a restore, and removes services that its token can't read."""

import asyncio
import dataclasses

import pytest

from coordd.messages.command import AclDeleteToken, Deregister, KvPut, Register, ServiceDefinition
from coordd.messages.query import Catalog, Coordinates, ListCoordinates, NodeCatalog
from coordd.server.requests import client_handler
from coordd.services.check_kinds import NODE_CHECK
from coordd.state import pages
from coordd_agent.catalog.anti_entropy import AntiEntropy, Pushed
from coordd_agent.catalog.heartbeats import MIN_REPORT_INTERVAL_S
from coordd_agent.catalog.written_ids import FILE
from tests.correctness.sim.agents.cluster import SimulatedCluster, accessor_of
from tests.correctness.sim.agents.host import SimulatedHost
from tests.support.seeds import seeded_rng
from tests.support.waiting import eventually
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.whole_agent import (
    AGENT_RULES,
    NO_FULL_SYNCS,
    OWNER,
    in_catalog,
    put,
    register,
    save,
    start_agent,
)

pytestmark = pytest.mark.slow


async def is_token_known(host: SimulatedHost) -> bool:
    """Make the agent look up the token, which it can't do while it is cut off."""
    return (await host.http("GET", "/v1/agent/services", token=OWNER)).status == 200


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("reads", ["all services", "no service"])
@pytest.mark.parametrize("event", ["nothing", "new leader", "cut off", "stopped", "twice"])
async def test_restore_is_repaired_without_a_periodic_sync(event: str, reads: str) -> None:
    async with SimulatedCluster(3) as cluster:
        host = await start_agent(cluster, reads)
        await register(host, "db", "db-alive", "db-old", Tags=["primary"])
        await register(host, "old", "old-alive")
        restore = await save(cluster)
        await register(host, "db", "db-alive", Tags=["replica"])
        await put(host, "check/fail/db-alive")
        await put(host, "service/deregister/old")
        await register(host, "new")
        expected = {"db": ("replica",), "db-alive": "critical", "new": ()}
        await eventually(lambda: in_catalog(cluster) == expected)
        if event == "stopped":
            await host.stop()
        elif event in ("new leader", "cut off"):
            cluster.partition(["h1"], cluster.servers)
        await restore()
        if event == "new leader":
            cluster.leader.crash()
            await eventually(lambda: cluster.has_leader)
        elif event == "cut off":
            await asyncio.sleep(8.0)
        elif event == "stopped":
            await host.start()
        elif event == "twice":
            await eventually(lambda: in_catalog(cluster) == expected)
            await restore()
        cluster.network.heal()
        await eventually(lambda: in_catalog(cluster) == expected)


@pytest.mark.parametrize("reads", AGENT_RULES)
async def test_catalog_follows_random_changes_whatever_the_agent_may_read(cluster: UnitCluster, reads: str) -> None:
    rng, host = seeded_rng(), await start_agent(cluster, reads)
    services: dict[str, list[str]] = {}
    restore = await save(cluster)
    for _ in range(25):
        await eventually(lambda: is_token_known(host))
        if rng.random() < 0.3:
            cluster.partition(["h1"], cluster.servers)
        name = rng.choice("abc")
        if name in services and rng.random() < 0.5:
            del services[name]
            await put(host, f"service/deregister/{name}")
        else:
            services[name] = rng.sample([f"{name}1", f"{name}2"], rng.randrange(3))
            await register(host, name, *services[name])
        match rng.choice(["reload", "reload", "restart", "save", "restore"]):
            case "reload":
                host.loop.call_soon(host.agent.reload)
            case "restart":
                await host.kill()
                await host.start()
            case "save":
                restore = await save(cluster)
            case _:
                await restore()
        cluster.network.heal()
        expected = dict.fromkeys(services, ()) | {key: "passing" for keys in services.values() for key in keys}
        await eventually(lambda expected=expected: in_catalog(cluster) == expected)


@pytest.mark.parametrize("reads", ["all services", "one service"])
async def test_entry_that_exceeds_one_response_is_synced(
    cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch, reads: str
) -> None:
    monkeypatch.setattr(pages, "MAX_BYTES", 20_000)
    host = await start_agent(cluster, reads)
    expected: dict[str, object] = {"db": ("replica",), "db-alive": "passing"}
    for key in ("a0", "a1", "a2", "a3"):
        checks = [{"CheckID": f"{key}-{n}", "TTL": "1h", "Status": "passing", "Notes": "x" * 1000} for n in range(60)]
        await register(host, "a", ID=key, Checks=checks)
        expected |= {key: ()} | {check["CheckID"]: "passing" for check in checks}
    await register(host, "gone")
    await register(host, "a", "db-alive", ID="db", Tags=["primary"], EnableTagOverride=True)
    demoted = ServiceDefinition("db", "a", tags=("replica",), enable_tag_override=True)
    cluster.state.done(Register("h1", "", services=(demoted,), skip_node_update=True))
    restore = await save(cluster)
    monkeypatch.setattr(client_handler, "MAX_FRAME_BYTES", 150_000)
    await host.stop()  # this puts the node into maintenance
    await host.start()
    await put(host, "check/fail/a3-0")
    await put(host, "service/deregister/gone")
    expected["a3-0"] = "critical"
    await asyncio.sleep(10.0)
    assert in_catalog(cluster) == expected
    await put(host, "service/deregister/a0")
    await put(host, "check/deregister/a1-0")
    await restore()
    expected = {key: value for key, value in expected.items() if not key.startswith(("a0", "a1-0"))}
    await asyncio.sleep(10.0)
    assert in_catalog(cluster) == expected


@pytest.mark.parametrize("name", ["H1", "other"])
async def test_renamed_node_keeps_its_services(cluster: UnitCluster, name: str) -> None:
    host = await cluster.start_agent("h1", sync=NO_FULL_SYNCS)
    await register(host, "web", "web-alive")
    await host.stop()
    host.settings = dataclasses.replace(host.settings, node=name)
    await host.start()
    await asyncio.sleep(5.0)
    (entry,) = cluster.state.get(Catalog, NodeCatalog(name)).entries
    assert (entry.node.node, [info.service.id for info in entry.services]) == (name, ["web"])
    assert [info.check.id for info in entry.checks] == [NODE_CHECK, "web-alive"]


async def test_report_reaches_only_checks_that_were_registered_with_its_id(cluster: UnitCluster) -> None:
    host = await start_agent(cluster, "all services")
    for name, check in (("api", "health:api"), ("db", "health"), ("web", "health")):
        await register(host, name, check)
    await host.stop()
    await host.start()
    await put(host, "check/fail/health")
    expected = {"health:api": "passing", "health": "critical", "health:web": "critical"}
    await eventually(lambda: in_catalog(cluster).items() >= expected.items())
    for name in ("db", "web"):
        await put(host, f"service/deregister/{name}")
    assert (await host.http("PUT", "/v1/agent/check/deregister/health", token=OWNER)).status == 404
    await register(host, "api", "health:api", "health")
    assert in_catalog(cluster) == {"api": (), "health:api": "passing", "health": "passing"}


async def test_unreadable_service_that_no_token_may_update_leaves_when_it_fails(cluster: UnitCluster) -> None:
    host = await start_agent(cluster, "no service")
    await register(host, "db", "db-alive")
    cluster.state.done(AclDeleteToken(accessor_of(OWNER)))
    host.loop.call_soon(host.agent.reload)
    await asyncio.sleep(70.0)  # the backoff reaches its maximum
    assert in_catalog(cluster) == {"db": (), "db-alive": "passing"}
    await host.http("PUT", "/v1/agent/check/fail/db-alive", token=cluster.token)
    await eventually(lambda: in_catalog(cluster) == {}, timeout_s=15.0)


@pytest.mark.parametrize("reads", AGENT_RULES)
async def test_damaged_file_of_written_ids_is_replaced(
    cluster: UnitCluster, reads: str, caplog: pytest.LogCaptureFixture
) -> None:
    host = await start_agent(cluster, reads)
    await register(host, "db")
    await host.stop()
    path, is_filtered = host.settings.data_dir / FILE, reads != "all services"
    assert path.exists() == is_filtered == ("may not read all services" in caplog.text)
    path.write_text("{")
    await host.start()
    await put(host, "service/deregister/db")
    await eventually(lambda: in_catalog(cluster) == {})
    assert f"{FILE} is not used" in caplog.text


@pytest.mark.parametrize("reads", ["all services", "no service"])
async def test_killed_agent_is_ready_although_its_first_view_precedes_its_last_write(
    cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch, reads: str
) -> None:
    """A follower may not have applied that write yet, and sends no further view if no visible check has changed."""
    host = await start_agent(cluster, reads)
    await register(host, "db", "db-alive")
    await host.kill()
    push = AntiEntropy.push

    async def push_ahead_of_the_server(self: AntiEntropy, timeout_s: float) -> Pushed:
        await push(self, timeout_s)
        return Pushed(cluster.server.machine.applied + 1, "")

    monkeypatch.setattr(AntiEntropy, "push", push_ahead_of_the_server)
    start = cluster.spawn(host.start())
    await asyncio.sleep(1)
    await cluster.apply(KvPut("unrelated", b""))
    await asyncio.sleep(1)
    assert start.done()


async def test_coordinate_is_written_again_after_the_node_was_deregistered(cluster: UnitCluster) -> None:
    def has_coordinate() -> bool:
        return bool(cluster.state.get(Coordinates, ListCoordinates()).nodes)

    await cluster.start_agent()
    await asyncio.sleep(2 * MIN_REPORT_INTERVAL_S)
    assert has_coordinate()
    cluster.state.done(Deregister("h1"))
    assert not has_coordinate()
    await asyncio.sleep(2 * MIN_REPORT_INTERVAL_S)
    assert has_coordinate()
