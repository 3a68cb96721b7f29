"""While the servers' disks are full, changes of a check's status still reach the catalog."""

import asyncio

import pytest

from coordd.errors import BusyError
from coordd.messages.command import CheckDefinition, CheckStatus, Register
from coordd.messages.query import Checks, ListChecks
from coordd.server.consensus.node import Node
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.whole_agent import in_catalog, put, register, start_agent

pytestmark = pytest.mark.slow

SETTLE_S = 30


def fill_disks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Node, "lacks_space", lambda self: True)


def output_of(cluster: UnitCluster, check_id: str) -> str:
    (info,) = cluster.state.get(Checks, ListChecks(ids=(check_id,))).checks
    return info.check.output


@pytest.mark.parametrize("reads", ["all services", "one service"])
async def test_status_changes_in_both_directions_and_the_rest_follows(
    cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch, reads: str
) -> None:
    host = await start_agent(cluster, reads)
    check = {"CheckID": "alive", "TTL": "1h", "DeregisterCriticalServiceAfter": "1h"}
    await register(host, "a", Checks=[check])
    await put(host, "check/pass/alive?note=stored")
    with monkeypatch.context() as patch:
        fill_disks(patch)
        await register(host, "a", ID="new")
        for verb, status in (("fail", "critical"), ("warn", "warning"), ("pass", "passing")):
            await put(host, f"check/{verb}/alive?note={verb}")
            await asyncio.sleep(SETTLE_S)
            assert in_catalog(cluster) == {"a": (), "alive": status}
            assert output_of(cluster, "alive") == "stored"
        assert "no space left" in (await host.client(cluster.token).info()).figures["problem"]
    await asyncio.sleep(SETTLE_S)
    assert "new" in in_catalog(cluster)
    assert output_of(cluster, "alive") == "pass"


@pytest.mark.parametrize("pending", ["port", "check", "maintenance", "host's maintenance"])
async def test_instance_does_not_recover_while_the_catalog_misdescribes_it(
    cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch, pending: str
) -> None:
    host = await cluster.start_agent("h1")
    await register(host, "a", "alive")
    await put(host, "check/fail/alive")
    fill_disks(monkeypatch)
    if pending == "port":
        await register(host, "a", "alive", Port=81)
    elif pending == "check":
        await put(host, "check/register", {"Name": "other", "ServiceID": "a", "TTL": "1h"})
    else:
        await put(host, "service/maintenance/a?enable=true" if pending == "maintenance" else "maintenance?enable=true")
    await put(host, "check/pass/alive")
    await asyncio.sleep(SETTLE_S)
    assert in_catalog(cluster) == {"a": (), "alive": "critical"}


async def test_leader_refuses_a_change_of_status_with_a_new_output(
    cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def report(status: CheckStatus, output: str) -> Register:
        return Register("n", "10.0.0.1", checks=(CheckDefinition("c", "c", status, output=output),))

    cluster.state.done(report("passing", "stored"))
    fill_disks(monkeypatch)
    with pytest.raises(BusyError, match="no space left"):
        await cluster.client().write(report("critical", "new"))
    await cluster.client().write(report("critical", "stored"))
