"""Clients that share an agent with the contract's clients, and load its links."""

import asyncio
import itertools
from dataclasses import dataclass

from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost
from tests.correctness.sim.agents.partial_failures.contract import Contract

MAX_OVERHEAD = 1.25
"""The most bytes that a burst may move over its link, for each byte of its values."""
_ABOVE_MTU_BYTES = 4000
_KEYS = 16


@dataclass(frozen=True)
class Burst:
    """Concurrent requests for large values, through an agent with a limited link.

    The default takes as long as 128 values of 500 kB at 100 Mbit/s, with a fifth of the bytes.
    """

    is_upload: bool
    count: int = 128
    value_bytes: int = 100_000
    bits_per_s: float = 20e6
    queue_s: float = 0.02

    def __str__(self) -> str:
        kind = "PUTs" if self.is_upload else "GETs"
        return f"{self.count} {kind} of {self.value_bytes // 1000} kB at {self.bits_per_s / 1e6:g} Mbit/s"

    async def run(self, cluster: SimulatedCluster, host: SimulatedHost, contract: Contract) -> None:
        """Send the requests. All must succeed, and each value must cross the link about once."""
        switch, value = cluster.switch, bytes(self.value_bytes)
        keys = [f"bulk/{number}" for number in range(self.count)]
        if not self.is_upload:
            client = cluster.client()
            for key in keys:
                await client.kv_put(key, value)
            client.close()
        cluster.record(host.name, f"fault: {self}")
        switch.limit(switch.uplinks if self.is_upload else switch.downlinks, host.name, self.bits_per_s, self.queue_s)
        contract.saturated.add(host.name)
        carried = switch.sent_bytes if self.is_upload else switch.received_bytes
        before = carried(host.name)
        method, query, body = ("PUT", "", value) if self.is_upload else ("GET", "?raw", b"")
        requests = (host.http(method, f"/v1/kv/{key}{query}", body, token=cluster.token) for key in keys)
        if errors := [response.text for response in await asyncio.gather(*requests) if response.status != 200]:
            contract.fail(f"the burst on {host.name}", f"had {len(errors)} errors, such as: {errors[0]}")
        payload = self.count * self.value_bytes
        await asyncio.sleep(payload * 8 / self.bits_per_s / 2)  # copies may still be queued
        if (total := carried(host.name) - before) > MAX_OVERHEAD * payload:
            contract.fail(f"the link of {host.name}", f"carried {total / 1e6:.1f} MB for {payload / 1e6:.1f} MB")
        contract.saturated.remove(host.name)


async def write_steadily(cluster: SimulatedCluster, per_s: float) -> None:
    """Write small values through all agents in turn, without waiting for the responses."""
    async with asyncio.TaskGroup() as tasks:
        for number, host in enumerate(itertools.cycle(cluster.hosts.values())):
            tasks.create_task(host.http("PUT", f"/v1/kv/load/{number % _KEYS}", bytes(100), token=cluster.token))
            await asyncio.sleep(1 / per_s)


async def exceed_mtu(cluster: SimulatedCluster, host: SimulatedHost, method: str) -> None:
    """Store a value that needs several packets. Then GET or PUT it once a second, one request at a time."""
    value = bytes(_ABOVE_MTU_BYTES)
    await host.http("PUT", "/v1/kv/medium", value, token=cluster.token)
    while True:
        await asyncio.sleep(1)
        await host.http(method, "/v1/kv/medium", value if method == "PUT" else b"", token=cluster.token)
