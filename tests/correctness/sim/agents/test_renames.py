"""Renames and clones of enrolled agents on hosts with the same machine id, over several minutes."""

import asyncio
import shutil
from dataclasses import replace

import pytest

from coordd.access.builtin import JOIN
from coordd.access.sealing import hash_of
from coordd.messages.acl import AclSetToken
from coordd.messages.command import AclDeleteToken
from coordd_agent.services.persistence import kept_token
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
