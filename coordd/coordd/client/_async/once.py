"""Work that must be done once in the whole cluster, even if a host dies during it.

    await run_once_async(client, "nightly", "2026-12-22", work)  # on all hosts, at about the same time

`runs.py` explains how the cluster remembers what is done.
"""

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress

from coordd.client import runs
from coordd.client._async.lock import AsyncLock
from coordd.client._async.requests import AsyncRequests
from coordd.errors import DeniedError

_log = logging.getLogger(__name__)


async def run_once_async(
    client: AsyncRequests,
    name: str,
    turn: str,
    work: Callable[[AsyncLock], Awaitable[None]],
    *,
    ttl: float = 15.0,
    wait: float | None = None,
) -> bool:
    """Run `work` once per run id `turn`, such as a date. Return False if that run is already done.

    All hosts call this at about the same time. One works while holding the lock `name`, and the
    others wait. If the work fails or its host dies, the next host starts over, so the work must be
    safe to restart. The latest 1,000 run ids are remembered in the key NAME/.done; delete it to
    forget them.

    Raises: as `AsyncLock.acquire`; any exception from `work`; LockLostError or ConflictError if the
    lock was lost, in which case another host does the work.
    """
    async with client.lock(name, ttl=ttl, wait=wait, purpose=turn) as lock:
        done = await done_turns(client, name)
        if turn in done:
            return False
        await work(lock)
        await mark_done(client, lock, done, turn)
    return True


async def done_turns(client: AsyncRequests, name: str) -> tuple[str, ...]:
    last = await client.kv_get(runs.last_key(name))
    with suppress(DeniedError):  # `mark_done` logs a warning
        return runs.are_done(last, await client.kv_get(runs.turns_key(name)))
    return runs.are_done(last, None)


async def mark_done(client: AsyncRequests, lock: AsyncLock, done: tuple[str, ...], turn: str) -> None:
    """Record that a run is done. Raises: LockLostError or ConflictError if the lock was lost."""
    try:
        await client.kv_put(runs.turns_key(lock.name), runs.with_turn(done, turn), fence=lock.fence)
    except DeniedError:
        _log.warning("only the last run id is recorded: the token may not write the key %r", runs.turns_key(lock.name))
    await client.kv_put(runs.last_key(lock.name), turn, fence=lock.fence)
