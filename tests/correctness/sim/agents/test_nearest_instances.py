"""A prepared query's own token counts for its `Near`. Times are virtual."""

import asyncio
from pathlib import Path

import pytest

from coordd.messages.coordinate import Coordinates, ListCoordinates
from coordd_agent.settings import DnsSettings
from tests.correctness.sim.agents.cluster import MANAGEMENT_TOKEN, SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost

pytestmark = pytest.mark.slow

POSITIONS = {"n1": 0.1, "n2": 0.2, "n3": 0.3, "n4": 0.4, "n5": 0.5, "edge": 0.6, "other": 0.7}
"""Seconds from the agent. The nodes `n1` to `n5` have an instance of `web`."""
INSTANCES = ["n1", "n2", "n3", "n4", "n5"]


async def start_agent(cluster: SimulatedCluster, directory: Path, near: str) -> SimulatedHost:
    """Start an agent whose DNS has no permissions, and create the query `best`."""
    await cluster.enable_acls()
    await cluster.put_token("nothing", {})
    await cluster.put_token("stored", {"service": {"web": "read"}, "node_prefix": {"": "read"}})
    (token_file := directory / "dns.token").touch(mode=0o600)
    token_file.write_text("nothing")
    host = await cluster.start_agent(dns=DnsSettings(token_file=token_file))

    async def write(method: str, path: str, body: object) -> None:
        assert (await host.http(method, path, body, token=MANAGEMENT_TOKEN)).status == 200

    for node, position in POSITIONS.items():
        service = {"Service": "web" if node in INSTANCES else "db"}
        await write("PUT", "/v1/catalog/register", {"Node": node, "Address": "10.0.0.1", "Service": service})
        coordinate = {"Vec": [position] + [0] * 7, "Error": 0.1, "Adjustment": 0, "Height": 0.001}
        await write("PUT", "/v1/coordinate/update", {"Node": node, "Coord": coordinate})
    await write("POST", "/v1/query", {"Name": "best", "Token": "stored", "Service": {"Service": "web", "Near": near}})
    await asyncio.sleep(10)
    return host


@pytest.mark.parametrize(
    ("near", "may_read_query"),
    [("_agent", False), ("_ip", False), ("edge", False), ("EDGE", False), ("edge", True)],
)
async def test_instances_are_sorted_for_a_caller_who_may_read_no_node(
    cluster: SimulatedCluster, tmp_path: Path, near: str, may_read_query: bool
) -> None:
    host = await start_agent(cluster, tmp_path, near)
    expected = INSTANCES if near.startswith("_") else INSTANCES[::-1]
    if may_read_query:
        await cluster.put_token("nothing", {"query": {"best": "read"}})
        await asyncio.sleep(2)
    for _ in range(3):
        records = (await host.dns("best.query.consul", "SRV")).rr
        nodes = [str(record.rdata.target).partition(".")[0] for record in records]
        assert nodes == expected
        for options in ("", "?cached"):
            result = (await host.http("GET", f"/v1/query/best/execute{options}", token="nothing")).json
            assert [entry["Node"]["Node"] for entry in result["Nodes"]] == expected


async def test_query_reveals_only_the_positions_that_its_order_needs(cluster: SimulatedCluster, tmp_path: Path) -> None:
    await start_agent(cluster, tmp_path, "edge")

    async def revealed(name: str = "best") -> set[str]:
        result = (await cluster.client("nothing").read(ListCoordinates(prepared=name))).value
        assert isinstance(result, Coordinates)
        return {node for node, _ in result.nodes}

    assert await revealed() == {*INSTANCES, "_near"}
    assert await revealed("unknown") == set()
    await cluster.put_token("stored", {"service": {"web": "read"}, "node": {"n1": "read"}})
    assert await revealed() == {"n1"}
    await cluster.put_token("stored", {})
    assert await revealed() == set()
