"""Clients that use leases, locks and elections, on real processes and in the simulator alike.

holders      keep many leases alive on one stream, and finally abandon them all at once
visitors     take a lease, and then abandon or revoke it, or renew it only at the last moment
contenders   lock or campaign, cancel and repeat calls, and release, revoke or abandon their claim
registrars   put a key and list the leased keys in one transaction
probes       write all the time, which shows when an endpoint is responsive
"""

import asyncio
import itertools
import math
from collections.abc import Callable, Coroutine
from contextlib import suppress
from random import Random
from typing import NamedTuple

from coordd_agent.etcd.connection import wire
from tests.correctness.etcd_guarantees.client import Client
from tests.correctness.etcd_guarantees.history import (
    Action,
    Claim,
    Get,
    LeaderRead,
    Lease,
    Put,
    Request,
    Response,
    WatchRequest,
)
from tests.correctness.etcd_guarantees.keep_alive import KeepAlive
from tests.correctness.etcd_guarantees.lease_checks import expiring, served
from tests.correctness.etcd_guarantees.model import ChangeLog
from tests.correctness.etcd_guarantees.timeline import Timeline
from tests.correctness.etcd_guarantees.transport import CallError

KEYS = ("L/", "L0")
"""All keys of these clients. The other workload does not touch them."""
MEMBERS = ("L/members/", "L/members0")
LOCK, ELECTION = "L/lock", "L/election"
HELD_TTL_S, SHORT_TTL_S = 5, 3
_CONCURRENT_GRANTS = 16
_REGISTRARS = 6
_CANCEL_AFTER_S = 0.001, 0.004, 0.016, 0.5
"""The short times cancel a call while its put is in flight, and the long one during a stall or a wait."""


class Sizes(NamedTuple):
    held_leases: int
    keys_per_lease: int
    visitors: int = 3
    contenders: int = 3
    """The number of clients for the lock, and also for the election."""
    probe_pause_s: float = 0.05
    cancels_claims: bool = True


class LeaseClients:
    def __init__(self, client: Client, seed: int, sizes: Sizes) -> None:
        self._client = client
        self._history = client.history
        self._seed = seed
        self._sizes = sizes
        self._numbers = itertools.count(1)
        self._holder = KeepAlive(client, 0)
        self._keep_alives = [KeepAlive(client, endpoint) for endpoint in client.endpoints]
        self._stopping = asyncio.Event()
        self._stopped_at = math.inf
        self.has_granted = asyncio.Event()
        """Set when the holder has all of its leases."""

    def stop(self) -> None:
        """Abandon the held leases, and take no new ones."""
        self._stopping.set()
        self._stopped_at = self._client.now()
        self._holder.abandon_all()

    async def run(self) -> None:
        """Run until `stop`, and then until all leases have ended and the change log is complete."""
        endpoints = self._client.endpoints
        first = await self._until_answered(Get(*KEYS)) + 1
        async with asyncio.TaskGroup() as tasks:
            work = [self._client.record_changes(WatchRequest(*KEYS, first))]
            work += [keep_alive.run() for keep_alive in (self._holder, *self._keep_alives)]
            background = [tasks.create_task(coroutine) for coroutine in work]
            finished = asyncio.Event()
            work = [self._probe(endpoint, finished) for endpoint in endpoints]
            work += [self._register(number, finished) for number in range(_REGISTRARS)]
            writers = [tasks.create_task(coroutine) for coroutine in work]
            work = [self._hold(), *(self._repeat(f"visitor {n}", self._visit) for n in range(self._sizes.visitors))]
            for number in range(self._sizes.contenders):
                work += [self._repeat(f"locker {number}", self._lock), self._repeat(f"candidate {number}", self._elect)]
            users = [tasks.create_task(coroutine) for coroutine in work]
            await self._stopping.wait()
            await self._drain(users)
            finished.set()
            for task in users:
                task.cancel()
            await asyncio.wait(users + writers)
            last = await self._until_answered(Put("L/last", ""))
            while not self._history.changes or self._history.changes[-1].revision < last:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            for task in background:
                task.cancel()

    async def _drain(self, users: list[asyncio.Task[None]]) -> None:
        """Wait until no lease has keys, or until the history shows that something is overdue."""
        history = self._history
        for seconds in itertools.count(1):
            await asyncio.sleep(1)
            pairs = {event.key: event.current for event in history.changes}.values()
            if all(user.done() for user in users) and not any(pair and pair.lease for pair in pairs):
                return
            if seconds % 15 == 0:
                evidence = history, ChangeLog(history.changes), Timeline(history)
                if any(expiring(*evidence)) or any(served(*evidence)):
                    return

    async def _until_answered(self, action: Action) -> int:
        for endpoint in itertools.cycle(self._client.endpoints):
            if isinstance(outcome := await self._client.execute(endpoint, Request((action,))), Response):
                return outcome.revision
            await asyncio.sleep(0.1)
        raise AssertionError("no endpoints")

    def _random(self, name: str) -> Random:
        return Random(f"{self._seed}/{name}")

    def _put(self, key: str, lease: int = 0) -> Put:
        return Put(key, str(next(self._numbers)), prev_kv=False, lease=lease)

    async def _repeat(self, name: str, step: Callable[[Random, int], Coroutine[None, None, None]]) -> None:
        random = self._random(name)
        while not self._stopping.is_set():
            await step(random, random.choice(self._client.endpoints))
            await asyncio.sleep(0.1)

    # --- keys ---------------------------------------------------------------------------------------------------------

    async def _probe(self, endpoint: int, finished: asyncio.Event) -> None:
        while not finished.is_set():
            await self._client.execute(endpoint, Request((self._put(f"L/probe/{endpoint}"),)), 2.0)
            await asyncio.sleep(self._sizes.probe_pause_s)

    async def _register(self, number: int, finished: asyncio.Event) -> None:
        """Move a few keys between leases. While the held leases expire, list all members without a pause."""
        random, has_held_keys = self._random(f"registrar {number}"), True
        endpoint = number % len(self._client.endpoints)
        while not finished.is_set():
            lease = random.choice([0, *self._keep_alives[endpoint].leases])
            put = self._put(f"L/members/moving/{random.randrange(4)}", lease)
            is_expiring = has_held_keys and self._client.now() > self._stopped_at + HELD_TTL_S
            members = MEMBERS if is_expiring else ("L/members/moving/", MEMBERS[1])
            outcome = await self._client.execute(endpoint, Request((put, Get(*members))))
            if is_expiring and isinstance(outcome, Response):
                has_held_keys = any("/held/" in pair.key for pair in outcome.results[1])
            else:
                await asyncio.sleep(random.uniform(0.2, 0.8))

    # --- leases -------------------------------------------------------------------------------------------------------

    async def _grant(self, endpoint: int, ttl: int, keep_alive: KeepAlive, group: str, keys: int) -> Lease | None:
        """Grant a lease, begin to renew it, and attach keys. Return None if the grant fails."""
        request, start = wire.LeaseGrantRequest(ID=next(self._numbers), TTL=ttl), self._client.now()
        try:
            response = await self._client.call(endpoint, "etcdserverpb.Lease/LeaseGrant", request)
        except CallError:
            return None
        self._history.leases.append(lease := Lease(request.ID, response.TTL, start, self._client.now()))
        keep_alive.add(lease)
        puts = tuple(self._put(f"L/members/{group}/{lease.id:x}/{number}", lease.id) for number in range(keys))
        await self._client.execute(endpoint, Request(puts))
        return lease

    async def _revoke(self, endpoint: int, lease: Lease) -> None:
        lease.revoked_at = self._client.now()
        with suppress(CallError):
            await self._client.call(endpoint, "etcdserverpb.Lease/LeaseRevoke", wire.LeaseRevokeRequest(ID=lease.id))

    async def _hold(self) -> None:
        """Grant the held leases, and replace any that expired during a fault."""
        random, holder, sizes = self._random("holder"), self._holder, self._sizes
        while not self._stopping.is_set():
            if missing := min(sizes.held_leases - len(holder.leases), _CONCURRENT_GRANTS):
                endpoints = random.choices(self._client.endpoints, k=missing)
                grants = (self._grant(number, HELD_TTL_S, holder, "held", sizes.keys_per_lease) for number in endpoints)
                if all(await asyncio.gather(*grants)):
                    continue
            else:
                self.has_granted.set()
            await asyncio.sleep(0.5)

    async def _visit(self, random: Random, endpoint: int) -> None:
        keep_alive = self._keep_alives[endpoint]
        if (lease := await self._grant(endpoint, SHORT_TTL_S, keep_alive, "visiting", 3)) is None:
            return
        await asyncio.sleep(random.uniform(0, 2))
        keep_alive.remove(lease.id)
        match random.choice(("abandon", "revoke", "renew late")):
            case "revoke":
                await self._revoke(endpoint, lease)
            case "renew late" if lease.renewals:
                expiry = lease.renewals[-1].start + lease.ttl
                await asyncio.sleep(expiry - self._client.now() + random.uniform(-0.7, 0.2))
                keep_alive.add(lease)
                await asyncio.sleep(1)
                keep_alive.remove(lease.id)

    # --- locks and elections ------------------------------------------------------------------------------------------

    async def _lock(self, random: Random, endpoint: int) -> None:
        await self._contend(random, endpoint, LOCK)

    async def _elect(self, random: Random, endpoint: int) -> None:
        await self._contend(random, endpoint, ELECTION)
        start, request = self._client.now(), wire.LeaderRequest(name=ELECTION.encode())
        with suppress(CallError):
            response = await self._client.call(endpoint, "v3electionpb.Election/Leader", request)
            self._history.leader_reads.append(LeaderRead(start, self._client.now(), ELECTION, response.kv.key.decode()))

    async def _contend(self, random: Random, endpoint: int, name: str) -> None:
        keep_alive = self._keep_alives[endpoint]
        if (lease := await self._grant(endpoint, SHORT_TTL_S, keep_alive, "waiting", 1)) is None:
            return
        (ending,) = random.choices(("release", "revoke", "abandon", "abandon while waiting"), (16, 3, 1, 1))
        if ending == "abandon while waiting":
            keep_alive.remove(lease.id)
        self._history.claims.append(claim := Claim(endpoint, name, lease.id, self._client.now(), name == ELECTION))
        release = await self._acquire_with_repeats(random, claim)
        if release is not None:
            await self._client.execute(endpoint, Request((Get(f"{name}/", f"{name}0"),)))
            await asyncio.sleep(random.uniform(0, 0.3))
        if release is not None and ending == "release":
            claim.release_start = self._client.now()
            with suppress(CallError):
                await self._client.call(endpoint, *release)
                claim.release_end = self._client.now()
        keep_alive.remove(lease.id)
        if release is None or ending == "revoke":
            await self._revoke(endpoint, lease)

    async def _acquire_with_repeats(self, random: Random, claim: Claim) -> tuple[str, wire.Message] | None:
        """Cancel up to three calls, and repeat each at any endpoint. The calls have no gRPC deadline,
        so an endpoint can't foresee the cancellation."""
        for _ in range(random.choice((0, 0, 1, 3)) if self._sizes.cancels_claims else 0):
            with suppress(TimeoutError):
                async with asyncio.timeout(random.uniform(0, random.choice(_CANCEL_AFTER_S))):
                    return await self._acquire(claim)
            claim.cancelled_calls += 1
            claim.endpoint, claim.start = random.choice(self._client.endpoints), self._client.now()
            claim.release_start = None
        return await self._acquire(claim)

    async def _acquire(self, claim: Claim) -> tuple[str, wire.Message] | None:
        """Wait for a lock or for leadership. Return the call that releases it, or None on failure."""
        name, call = claim.name.encode(), self._client.call
        try:
            if claim.is_campaign:
                request = wire.CampaignRequest(name=name, lease=claim.lease, value=b"candidate")
                leader = (await call(claim.endpoint, "v3electionpb.Election/Campaign", request, None)).leader
                release = "v3electionpb.Election/Resign", wire.ResignRequest(leader=leader)
            else:
                request = wire.LockRequest(name=name, lease=claim.lease)
                key = (await call(claim.endpoint, "v3lockpb.Lock/Lock", request, None)).key
                release = "v3lockpb.Lock/Unlock", wire.UnlockRequest(key=key)
        except CallError as error:
            claim.end, claim.error = self._client.now(), str(error)
            return None
        except asyncio.CancelledError:
            claim.release_start = self._client.now()  # the endpoint deletes the key of a cancelled call
            raise
        claim.end = self._client.now()
        return release
