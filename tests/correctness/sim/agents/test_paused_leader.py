"""A leader that pauses without an election still returns the results of hedged writes."""

import asyncio
import dataclasses

import pytest
from msgspec.structs import replace

from coordd.messages.command import KvPut
from tests.correctness.sim.agents.cluster import TUNING, SimulatedCluster
from tests.correctness.sim.agents.grpc import GrpcError
from tests.support.seeds import seeds

KEYS = [f"app/{number}" for number in range(30)]
SLOW_ELECTIONS = dataclasses.replace(TUNING, raft=replace(TUNING.raft, election_timeout=3.0))


@seeds(10, in_the_gate=2)
@pytest.mark.slow
@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("pause_s", [1.5, 2.5])
async def test_etcd_deletions_return_their_counts(seed: int, pause_s: float) -> None:
    """In the longer pause, the followers give up on the writes that they have forwarded."""
    async with SimulatedCluster(3, seed=seed, tuning=SLOW_ELECTIONS) as cluster:
        host, client = await cluster.start_agent(), cluster.client()
        await host.etcd("etcdserverpb.KV/Put", key=b"first")
        await asyncio.gather(*(client.write(KvPut(key, b"")) for key in KEYS))

        async def delete(key: str, delay_s: float) -> int | str:
            await asyncio.sleep(delay_s)
            try:
                return int((await host.etcd("etcdserverpb.KV/DeleteRange", key=key.encode())).deleted)
            except GrpcError as error:
                return str(error)

        leader, term = cluster.leader, (await client.info()).figures["term"]
        leader.pause()
        asyncio.get_running_loop().call_later(pause_s, leader.resume)
        counts = await asyncio.gather(*(delete(key, pause_s * at / len(KEYS)) for at, key in enumerate(KEYS)))
        assert (await client.info()).figures["term"] == term
        assert counts == [1] * len(KEYS)
