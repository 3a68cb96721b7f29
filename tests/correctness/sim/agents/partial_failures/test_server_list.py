"""Agents follow changes of the server list at once. Times are virtual."""

import asyncio
import contextlib
import time

import pytest

from coordd.errors import OutcomeUnknownError
from coordd.messages.client import AddServerRequest, RemoveServersRequest, TransferRequest
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost
from tests.correctness.sim.agents.partial_failures.contract import RESUME_S
from tests.correctness.sim.agents.server import SocketServer
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

AT_ONCE_S = 1.0


async def add_voter(cluster: SimulatedCluster, server: SocketServer) -> None:
    contact, operator = server.contact, cluster.client()
    await operator.request(
        AddServerRequest(contact.name, contact.raft_address, contact.client_address, contact.public_key)
    )
    operator.close()

    def votes() -> bool:
        configuration = cluster.leader.machine.configuration
        return (
            configuration is not None
            and not configuration.outgoing
            and any(member.id == server.id and member.voter for member in configuration.members)
        )

    await eventually(votes)


async def write_error(host: SimulatedHost, within_s: float) -> str:
    """Write a key, and return "" if that has succeeded in time."""
    began = time.monotonic()
    response = await host.http("PUT", f"/v1/kv/{host.name}", b"1")
    waited_s = time.monotonic() - began
    return "" if response.status == 200 and waited_s <= within_s else f"after {waited_s:.1f} s: {response.text}"


async def test_agent_writes_at_once_when_a_new_server_from_its_settings_leads(
    cluster_of_three: SimulatedCluster,
) -> None:
    cluster = cluster_of_three
    added = cluster.add_server()
    added.pause()  # so that the agent gets its first list from a member
    host = await cluster.start_agent()
    assert await write_error(host, AT_ONCE_S) == ""
    added.resume()
    await add_voter(cluster, added)
    await cluster.client().request(TransferRequest(added.name))
    assert cluster.leader is added
    assert await write_error(host, AT_ONCE_S) == ""


async def test_agents_follow_when_all_servers_are_replaced(cluster_of_three: SimulatedCluster) -> None:
    cluster, old = cluster_of_three, list(cluster_of_three.servers.values())
    hosts = [await cluster.start_agent(f"h{number}") for number in range(1, 5)]
    for server in [cluster.add_server() for _ in old]:
        await add_voter(cluster, server)

    async def stop_when_advised(server: SocketServer) -> None:
        await eventually(lambda: server.logged["removed"], f"{server.name} advises its stop")
        server.stop()

    async def remove() -> None:
        with contextlib.suppress(OutcomeUnknownError):  # the old leader may stop before it responds
            await cluster.client().request(RemoveServersRequest(tuple(server.name for server in old)))

    await asyncio.gather(remove(), *map(stop_when_advised, old))
    assert await asyncio.gather(*(write_error(host, RESUME_S) for host in hosts)) == [""] * len(hosts)
