"""Enables the watch history when the agent starts, and in each new cluster. Without it, the cluster
refuses etcd's key operations."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from coordd.backoff import Backoff
from coordd.client.request_types import write_body, written
from coordd.errors import CoorddError, DeniedError
from coordd.messages.keyspace import SetHistory
from coordd_agent.etcd.caller import REQUEST_S, Backend

_MIN_RETRY_S, _MAX_RETRY_S = 0.05, 2.0
_POLL_S = 0.5


async def enable_in_each_cluster(
    cluster: Backend, is_enrolling: Callable[[], bool], cluster_id: Callable[[], str]
) -> None:
    """Run `enable_history` now, and whenever `cluster_id` changes. That id is "" until it is known."""
    while True:
        prepared_id = cluster_id()
        await enable_history(cluster, is_enrolling)
        while (prepared_id := prepared_id or cluster_id()) == cluster_id():  # noqa: ASYNC110  the client has no callback
            await asyncio.sleep(_POLL_S)
        cluster.health.is_starting = True
        cluster.prepared.clear()
        if cluster.id:
            cluster.start_refresh()


async def is_replaced(cluster: Backend, cluster_id: str) -> bool:
    """Return whether a new cluster has replaced `cluster_id`. If so, first let `enable_in_each_cluster`
    notice it, so that the client's next request waits for the history and does not fail."""
    with suppress(CoorddError):
        await cluster.refresh(now=True)
    if not cluster_id or cluster.id in ("", cluster_id):
        return False
    await asyncio.sleep(_POLL_S)
    return True


async def enable_history(cluster: Backend, is_enrolling: Callable[[], bool]) -> None:
    """Enable the watch history, retrying until all servers support it.

    An operator's explicit setting is not overridden. Nothing is sent while the agent waits for its
    first token. Until the history is enabled, readiness probes fail, and requests wait during the
    first `REQUEST_S`. An agent whose token is denied counts as ready: it can't check the history,
    and clients have their own tokens.
    """
    admission = asyncio.create_task(_admit_requests(cluster, is_enrolling))
    backoff = Backoff(_MIN_RETRY_S, _MAX_RETRY_S)
    try:
        while is_enrolling() or not await _try_to_enable(cluster):  # noqa: ASYNC110  the cluster sends no notice
            await asyncio.sleep(backoff.next_with_jitter())
    finally:
        admission.cancel()


async def _admit_requests(cluster: Backend, is_enrolling: Callable[[], bool]) -> None:
    """Admit requests once any server has the history, or after `REQUEST_S`. Watches and serializable
    reads need no quorum, so they must not wait for a write."""
    with suppress(TimeoutError):
        async with asyncio.timeout(REQUEST_S):
            while True:
                await asyncio.sleep(_POLL_S)
                if cluster.prepared.is_set() or (not is_enrolling() and await _is_enabled(cluster)):
                    break
    cluster.prepared.set()


async def _is_enabled(cluster: Backend) -> bool:
    try:
        return (await cluster.read_history("stale", REQUEST_S)).enabled
    except CoorddError:
        return False


async def _try_to_enable(cluster: Backend) -> bool:
    command = write_body(SetHistory(first_use=True))
    try:
        written(await cluster.requests.write(command, cluster.own_token(), REQUEST_S))
    except DeniedError:
        _set_ready(cluster)
        return False
    except CoorddError:
        return False
    _set_ready(cluster)
    return True


def _set_ready(cluster: Backend) -> None:
    cluster.health.is_starting = False
    cluster.prepared.set()
