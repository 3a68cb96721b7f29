"""Consul-compatible semaphores (`consul lock -n=3 NAME`). No I/O.

Each contender holds its own key, which is deleted with its session. One more key lists the sessions
that hold a slot:

    NAME/SESSION-A
    NAME/SESSION-B
    NAME/.lock        {"Limit": 3, "Holders": {"SESSION-A": true}}

A client acquires a slot by adding its session to the list with a compare-and-set, pruning
invalidated sessions as it does so.

These are ordinary keys, so a delete or a restore can remove a slot while its session stays valid.
The holder must detect that with `has_slot`. A waiter writes its key again, because other contenders
don't count a holder that has no key.
"""

from collections.abc import Callable

import msgspec

from coordd.client import request_types
from coordd.client.recipes.steps import Steps
from coordd.client.request_types import ClientRequest
from coordd.errors import ConflictError, InvalidError, LockHeldError, LockLostError, LockTakenError, NotFoundError
from coordd.messages.command import Done
from coordd.messages.keyspace import lease_session
from coordd.messages.query import KvList, KvPair, KvPairs
from coordd.messages.refusals import Conflict
from coordd.types import Index

FLAGS = 0xE0F69A2BAA414DE0
"""Flags by which Consul's clients recognize the keys of a semaphore."""
_MAX_WAIT_S = 30.0
_RETRY_S = 1.0
"""Maximum wait for a change after failing to acquire a slot that seemed free, as happens for a
while after a restore."""
_TRIES = 100
"""Number of attempts to change the list while others change it too."""


class _SemaphoreState(msgspec.Struct, rename="pascal"):
    limit: int
    holders: dict[str, bool]


def take(
    name: str, session: str, places: int, wait: float | None, lost: Callable[[], bool], clock: Callable[[], float]
) -> Steps[Index]:
    """Wait for a slot, and return the index of the write that acquired it. `lost` returns whether
    the session may have expired. Raises: LockTakenError if no slot became free within `wait`;
    ConflictError if the name is used for something else; LockLostError if the session may have
    expired."""
    deadline = None if wait is None else clock() + wait
    announced = yield _announce(name, session)
    index, longest, tries = 0, _MAX_WAIT_S, _TRIES
    while True:
        left = longest if deadline is None else min(longest, deadline - clock())
        answer = yield request_types.read(KvList(f"{name}/"), index=index, wait=max(0.0, left) if index else 0.0)
        pairs = request_types.expect(answer.value, KvPairs).pairs
        lock = next((pair for pair in pairs if pair.key == f"{name}/.lock"), None)
        if _is_etcds(name, session, pairs, lock):
            raise _used_as_mutex_error(name, places)
        live = {pair.session for pair in pairs if pair is not lock}
        holders = _holders(name, lock, places, live)
        if lost():
            raise LockLostError(f"semaphore {name!r}: the session may have expired while waiting")
        tries -= 1
        # The first attempt is made even after the deadline, or slow servers would look like other holders.
        may_try = left > 0 or not index or (wait == 0 and tries > 0)
        if may_try and session not in live and answer.index != announced.index:  # its key was deleted since
            try:
                announced = yield _announce(name, session)
            except (InvalidError, NotFoundError) as error:
                raise LockLostError(f"semaphore {name!r}: the session has ended while waiting") from error
            index, longest = answer.index, _RETRY_S
        elif may_try and len(holders) < places:
            done = yield _write(name, places, holders | {session}, lock)
            if done.ok:
                return request_types.expect(done, Done).index
            index, longest = answer.index, _RETRY_S  # another client has changed the list first
        elif wait == 0:
            raise LockHeldError(f"all {places} slots of {name!r} are taken", reason=Conflict.LOCK_HELD.name)
        elif left <= 0:
            raise LockTakenError(f"no slot of {name!r} became free within {wait} s")
        else:
            index, longest = answer.index, _MAX_WAIT_S


def has_slot(name: str, session: str, places: int, pairs: tuple[KvPair, ...]) -> bool:
    """Return whether the session still holds its slot. `pairs` are the keys under NAME/."""
    lock = next((pair for pair in pairs if pair.key == f"{name}/.lock"), None)
    is_there = any(pair.key == f"{name}/{session}" and pair.session == session for pair in pairs)
    try:
        return is_there and session in _holders(name, lock, places)
    except ConflictError:
        return False


def leave(name: str, session: str, places: int) -> Steps[None]:
    """Release the session's slot, if any. It is freed with the session in any case."""
    for _ in range(_TRIES):
        lock = yield request_types.kv_get(f"{name}/.lock", "default")
        try:
            holders = _holders(name, lock, places)
        except ConflictError:  # the name has another use or limit, so this session has no slot
            return
        if lock is None or session not in holders:
            return
        if holders == {session}:  # no holder is left, so the name may be used for something else
            done = yield request_types.kv_delete(lock.key, cas=lock.modify_index)
        else:
            done = yield _write(name, places, holders - {session}, lock)
        if done.ok:
            return


def _holders(name: str, lock: KvPair | None, places: int, live: set[str] | None = None) -> set[str]:
    """Return the listed holders, or only those among the `live` sessions. Raises: ConflictError if
    the name is used for something else, or if these holders have another limit."""
    if lock is None:
        return set()
    if lock.flags != FLAGS:
        raise _used_as_mutex_error(name, places)
    try:
        state = msgspec.json.decode(lock.value, type=_SemaphoreState)
    except msgspec.MsgspecError as error:
        raise ConflictError(f"the key {lock.key!r} is not a valid semaphore: {error}") from error
    holders = set(state.holders) if live is None else live.intersection(state.holders)
    if holders and state.limit != places:
        raise ConflictError(f"{name!r} is already in use with limit {state.limit}, not {places}")
    return holders


def _is_etcds(name: str, session: str, pairs: tuple[KvPair, ...], lock: KvPair | None) -> bool:
    """Return whether an etcd client holds the lock or is next. Its key NAME/LEASE counts only if it
    is older than both the holder list and this session's key."""
    claims = [pair.create_index for pair in pairs if pair.session == lease_session(pair.key.removeprefix(f"{name}/"))]
    others = [pair.create_index for pair in pairs if pair is lock or pair.session == session]
    return bool(claims and others) and min(claims) < min(others)


def _used_as_mutex_error(name: str, places: int) -> ConflictError:
    return ConflictError(
        f"{name!r} is in use as an exclusive lock, not as a semaphore with limit {places}; "
        f"if the lock has no holder, delete the key {name + '/.lock'!r}"
    )


def _announce(name: str, session: str) -> ClientRequest[Done]:
    return request_types.kv_put(f"{name}/{session}", b"", flags=FLAGS, acquire=session)


def _write(name: str, places: int, holders: set[str], lock: KvPair | None) -> ClientRequest[Done]:
    value = msgspec.json.encode(_SemaphoreState(places, dict.fromkeys(sorted(holders), True)))
    return request_types.kv_put(f"{name}/.lock", value, flags=FLAGS, cas=lock.modify_index if lock else 0)
