"""Renews leases on one `LeaseKeepAlive` stream, with the timing of etcd's Go client."""

import asyncio
import itertools
from collections import deque
from collections.abc import AsyncIterator

from coordd_agent.etcd.connection import wire
from tests.correctness.etcd_guarantees.client import Client
from tests.correctness.etcd_guarantees.history import Lease, Renewal
from tests.correctness.etcd_guarantees.transport import CallError

RESEND_S = 0.5


class KeepAlive:
    """A renewal is due a third of the TTL after the last response, and is repeated until the next."""

    def __init__(self, client: Client, endpoint: int) -> None:
        """The first stream goes to `endpoint`, and each further one to the next endpoint."""
        self._client = client
        self._endpoint = endpoint
        self.leases: dict[int, Lease] = {}
        """The leases that are renewed. One that is reported as not found is removed."""
        self._due: dict[int, float] = {}
        self._is_abandoning = False

    def add(self, lease: Lease) -> None:
        self.leases[lease.id], self._due[lease.id] = lease, 0.0

    def remove(self, lease: int) -> None:
        self.leases.pop(lease, None)
        self._due.pop(lease, None)

    def abandon_all(self) -> None:
        """Renew each lease once more, all at the same time, so that they expire together."""
        self._is_abandoning = True
        self._due = dict.fromkeys(self._due, 0.0)

    async def run(self) -> None:
        for number in itertools.count(self._endpoint):
            await self._run_stream(number % len(self._client.endpoints))
            await asyncio.sleep(0.1)

    async def _run_stream(self, endpoint: int) -> None:
        unanswered: dict[int, deque[Renewal]] = {}
        is_open = True

        async def requests() -> AsyncIterator[bytes]:
            while is_open:
                now = self._client.now()
                for number in [number for number, due in self._due.items() if due <= now]:
                    if is_open and (lease := self.leases.get(number)):
                        lease.renewals.append(renewal := Renewal(endpoint, self._client.now()))
                        unanswered.setdefault(number, deque()).append(renewal)
                        if self._is_abandoning:
                            self.remove(number)
                        yield wire.LeaseKeepAliveRequest(ID=number).SerializeToString()
                await asyncio.sleep(RESEND_S)

        stream = self._client.open(endpoint, "etcdserverpb.Lease/LeaseKeepAlive", requests())
        try:
            while True:
                response = wire.LeaseKeepAliveResponse.FromString(await stream.read())
                renewal = unanswered[response.ID].popleft()
                renewal.end, renewal.ttl = self._client.now(), max(0, response.TTL)
                if not renewal.ttl:
                    self.remove(response.ID)
                elif response.ID in self.leases and not self._is_abandoning:
                    self._due[response.ID] = self._client.now() + renewal.ttl / 3
        except CallError:
            return
        finally:
            is_open = False
            stream.close()
            for renewal in itertools.chain.from_iterable(unanswered.values()):
                renewal.end = self._client.now()
