"""etcd's Lock and Election services, compatible with the lock recipe of etcd's clients.

To acquire the lock `NAME`, a client puts the key `NAME/<lease id>`, called its claim. The oldest
claim holds the lock, or is the leader. Each waiter watches the claim just before its own. If a
client dies, its lease expires and its claim is deleted.

A client may cancel a call and repeat it at any agent, so calls with the same lease overlap in any
order. A call that finds the key adopts it by writing it again, and a cancelled call deletes the key
only if its own write was the last. So a late cleanup never takes the lock from a repeated call.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, suppress
from functools import partial
from typing import NamedTuple

from coordd.client.request_types import expect
from coordd.errors import CompactedError, CoorddError, HistoryOffError
from coordd.messages.client import Consistency
from coordd.messages.command import KvDelete
from coordd.messages.keyspace import (
    Choice,
    Compare,
    DeleteRange,
    KvEvent,
    KvEvents,
    KvOutcome,
    KvPair,
    ListKvEvents,
    Operation,
    Put,
    Range,
    ReadRange,
    TxnResult,
)
from coordd.types import Index
from coordd_agent.etcd.caller import Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.wire import Message
from coordd_agent.etcd.errors import LEASE_NOT_FOUND, UNKNOWN, EtcdError
from coordd_agent.etcd.keys import bytes_of, key_of, key_value, range_of, session_of
from coordd_agent.etcd.lease import grant
from coordd_agent.etcd.method import Method
from coordd_agent.etcd.watch_delivery import follow

DEFAULT_LEASE_TTL_S = 60
"""TTL of the lease that is granted to a client that supplies none."""


class Claim(NamedTuple):
    key: str
    lease: int
    created: Index


class _ClaimDeletedError(Exception):
    pass


async def claim(caller: Caller, name: bytes, lease: int, value: bytes) -> Claim:
    """Create a claim and wait until it is the oldest. The wait outlasts transient errors. If it fails
    or is cancelled, the key is deleted. Raises: EtcdError if the lease has expired."""
    prefix = key_of(name + b"/")
    lease = lease or await grant(caller, DEFAULT_LEASE_TTL_S)
    while True:
        if (own_claim := await _try_claim(caller, prefix, lease, value)) is not None:
            return own_claim


async def _try_claim(caller: Caller, prefix: str, lease: int, value: bytes) -> Claim | None:
    """Create or adopt the key, and wait until it is the oldest. Return None if the cleanup of another
    call with this lease may have deleted the key."""
    key, session = f"{prefix}{lease & (1 << 64) - 1:x}", session_of(lease)
    is_absent = (Compare(key, "create", "=", 0),)
    write = asyncio.ensure_future(caller.change(Choice(is_absent, (Put(key, value, session),), (ReadRange(key),))))
    adopted: Claim | None = None
    try:
        outcome = await asyncio.shield(write)
        txn_result = expect(outcome.result, TxnResult)
        if not txn_result.succeeded:
            (existing,) = expect(txn_result.results[0], Range).pairs
            adopted = Claim(key, lease, existing.create_index)
            rewrite = Put(key, None if value == existing.value else value, session)
            write = asyncio.ensure_future(caller.change(_if_exists(adopted, rewrite)))
            outcome = await asyncio.shield(write)
            if not expect(outcome.result, TxnResult).succeeded:
                return None
        own_claim = adopted or Claim(key, lease, outcome.revision)
        with suppress(_ClaimDeletedError):
            await _wait_until_oldest(caller, prefix, own_claim)
            return own_claim
        if await caller.retry(partial(_is_next_change_a_deletion, caller, key, outcome.revision)):
            raise LEASE_NOT_FOUND()
    except asyncio.CancelledError, CoorddError:
        caller.reset_deadline()
        await asyncio.shield(asyncio.ensure_future(_abandon_claim(caller, write, prefix, key, adopted)))
        raise
    return None


async def _wait_until_oldest(caller: Caller, prefix: str, own_claim: Claim) -> None:
    while True:
        predecessor, revision = await caller.retry(partial(_predecessor, caller, prefix, own_claim))
        if predecessor is None:
            return
        await _wait_for_event(caller, ListKvEvents(predecessor.key, None, revision), lambda event: event.deleted)


async def _is_next_change_a_deletion(caller: Caller, key: str, revision: Index) -> bool:
    """Return whether the history shows that a key was deleted before any other call adopted it."""
    try:
        events = (await caller.read(ListKvEvents(key, None, revision), KvEvents)).events
    except CompactedError:
        return False
    return bool(events) and events[0].deleted


def _if_exists(own_claim: Claim, operation: Operation) -> Choice:
    return Choice((Compare(own_claim.key, "create", "=", own_claim.created),), (operation,))


async def update_claim(caller: Caller, own_claim: Claim, operation: Put | DeleteRange) -> bool:
    """Change the claim's key, if the claim still exists. Returns whether it does."""
    return expect((await caller.change(_if_exists(own_claim, operation))).result, TxnResult).succeeded


async def withdraw(caller: Caller, own_claim: Claim) -> bool:
    return await update_claim(caller, own_claim, DeleteRange(own_claim.key))


async def oldest_claim(
    caller: Caller, name: bytes, consistency: Consistency = "default"
) -> tuple[KvPair | None, Index]:
    """Return the oldest claim, which has the lock, and the revision at which it was read.

    The key `NAME/.lock` of a coordd or Consul client is a claim only while it has a session. It keeps
    its value after its holder has died.
    """
    prefix = key_of(name + b"/")
    outcome = await caller.read_kv(ReadRange(*claims_range(prefix), limit=1, by="create"), consistency)
    oldest = next(iter(expect(outcome.result, Range).pairs), None)
    if oldest is not None and oldest.key == f"{prefix}.lock" and not oldest.session:
        oldest = None
    return oldest, outcome.revision


async def _predecessor(caller: Caller, prefix: str, own_claim: Claim) -> tuple[KvPair | None, Index]:
    """Return the claim just before this one, and the revision at which it was read. Raises:
    _ClaimDeletedError if this claim's key is gone."""
    earlier = ReadRange(
        *claims_range(prefix), limit=1, by="create", descending=True, keys_only=True, most_create=own_claim.created - 1
    )
    outcome = await caller.read_kv(_if_exists(own_claim, earlier))
    txn_result = expect(outcome.result, TxnResult)
    if not txn_result.succeeded:
        raise _ClaimDeletedError
    return next(iter(expect(txn_result.results[0], Range).pairs), None), outcome.revision


async def _wait_for_event(caller: Caller, query: ListKvEvents, matches: Callable[[KvEvent], bool]) -> None:
    """Wait until a matching event has happened, or may have. The caller must read the keys again."""
    with suppress(CompactedError):
        async with aclosing(follow(caller, query)) as pages:
            async for page in pages:
                may_be_new_cluster = page.changes.revision < query.revision
                if may_be_new_cluster or any(map(matches, page.changes.events)):
                    return


async def _abandon_claim(
    caller: Caller, write: asyncio.Task[KvOutcome], prefix: str, key: str, adopted: Claim | None
) -> None:
    """Delete a claim's key if this call was the last to write it, even if that write is still in flight.

    An adopted key is deleted only while it has a predecessor: an earlier call may have the lock
    otherwise. There is only one attempt. After an error, the key lasts as long as its lease.
    """
    with suppress(CoorddError, _ClaimDeletedError):
        outcome = await write
        if not expect(outcome.result, TxnResult).succeeded:
            return
        conditions = [Compare(key, "modify", "=", outcome.revision)]
        if adopted is not None:
            predecessor, _ = await _predecessor(caller, prefix, adopted)
            if predecessor is None:
                return
            conditions.append(Compare(predecessor.key, "create", "=", predecessor.create_index))
        try:
            await caller.change(Choice(tuple(conditions), (DeleteRange(key),)))
        except HistoryOffError:
            if adopted is None:
                await caller.write(KvDelete(key, cas=outcome.revision))


def claims_range(prefix: str) -> tuple[str, str | None]:
    """Return the range of all claims to one lock."""
    return range_of(bytes_of(prefix), bytes_of(prefix[:-1]) + b"0")  # "0" follows "/" in ASCII


# --- the services -------------------------------------------------------------------------------------------------------


async def _lock(caller: Caller, request: Message) -> Message:
    own_claim = await claim(caller, request.name, request.lease, b"")
    return wire.LockResponse(header=await caller.header(), key=bytes_of(own_claim.key))


async def _unlock(caller: Caller, request: Message) -> Message:
    await caller.change(DeleteRange(key_of(request.key)))
    return wire.UnlockResponse(header=await caller.header())


async def _campaign(caller: Caller, request: Message) -> Message:
    own_claim = await claim(caller, request.name, request.lease, request.value)
    leader = wire.LeaderKey(
        name=request.name, key=bytes_of(own_claim.key), rev=own_claim.created, lease=own_claim.lease
    )
    return wire.CampaignResponse(header=await caller.header(), leader=leader)


async def _leader(caller: Caller, request: Message) -> Message:
    leader, revision = await oldest_claim(caller, request.name)
    if leader is None:
        raise EtcdError(UNKNOWN, "election: no leader")
    return wire.LeaderResponse(header=await caller.header(revision), kv=key_value(leader))


async def _proclaim(caller: Caller, request: Message) -> Message:
    own_claim = _leader_claim(request)
    session = session_of(own_claim.lease) or None  # a key that is detached from its lease would lead forever
    if not await update_claim(caller, own_claim, Put(own_claim.key, request.value, session)):
        raise EtcdError(UNKNOWN, "election: not leader")
    return wire.ProclaimResponse(header=await caller.header())


async def _resign(caller: Caller, request: Message) -> Message:
    await withdraw(caller, _leader_claim(request))
    return wire.ResignResponse(header=await caller.header())


async def _observe(caller: Caller, requests: AsyncIterator[Message]) -> AsyncIterator[Message]:
    """Stream each new leader of an election, and each value that a leader proclaims."""
    request = caller.stream_request = await anext(requests)
    sent_revision, prefix = 0, key_of(request.name + b"/")
    leader, revision = await caller.retry(partial(oldest_claim, caller, request.name))
    await caller.audit(request)
    while True:
        if leader is not None and leader.modify_index != sent_revision:
            sent_revision = leader.modify_index
            yield wire.LeaderResponse(header=await caller.header(revision), kv=key_value(leader))
        await _wait_for_event(caller, ListKvEvents(*claims_range(prefix), revision), lambda event: True)
        leader, revision = await caller.retry(partial(_observed_claim, caller, request.name))


async def _observed_claim(caller: Caller, name: bytes) -> tuple[KvPair | None, Index]:
    """Read the oldest claim after an event. Like the event, it may come from a follower."""
    if not caller.cluster.is_leaderless:
        with suppress(TimeoutError):
            async with caller.cluster.leader_probe.while_reachable():
                return await oldest_claim(caller, name)
    return await oldest_claim(caller, name, "stale")


def _leader_claim(request: Message) -> Claim:
    """Return the claim that the request names. Raises: EtcdError if it names none."""
    if not request.HasField("leader"):
        raise EtcdError(UNKNOWN, '"leader" field must be provided')
    return Claim(key_of(request.leader.key), request.leader.lease, request.leader.rev)


METHODS = (
    Method("v3lockpb.Lock/Lock", "lock/lock", "LockRequest", _lock, waits=True, errors_are_unknown=True),
    Method("v3lockpb.Lock/Unlock", "lock/unlock", "UnlockRequest", _unlock, errors_are_unknown=True),
    Method(
        "v3electionpb.Election/Campaign",
        "election/campaign",
        "CampaignRequest",
        _campaign,
        waits=True,
        errors_are_unknown=True,
    ),
    Method("v3electionpb.Election/Leader", "election/leader", "LeaderRequest", _leader, errors_are_unknown=True),
    Method(
        "v3electionpb.Election/Proclaim", "election/proclaim", "ProclaimRequest", _proclaim, errors_are_unknown=True
    ),
    Method("v3electionpb.Election/Resign", "election/resign", "ResignRequest", _resign, errors_are_unknown=True),
    Method(
        "v3electionpb.Election/Observe",
        "election/observe",
        "LeaderRequest",
        _observe,
        is_stream=True,
        errors_are_unknown=True,
    ),
)
