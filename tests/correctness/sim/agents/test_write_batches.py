"""Batched writes take effect exactly once while servers, an agent and the network fail.

`COORDD_BATCH_SEEDS=50` runs more seeds.
"""

import asyncio
import contextlib
import itertools
import os
from collections import Counter

import pytest

from coordd.messages import write_batch
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.faults import Faults
from tests.correctness.sim.agents.grpc import GrpcError
from tests.correctness.sim.agents.host import SimulatedHost

SEEDS = int(os.environ.get("COORDD_BATCH_SEEDS", "2"))
PUTS_PER_BURST = 8


async def put_in_bursts(host: SimulatedHost, revisions: dict[str, int]) -> None:
    """Put new keys, some of which are denied. Record the revision of each acknowledged put."""

    async def put(number: int) -> None:
        key = f"{'other' if number % 13 == 0 else 'app'}/{number}"
        with contextlib.suppress(GrpcError, OSError):
            async with asyncio.timeout(10):
                reply = await host.etcd("etcdserverpb.KV/Put", "app", key=key.encode())
            revisions[key] = reply.header.revision

    async with asyncio.TaskGroup() as tasks:
        for number in itertools.count():
            tasks.create_task(put(number))
            if number % PUTS_PER_BURST == 0:
                await asyncio.sleep(0.2)


@pytest.mark.slow
@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("seed", range(SEEDS))
async def test_batched_puts_take_effect_once_under_faults(seed: int) -> None:
    async with SimulatedCluster(3, seed=seed) as cluster:
        await cluster.enable_acls()
        await cluster.put_token("app", {"key_prefix": {"app/": "write"}})
        host = await cluster.start_agent()
        await host.etcd("etcdserverpb.KV/Put", cluster.token, key=b"app/first")  # enables the watch history
        tags, revisions = Counter[bytes](), dict[str, int]()

        def on_send(sender: str, receiver: str, frame: bytes, is_request: bool) -> None:
            tags[frame[1:4]] += 1
            if frame[1:4] == write_batch.TAG and tags[write_batch.TAG] == 3:
                # The leader gets this batch, but the agent gets no replies.
                asyncio.get_running_loop().call_later(0.002, cluster.leader.socket.disconnect)

        cluster.switch.on_send = on_send
        writer = asyncio.create_task(put_in_bursts(host, revisions))
        await asyncio.sleep(2)
        await Faults(cluster, cluster.rng.branch("faults")).run(6)
        await asyncio.sleep(3)
        writer.cancel()
        await asyncio.wait([writer])
        stored = (await host.etcd("etcdserverpb.KV/Range", cluster.token, key=b"app/", range_end=b"other0")).kvs
    assert tags[write_batch.TAG] > 3
    assert {(pair.key[:4], pair.version) for pair in stored} == {(b"app/", 1)}
    assert revisions
    assert revisions.items() <= {pair.key.decode(): pair.mod_revision for pair in stored}.items()
