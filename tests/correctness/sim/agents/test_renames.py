"""Renames and clones of enrolled agents on hosts with the same machine id, over several minutes."""

import asyncio
import itertools
import shutil
import time
from dataclasses import replace

import pytest

from coordd.access.authorizer import ALLOW_ALL
from coordd.access.builtin import JOIN
from coordd.access.sealing import hash_of
from coordd.messages import drain
from coordd.messages.acl import AclSetToken
from coordd.messages.command import AclDeleteToken, Register, ServiceDefinition, SetDrain
from coordd.messages.query import Checks, Health, ListChecks, ServiceHealth
from coordd_agent.services.persistence import kept_token
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost
from tests.support.state.harness import result_of

pytestmark = pytest.mark.slow


def add_host(cluster: SimulatedCluster, name: str, join_token: str) -> SimulatedHost:
    file = cluster.directory / f"{name}.join"
    file.touch(0o600)
    file.write_text(join_token)
    return cluster.add_host(name, "", join_token_file=file)


async def start_original(cluster: SimulatedCluster) -> SimulatedHost:
    await cluster.enable_acls()
    await cluster.client().write(AclSetToken("join", hash_of("valid"), method=JOIN))
    host = add_host(cluster, "h1", "valid")
    await host.start()
    await asyncio.sleep(3)
    return host


@pytest.mark.extended
@pytest.mark.parametrize(("join_token", "status"), [("valid", 200), ("expired", 503)])
async def test_clone_does_not_wait_for_its_original_to_fail(
    cluster: SimulatedCluster, join_token: str, status: int
) -> None:
    original, clone = await start_original(cluster), add_host(cluster, "h2", join_token)
    shutil.copytree(original.settings.data_dir, clone.settings.data_dir)
    await clone.start()
    await asyncio.sleep(150)
    await original.kill()
    await clone.kill()
    await clone.start()
    await asyncio.sleep(30)
    node = (await clone.http("GET", "/v1/catalog/node/h1", token=cluster.token)).json["Node"]
    assert node["Address"] == original.settings.address
    assert (await clone.http("GET", "/v1/coordd/ready")).status == status


@pytest.mark.parametrize(("name", "removed"), [("H1", ""), ("h2", "token"), ("h2", "node-name"), ("h2", "runs")])
async def test_renamed_host_registers_despite_a_missing_file(
    cluster: SimulatedCluster, name: str, removed: str, caplog: pytest.LogCaptureFixture
) -> None:
    host = await start_original(cluster)
    await host.stop()
    if removed:
        (host.settings.data_dir / removed).unlink()
    host.settings = replace(host.settings, node=name)
    await host.start()
    await asyncio.sleep(20)
    checks = (await host.http("GET", f"/v1/health/node/{name}", token=cluster.token)).json
    assert [(check["Node"], check["Status"]) for check in checks] == [(name, "passing")]
    assert (await host.client().info()).figures["problem"] == ""
    if removed != "token":  # without it, the former node may be another host's
        assert "has the address" not in caplog.text


async def test_renaming_back_does_not_revive_a_deleted_token(cluster: SimulatedCluster) -> None:
    host = await start_original(cluster)
    secret = kept_token(host.settings.data_dir)
    accessor = (await host.http("GET", "/v1/acl/token/self", token=secret)).json["AccessorID"]

    async def rename(name: str) -> None:
        await host.stop()
        host.settings = replace(host.settings, node=name)
        await host.start()
        await asyncio.sleep(20)
        checks = (await host.http("GET", "/v1/health/state/any", token=cluster.token)).json
        assert [(check["Node"], check["Status"]) for check in checks if check["Node"] != "s1"] == [(name, "passing")]
        assert (await host.client().info()).figures["problem"] == ""

    await rename("h2")
    saved = (host.settings.data_dir / "rename.json").read_text()
    await cluster.client().write(AclDeleteToken(accessor))
    await rename("h1")
    assert (await host.http("GET", "/v1/acl/token/self", token=secret)).status == 403
    assert secret not in saved  # a clone or an earlier release would enrol it


def drains_of(cluster: SimulatedCluster, node: str) -> dict[str, str]:
    checks = result_of(cluster.leader.machine, Checks, ListChecks(node), ALLOW_ALL).checks
    return drain.reasons(info.check for info in checks)


async def register_web(cluster: SimulatedCluster, host: SimulatedHost) -> None:
    assert (await host.http("PUT", "/v1/agent/service/register", {"Name": "web"}, token=cluster.token)).status == 200


def healthy_nodes(cluster: SimulatedCluster) -> list[str]:
    entries = result_of(cluster.leader.machine, Health, ServiceHealth("web"), ALLOW_ALL).entries
    return [entry.node.node for entry in entries if entry.status != "critical"]


@pytest.mark.parametrize("service_id", ["", "web"])
@pytest.mark.parametrize(("name", "enrols"), list(itertools.product(["h2", "H1"], [False, True])))
async def test_renamed_host_keeps_its_drains(
    cluster: SimulatedCluster, name: str, enrols: bool, service_id: str
) -> None:
    host = await (start_original(cluster) if enrols else cluster.start_agent("h1"))
    await register_web(cluster, host)
    await cluster.client().write(SetDrain("h1", service_id, "repair"))
    await host.stop()
    await asyncio.sleep(20)  # the former node has failed, so the agent may remove it at once
    host.settings = replace(host.settings, node=name)
    starting, deadline = asyncio.create_task(host.start()), time.monotonic() + 10
    while not (starting.done() and drains_of(cluster, name)) and time.monotonic() < deadline:
        assert not healthy_nodes(cluster)
        await asyncio.sleep(0.001)
    await starting
    await asyncio.sleep(20)
    assert drains_of(cluster, name) == {service_id: "repair"}
    assert (await host.http("GET", "/v1/catalog/node/h1", token=cluster.token)).json is None or name == "H1"
    await cluster.client().write(SetDrain(name, service_id))
    await host.kill()
    await host.start()
    await asyncio.sleep(20)
    assert healthy_nodes(cluster) == [name]


async def test_drain_of_an_absent_instance_outlasts_a_rename_and_a_restart(cluster: SimulatedCluster) -> None:
    host = await cluster.start_agent("h1")
    await register_web(cluster, host)
    await cluster.client().write(SetDrain("h1", "web", "repair"))
    await host.http("PUT", "/v1/agent/service/deregister/web")
    for name in ("h2", "h2", "h3"):
        await host.kill()
        host.settings = replace(host.settings, node=name)
        await host.start()
        await asyncio.sleep(5)
    await register_web(cluster, host)
    assert drains_of(cluster, "h3") == {"web": "repair"}
    assert not healthy_nodes(cluster)


@pytest.mark.parametrize("name", ["h2", "H1"])
@pytest.mark.parametrize("is_enrolled", [False, True])
async def test_overridden_tags_survive_a_rename(cluster: SimulatedCluster, name: str, is_enrolled: bool) -> None:
    async def register(service: str, tag: str) -> None:
        body = {"Name": service, "Tags": [tag], "EnableTagOverride": True}
        assert (await host.http("PUT", "/v1/agent/service/register", body, token=cluster.token)).status == 200

    def tags() -> list[tuple[str, tuple[str, ...]]]:
        results = (result_of(cluster.leader.machine, Health, ServiceHealth(each), ALLOW_ALL) for each in "ab")
        return [(entry.node.node, entry.service.service.tags) for result in results for entry in result.entries]

    host = await (start_original(cluster) if is_enrolled else cluster.start_agent("h1"))
    for service in "ab":
        await register(service, "primary")
        demoted = ServiceDefinition(service, service, ("replica",), enable_tag_override=True)
        await cluster.client().write(Register("h1", "", services=(demoted,), skip_node_update=True))
    await host.stop()
    host.settings = replace(host.settings, node=name)
    await host.start()
    await asyncio.sleep(20)
    assert tags() == [(name, ("replica",))] * 2
    await register("b", "primary")
    await asyncio.sleep(120)
    assert tags() == [(name, ("replica",)), (name, ("primary",))]
