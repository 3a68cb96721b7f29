"""Check etcd's guarantees for leases, locks and elections with simulated agents, under faults.

The clients and the checks are those of the real processes, with a restricted
token. A run begins without faults. Then come random faults, and then a majority is healthy while
other faults are permanent. Deadlines apply in the first and the last phase.
"""

import argparse
import asyncio
import sys
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import ExitStack, contextmanager

import grpc

from tests.correctness.etcd_guarantees.activity import COORDD_LEASE_MINIMUM, lease_activity, shortfalls
from tests.correctness.etcd_guarantees.checks import violations
from tests.correctness.etcd_guarantees.client import Client
from tests.correctness.etcd_guarantees.history import History
from tests.correctness.etcd_guarantees.lease_clients import LeaseClients, Sizes
from tests.correctness.etcd_guarantees.transport import CallError, Responses
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.faults import Faults
from tests.correctness.sim.agents.grpc import GrpcError
from tests.correctness.sim.agents.host import SimulatedHost
from tests.correctness.sim.agents.loop import VirtualLoop
from tests.correctness.sim.agents.simulation import FAILOVER_S
from tests.correctness.sim.parallel import map_forked
from tests.correctness.sim.randomness import SeededRandom, parse_seeds

COMMAND = "python -m tests.correctness.etcd_guarantees.simulated"
HEALTHY_S, FAULTS_S = 8.0, 10.0
DRAIN_S = 120.0
_TOKEN = "leases"
_RULES = {"key_prefix": {"L/": "write"}, "session_prefix": {"": "write"}}
_CODES = {code.value[0]: code.name for code in grpc.StatusCode}


@contextmanager
def _call_errors() -> Iterator[None]:
    try:
        yield
    except GrpcError as error:
        raise CallError(_CODES[error.code], error.text) from None
    except ConnectionError as error:
        raise CallError("UNAVAILABLE", repr(error)) from None
    except TimeoutError:
        raise CallError("DEADLINE_EXCEEDED") from None


class HostTransport:
    """Calls over the hosts' virtual sockets."""

    def __init__(self, hosts: Sequence[SimulatedHost]) -> None:
        self.endpoints = range(len(hosts))
        self._hosts = hosts

    async def call(self, endpoint: int, method: str, request: bytes, seconds: float | None, token: str) -> bytes:
        with _call_errors(), self._hosts[endpoint].grpc(method, token) as call:
            call.send(request, last=True)
            async with asyncio.timeout(seconds):
                response = await call.receive()
        assert response is not None
        return response

    def open(self, endpoint: int, method: str, requests: AsyncIterator[bytes], token: str) -> Responses:
        return _HostResponses(self._hosts[endpoint], method, requests, token)

    async def close(self) -> None:
        """Each call has its own connection, so none is left."""


class _HostResponses:
    def __init__(self, host: SimulatedHost, method: str, requests: AsyncIterator[bytes], token: str) -> None:
        self._stack = ExitStack()
        try:
            self._call = self._stack.enter_context(host.grpc(method, token))
        except ConnectionError as error:
            self._refusal: ConnectionError | None = error
        else:
            self._refusal = None
            self._stack.callback(asyncio.create_task(self._send(requests)).cancel)

    async def _send(self, requests: AsyncIterator[bytes]) -> None:
        async for request in requests:
            self._call.send(request)

    async def read(self) -> bytes:
        with _call_errors():
            if self._refusal is not None:
                raise self._refusal
            response = await self._call.receive()
        if response is None:
            raise CallError("OK")
        return response

    def close(self) -> None:
        self._stack.close()


def run(seed: int, *, faults: bool = True) -> dict[str, list[str]]:
    """Return the violations by the name of their guarantee."""
    history = History()
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(_run(seed, history, faults=faults))
    missing = shortfalls(lease_activity(history, COORDD_LEASE_MINIMUM), COORDD_LEASE_MINIMUM)
    return violations(history) | ({"too little activity": missing} if missing else {})


async def _run(seed: int, history: History, *, faults: bool) -> None:
    rng = SeededRandom(f"leases/{seed}")
    async with SimulatedCluster(3 if faults else 1, seed=seed) as cluster:
        await cluster.enable_acls()
        await cluster.put_token(_TOKEN, _RULES)
        hosts = [await cluster.start_agent(name) for name in ("h1", "h2")]
        client = Client(HostTransport(hosts), history, _TOKEN)
        # Even seeds hold more keys than a server deletes in one step.
        sizes = Sizes(20 if seed % 2 else 100, 1 if seed % 2 else 10, contenders=2, probe_pause_s=0.2)
        clients = LeaseClients(client, seed, sizes)
        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(clients.run())
            await asyncio.sleep(HEALTHY_S)
            if faults:
                injector, start = Faults(cluster, rng), client.now()
                await injector.run(FAULTS_S)
                await injector.heal()
                history.outages.append((start, client.now() + FAILOVER_S))
                await asyncio.sleep(FAILOVER_S)
            await asyncio.sleep(HEALTHY_S)
            clients.stop()
            await asyncio.wait_for(running, DRAIN_S)


def main() -> int:
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__)
    parser.add_argument("--seeds", type=parse_seeds, default="1..10", help="A..B, or one seed")
    parser.add_argument("--jobs", type=int, default=1, help="parallel runs (default 1)")
    options = parser.parse_args()
    seeds, failed = options.seeds, 0
    for seed, result in map_forked(run, seeds, options.jobs):
        failures = {"run": ["raised an exception"]} if result is None else result
        for name, messages in failures.items():
            print(f"seed {seed} FAILED {name} ({len(messages)}): {messages[0]}", flush=True)
        failed += bool(failures)
    print(f"{failed} of {len(seeds)} runs failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
