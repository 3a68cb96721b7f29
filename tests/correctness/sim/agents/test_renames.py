"""Renames and clones of enrolled agents on hosts with the same machine id, over several minutes."""

import asyncio
import shutil
from dataclasses import replace

import pytest

from coordd.access.builtin import JOIN
from coordd.access.sealing import hash_of
from coordd.messages.acl import AclSetToken
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost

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


@pytest.mark.parametrize("names", [("h2", "h1", "h2"), ("h2", "h2", "h1"), ("h2", "h3", "h2")], ids="-".join)
async def test_host_returns_to_its_previous_name(cluster: SimulatedCluster, names: tuple[str, ...]) -> None:
    host = await start_original(cluster)
    for name in names:
        await host.stop()
        host.settings = replace(host.settings, node=name)
        await host.start()
        await asyncio.sleep(20)
        checks = (await host.http("GET", "/v1/health/state/any", token=cluster.token)).json
        assert [(check["Node"], check["Status"]) for check in checks if check["Node"] != "s1"] == [(name, "passing")]
        assert (await host.client().info()).figures["problem"] == ""
