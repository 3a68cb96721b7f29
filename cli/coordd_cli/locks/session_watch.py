"""Detects a destroyed session or a forced release, without waiting for the next renewal.

The next holder waits until this one has stopped its job and released the lock. Below feature level 19,
the two overlap after a destroyed session. A blocking query on the session's locks shortens that wait
or overlap to a moment.

An empty result may be stale or filtered, so it only triggers a renewal. The job is stopped if the
servers refuse that renewal. The regular renewals don't depend on the watch, and have priority: the
watch backs off after any failure, and sends nothing while renewals fail. It is a background query,
which an agent ends with status 429 when another request needs its connection.
"""

import contextlib
import threading
from collections.abc import Iterator
from typing import TYPE_CHECKING

from coordd.backoff import Backoff
from coordd.client import request_types
from coordd.client.protocol.blocking_query import RateLimitedError
from coordd.client.settings import clock
from coordd.errors import CoorddError, NotFoundError
from coordd.messages.lock import ListSessionLocks, SessionLocks

if TYPE_CHECKING:
    from coordd.client import Client, Lock
    from coordd.client.http_client import HttpClient

_START_DELAY_S = 1.0
"""A shorter job sends no request. Neither does a lock that is renewed at least this often."""
_MAX_WAIT_S = 30.0
_MIN_BACKOFF_S, _MAX_BACKOFF_S = 0.25, 60.0


@contextlib.contextmanager
def session_watched(client: Client | HttpClient, held: Lock, ttl: float) -> Iterator[None]:
    """Mark the lock as lost if it is force-released or its session ends during the block. Leaving
    the block does not wait."""
    over = threading.Event()
    # A query must return its connection in time for the retries of a renewal that found none.
    wait = min(ttl / 3, _MAX_WAIT_S)
    if held.is_fenced and wait > _START_DELAY_S:  # the library watches the slot of an unfenced semaphore
        threading.Thread(target=_watch, args=(client, held, wait, over), name="session", daemon=True).start()
    try:
        yield
    finally:
        over.set()


def _watch(client: Client | HttpClient, held: Lock, wait: float, over: threading.Event) -> None:
    index, delay, backoff = 0, _START_DELAY_S, Backoff(_MIN_BACKOFF_S, _MAX_BACKOFF_S)
    query = ListSessionLocks(held.session, background=True)
    while not over.wait(delay):
        sent_at, delay = clock(), backoff.next_with_jitter()
        if client.renewer.error is not None:
            continue
        try:
            result = client.ask(request_types.read(query, index=index, wait=wait))
            locks = request_types.expect(result.value, SessionLocks)
            # Even a stale result proves the loss of the grant that it names.
            if forced := [lost for lost in locks.lost if held.tokens.get(lost.name) == lost.token]:
                client.renewer.lose(held._held(), f"released by force ({forced[0].reason})")
                return
            if not (locks.held or over.is_set()) and _has_ended(client, held.session):
                client.renewer.lose(held._held(), "its session has ended")
                return
        except RateLimitedError:
            delay = _MAX_BACKOFF_S
        except CoorddError:
            continue
        else:
            if not index or clock() - sent_at >= wait / 2:  # early replies must not cause a busy loop
                backoff.reset()
                delay = 0.0
            index = result.index or 1


def _has_ended(client: Client | HttpClient, session: str) -> bool:
    """Renew the session, and return whether the servers report it as gone."""
    try:
        return session in (client.ask(request_types.renew_sessions([session])).gone or ())
    except NotFoundError:
        return True
