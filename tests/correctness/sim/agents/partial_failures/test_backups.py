"""Saves during which one server fails or can't be reached. Times are virtual."""

import asyncio

import pytest

from coordd.client.aio import AsyncClient
from coordd.client.recipes.archives import chunk_request, open_request
from coordd.errors import NotFoundError
from coordd.messages.archive import SaveRequest
from tests.correctness.sim.agents.cluster import CLIENT_HOST, SimulatedCluster
from tests.correctness.sim.agents.partial_failures.contract import RESUME_S
from tests.correctness.sim.agents.switch import CLIENT_PORT

pytestmark = pytest.mark.slow


async def download(client: AsyncClient, save: str) -> list[bytes]:
    chunks: list[bytes] = []
    while data := (await client.ask(chunk_request(SaveRequest(save, len(chunks) + 1)))).data:
        chunks.append(data)
    return chunks


async def test_save_continues_through_a_follower(cluster_of_three: SimulatedCluster) -> None:
    client = cluster_of_three.client()
    for number in range(4):
        await client.kv_put(f"k{number}", bytes(400_000))
    direct, forwarded = [await client.ask(open_request(SaveRequest())) for _ in range(2)]
    expected = await download(client, direct.save)
    cluster_of_three.switch.block(cluster_of_three.leader.name, CLIENT_PORT, [CLIENT_HOST])
    assert len(expected) > 1
    assert await download(client, forwarded.save) == expected
    assert client.forwarded_requests


async def test_stale_save_starts_over_when_its_server_dies(cluster_of_three: SimulatedCluster) -> None:
    client = cluster_of_three.client()
    await client.kv_put("a", b"")
    save = (await client.ask(open_request(SaveRequest(stale=True)))).save
    next(server for server in cluster_of_three.servers.values() if save.endswith(server.id)).crash()
    with pytest.raises(NotFoundError):
        await asyncio.wait_for(client.ask(chunk_request(SaveRequest(save, 1, stale=True))), RESUME_S)
