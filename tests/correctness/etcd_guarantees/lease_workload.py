"""The workload of leases, locks and elections on real processes. It has three phases:

1. Other clients list many keys, while the holder must keep all of its leases.
2. Faults, one at a time.
3. The holder abandons its leases, and the leader is killed. The next leader resets all TTLs, so
   the leases expire together, while transactions list their keys.
"""

import asyncio
import itertools
from contextlib import suppress
from random import Random

from coordd_agent.etcd.connection import wire
from tests.correctness.etcd_guarantees.activity import LEASE_MINIMUM_BEFORE_FAULTS, lease_activity, shortfalls
from tests.correctness.etcd_guarantees.admin import ADMIN_TOKEN
from tests.correctness.etcd_guarantees.client import Client
from tests.correctness.etcd_guarantees.faults import deadline, inject
from tests.correctness.etcd_guarantees.history import History, Put, Request, Response
from tests.correctness.etcd_guarantees.lease_clients import HELD_TTL_S, LeaseClients, Sizes
from tests.correctness.etcd_guarantees.targets import Coordd, Target
from tests.correctness.etcd_guarantees.transport import CallError, GrpcTransport

KEYS_PER_LEASE = 5
LISTED_KEYS, LISTERS = 10_000, 2
_LISTED = {"key": b"N/", "range_end": b"N0"}
_KEYS_PER_TXN = 125
MAX_OVERTIME_S = 300.0
"""How long a run without faults may wait for its minimum of activity."""


class LeaseWorkload:
    def __init__(self, target: Target, history: History, seed: int, leases: int) -> None:
        self._target = target
        self._history = history
        self._random = Random(f"{seed}/faults")
        self._token = ADMIN_TOKEN if isinstance(target, Coordd) else ""
        self._client = Client(GrpcTransport(target.addresses), history, self._token)
        sizes = Sizes(leases, KEYS_PER_LEASE, cancels_claims=target.cancels_claims)
        self._clients = LeaseClients(self._client, seed, sizes)
        self._noise = GrpcTransport(target.addresses)

    async def run(self) -> None:
        """Raises: an ExceptionGroup with StalledError or ProcessError."""
        try:
            async with asyncio.TaskGroup() as tasks:
                async with deadline("the leases to be granted"):
                    await self._fill()
                    clients = tasks.create_task(self._clients.run())
                    await self._clients.has_granted.wait()
                listers = [tasks.create_task(self._list()) for _ in range(LISTERS)]
                await asyncio.sleep(2 * HELD_TTL_S)
                for lister in listers:
                    lister.cancel()
                await self._wait_for_activity()
                kinds = self._target.lease_faults
                for kind in self._random.sample(kinds, len(kinds)):
                    await self._inject(kind)
                    await asyncio.sleep(1)
                self._clients.stop()
                await self._inject("kill_leader")
                async with deadline("the leases to expire"):
                    await clients
        finally:
            await self._noise.close()
            await self._client.close()

    async def _wait_for_activity(self) -> None:
        """Wait until enough has happened in responsive time, which is scarce on a slow machine."""
        end = self._client.now() + MAX_OVERTIME_S
        while self._client.now() < end and shortfalls(lease_activity(self._history), LEASE_MINIMUM_BEFORE_FAULTS):  # noqa: ASYNC110
            await asyncio.sleep(3)

    async def _inject(self, kind: str) -> None:
        start = self._client.now()
        self._history.faults.append((start, kind))
        await inject(self._target, kind, self._random)
        async with deadline("the cluster to recover"):
            for endpoint in self._client.endpoints:
                while not isinstance(await self._client.execute(endpoint, Request((Put("L/marker", ""),))), Response):
                    for process in self._target.processes:
                        process.check_alive()
                    await asyncio.sleep(0.1)
        self._history.outages.append((start, self._client.now()))

    async def _call(self, method: str, request: wire.Message) -> bool:
        """Make a call that the history does not record, at another endpoint than the holder's."""
        with suppress(CallError):
            await self._noise.call(1, f"etcdserverpb.KV/{method}", request.SerializeToString(), 30, self._token)
            return True
        await asyncio.sleep(0.1)
        return False

    async def _fill(self) -> None:
        for first in range(0, LISTED_KEYS, _KEYS_PER_TXN):
            puts = [{"key": b"N/%d" % number, "value": bytes(100)} for number in range(first, first + _KEYS_PER_TXN)]
            while not await self._call("Txn", wire.TxnRequest(success=[{"request_put": put} for put in puts])):
                pass

    async def _list(self) -> None:
        """List the keys in a loop, and change one each time, so that no cache has the result."""
        for number in itertools.count():
            await self._call("Put", wire.PutRequest(key=b"N/0", value=b"%d" % number))
            await self._call("Range", wire.RangeRequest(**_LISTED))
