"""etcd's Lease service. A lease is a session without a node, whose keys are deleted with it."""

import secrets

from coordd.client.request_types import expect
from coordd.errors import ConflictError, NotFoundError
from coordd.messages.client import Renewed, RenewSession
from coordd.messages.command import CreateSession, DestroySession
from coordd.messages.keyspace import MAX_LEASE_TTL_S, GetHistory, HistoryInfo, ReadRange
from coordd.messages.query import ListSessions, Sessions
from coordd_agent.etcd.caller import KEEP_ALIVE, Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.wire import Message
from coordd_agent.etcd.errors import LEASE_NOT_FOUND, PRECONDITION, TTL_TOO_LARGE, EtcdError
from coordd_agent.etcd.keepalive import keep_alive
from coordd_agent.etcd.keys import bytes_of, lease_of, session_of
from coordd_agent.etcd.kv import DELETE_S
from coordd_agent.etcd.method import Method
from coordd_agent.etcd.ranges import collect, open_range

MIN_TTL_S = 2
"""Shorter TTLs are raised to this minimum, as in etcd."""


async def grant(caller: Caller, ttl_s: int, lease: int = 0) -> int:
    """Grant a lease and return its id. An id of 0 requests a random one. Raises: EtcdError."""
    if ttl_s > MAX_LEASE_TTL_S:
        raise TTL_TOO_LARGE()
    lease = lease or secrets.randbits(62) + 1
    ttl_ms = max(ttl_s, MIN_TTL_S) * 1000
    command = CreateSession(session_of(lease), "", "etcd", ttl_ms, lock_delay_ms=0, behavior="delete", node_checks=())
    try:
        await caller.write(command)
    except ConflictError as error:
        raise EtcdError(PRECONDITION, "etcdserver: lease already exists") from error
    return lease


async def revoke(caller: Caller, lease: int) -> None:
    """Revoke a lease, which deletes its keys. Raises: EtcdError if the lease does not exist."""
    session = session_of(lease)
    if not session or not (await caller.read(ListSessions(id=session), Sessions)).sessions:
        raise LEASE_NOT_FOUND()
    await caller.write(DestroySession(session))
    caller.cluster.observe_revision((await caller.read(GetHistory(), HistoryInfo)).revision)


async def _remaining_ttl(caller: Caller, session: str) -> int | None:
    """Return a lease's remaining TTL in seconds, rounded down as in etcd, or None if it does not
    exist."""
    try:
        return expect(await caller.ask(RenewSession(session, only_look=True)), Renewed).ttl_ms // 1000
    except NotFoundError:
        return None


async def _grant(caller: Caller, request: Message) -> Message:
    lease = await grant(caller, request.TTL, request.ID)
    return wire.LeaseGrantResponse(header=await caller.header(), ID=lease, TTL=max(request.TTL, MIN_TTL_S))


async def _revoke(caller: Caller, request: Message) -> Message:
    await revoke(caller, request.ID)
    return wire.LeaseRevokeResponse(header=await caller.header())


async def _time_to_live(caller: Caller, request: Message) -> Message:
    session = session_of(request.ID)
    sessions = (await caller.read(ListSessions(id=session), Sessions)).sessions
    remaining_s = await _remaining_ttl(caller, session) if sessions else None
    if remaining_s is None:
        return wire.LeaseTimeToLiveResponse(header=await caller.header(), ID=request.ID, TTL=-1)
    keys = []
    if request.keys:
        cursor, first, _ = await open_range(caller, ReadRange("", "", keys_only=True, lease=session))
        keys = [bytes_of(pair.key) for pair in (await collect(cursor, first)).pairs]
    return wire.LeaseTimeToLiveResponse(
        header=await caller.header(), ID=request.ID, TTL=remaining_s, grantedTTL=sessions[0].ttl_ms // 1000, keys=keys
    )


async def _leases(caller: Caller, request: Message) -> Message:
    sessions = (await caller.read(ListSessions(), Sessions)).sessions
    leases = [wire.LeaseStatus(ID=lease) for session in sessions if (lease := lease_of(session.id))]
    return wire.LeaseLeasesResponse(header=await caller.header(), leases=leases)


METHODS = (
    Method("etcdserverpb.Lease/LeaseGrant", "lease/grant", "LeaseGrantRequest", _grant),
    Method(
        "etcdserverpb.Lease/LeaseRevoke",
        "lease/revoke kv/lease/revoke",
        "LeaseRevokeRequest",
        _revoke,
        seconds=DELETE_S,
    ),
    Method(
        KEEP_ALIVE,
        "lease/keepalive",
        "LeaseKeepAliveRequest",
        keep_alive,
        is_stream=True,
        burst=1024,
    ),
    Method(
        "etcdserverpb.Lease/LeaseTimeToLive",
        "lease/timetolive kv/lease/timetolive",
        "LeaseTimeToLiveRequest",
        _time_to_live,
    ),
    Method("etcdserverpb.Lease/LeaseLeases", "lease/leases kv/lease/leases", "LeaseLeasesRequest", _leases),
)
