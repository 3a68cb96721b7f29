"""Polling for a condition, with the one timeout of all tests."""

import asyncio
import inspect
import os
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from coordd.testing.readiness import Metrics, find_pending

__all__ = ["TIMEOUT_S", "eventually", "wait_for", "wait_until_ready"]


TIMEOUT_S = 60.0 * float(os.environ.get("COORDD_TIMEOUT_FACTOR", "1"))
"""The deadline for anything that should happen soon, even on a slow and busy machine."""


def wait_for[T](condition: Callable[[], T | None], what: str = "", *, timeout_s: float = TIMEOUT_S) -> T:
    """Poll until `condition` returns a true value, and return that value.

    The interval grows with the time waited, since a condition may send a request to a server.

    Raises:
        AssertionError: after `timeout_s`, with the description `what`.
    """
    start = time.monotonic()
    while not (value := condition()):
        waited_s = time.monotonic() - start
        assert waited_s < timeout_s, f"timed out after {timeout_s} s: {what or condition}"
        time.sleep(min(0.005 + waited_s / 5, 0.2))
    return value


def wait_until_ready(
    servers: Callable[[], Sequence[Metrics]] = list, agents: Callable[[], Sequence[Metrics]] = list
) -> None:
    """Wait until these metrics show a leader, the final feature level and registered nodes."""
    try:
        wait_for(lambda: not find_pending(servers(), agents()), "the start")
    except AssertionError as error:
        error.add_note(find_pending(servers(), agents()))
        raise


async def eventually[T](
    condition: Callable[[], T | Awaitable[T | None] | None],
    what: str = "",
    *,
    timeout_s: float = TIMEOUT_S,
    interval_s: float = 0.005,
) -> T:
    """Do the same as `wait_for` on the event loop's clock, which may be virtual. `condition` may be async."""
    try:
        async with asyncio.timeout(timeout_s) as timeout:
            while True:
                result: Any = condition()
                if value := (await result if inspect.isawaitable(result) else result):
                    return value
                await asyncio.sleep(interval_s)
    except TimeoutError:
        assert not timeout.expired(), f"timed out after {timeout_s} s: {what or condition}"
        raise
