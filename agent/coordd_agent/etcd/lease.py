"""etcd's Lease service. A lease is a session without a node, whose keys are deleted with it.

A `LeaseKeepAlive` stream is pipelined: a task submits each request to the renewal lane
(`requests/renewals.py`) as it arrives. Every request gets a response, in order. Duplicates share one
renewal while that is unsent: etcd's Go client repeats each unanswered request twice a second.
"""

import asyncio
import secrets
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import NamedTuple

from coordd.client.request_types import expect
from coordd.errors import BusyError, ConflictError, NotFoundError
from coordd.messages.client import Renewed, RenewSession
from coordd.messages.command import CreateSession, DestroySession
from coordd.messages.keyspace import MAX_LEASE_TTL_S, GetHistory, HistoryInfo, ReadRange
from coordd.messages.query import ListSessions, SessionInfo, Sessions
from coordd_agent.cluster_client import unwrap
from coordd_agent.etcd.caller import KEEP_ALIVE, REQUEST_S, Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.wire import Message
from coordd_agent.etcd.errors import LEASE_NOT_FOUND, PRECONDITION, TTL_TOO_LARGE, EtcdError
from coordd_agent.etcd.keys import bytes_of, lease_of, session_of
from coordd_agent.etcd.kv import DELETE_S
from coordd_agent.etcd.method import Method
from coordd_agent.etcd.ranges import collect, open_range
from coordd_agent.requests.renewals import Outcome, outcome_by
from coordd_agent.runtime.future import Future

MIN_TTL_S = 2
"""Shorter TTLs are raised to this minimum, as in etcd."""
MAX_PIPELINED = 4096
"""Unanswered requests of one stream at which backpressure starts."""
_BACKLOG = 64
"""Unanswered requests of one stream from which further ones yield to other clients."""
_REQUEST_BYTES = 512
"""Memory charged for an unanswered request."""


class _Submitted(NamedTuple):
    lease: int
    deadline: float
    outcome: Future[Outcome]


_Pipeline = asyncio.Queue[_Submitted | Exception | None]
"""Ends with None after the last request, or with the error that fails the stream."""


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
    """Revoke a lease, which deletes its keys. Raises: EtcdError if the lease does not exist; DeniedError."""
    session = session_of(lease)
    if not session or await _find_session(caller, session) is None:
        raise LEASE_NOT_FOUND()
    await caller.write(DestroySession(session))
    caller.cluster.observe_revision((await caller.read(GetHistory(), HistoryInfo)).revision)


async def _find_session(caller: Caller, session: str) -> SessionInfo | None:
    """Return a lease's session, or None if it does not exist. Raises: DeniedError if it exists and the
    caller may not read it."""
    result = await caller.find(ListSessions(id=session))
    sessions = expect(result.value, Sessions).sessions
    if not sessions and result.filtered:
        await _remaining_ttl(caller, session)  # unlike the list, this request is denied for a hidden lease
    return sessions[0] if sessions else None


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


async def keep_alive(caller: Caller, requests: AsyncIterator[Message]) -> AsyncIterator[bytes]:
    pipeline = _Pipeline(MAX_PIPELINED)
    reader = asyncio.get_running_loop().create_task(_submit_all(caller, requests, pipeline))
    try:
        while (submitted := await pipeline.get()) is not None:
            if isinstance(submitted, Exception):
                raise submitted
            ttl_s = await _ttl_s(caller, submitted)
            caller.cluster.accepted.add(caller.token)
            if caller.cluster.audit is not None:
                await caller.audit(wire.LeaseKeepAliveRequest(ID=submitted.lease))
            header = await caller.encoded_header(caller.cluster.revision)
            yield header + wire.LeaseKeepAliveResponse(ID=submitted.lease, TTL=ttl_s).SerializeToString()
            caller.held.release(_REQUEST_BYTES)
            pipeline.task_done()
    finally:
        reader.cancel()
        caller.release_memory()


async def _submit_all(caller: Caller, requests: AsyncIterator[Message], pipeline: _Pipeline) -> None:
    lane = caller.cluster.requests.renewals
    try:
        async for request in requests:
            try:
                caller.held.acquire(_REQUEST_BYTES)
            except BusyError:  # without memory, the stream continues with one request at a time
                await pipeline.join()
            deadline = time.monotonic() + REQUEST_S
            body = RenewSession(session_of(request.ID))
            outcome = await lane.submit(body, caller.token, deadline, is_backlog=pipeline.qsize() >= _BACKLOG)
            await pipeline.put(_Submitted(request.ID, deadline, outcome))
    except Exception as error:
        await pipeline.put(error)
    else:
        await pipeline.put(None)


async def _ttl_s(caller: Caller, submitted: _Submitted) -> int:
    """Return the TTL of a renewed lease, or 0 if it does not exist. Raises: CoorddError."""
    reply = (await outcome_by(submitted.deadline, submitted.outcome)).reply
    with suppress(NotFoundError):
        if reply is None:
            caller.reset_deadline()
            reply = await caller.ask(RenewSession(session_of(submitted.lease)))
        return expect(unwrap(reply), Renewed).ttl_ms // 1000
    return 0


async def _time_to_live(caller: Caller, request: Message) -> Message:
    session = session_of(request.ID)
    info = await _find_session(caller, session)
    if info is None or (remaining_s := await _remaining_ttl(caller, session)) is None:
        return wire.LeaseTimeToLiveResponse(header=await caller.header(), ID=request.ID, TTL=-1)
    keys = []
    if request.keys:
        cursor, first, _ = await open_range(caller, ReadRange("", "", keys_only=True, lease=session))
        keys = [bytes_of(pair.key) for pair in (await collect(cursor, first)).pairs]
    return wire.LeaseTimeToLiveResponse(
        header=await caller.header(), ID=request.ID, TTL=remaining_s, grantedTTL=info.ttl_ms // 1000, keys=keys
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
