"""The keys of the jobs in a work queue. No I/O.

The queue `mail` has one key for each job, with the job's value:

    mail/01766400000000000000-5f3a9c1e     put at this time (ns since 1970), with a random id
    mail/01766400300000000000-rf3a9c1e     has failed, and is to be tried again at this time

A job that fails, or whose worker has died, gets a new key. The time in it is that of the next try, the
id begins with `r`, and the key's flags hold the number of failures.

A worker that has a job holds the job's lock, which shows as the key JOB/.lock. All other keys below
`mail/` belong to other users, such as those of another queue `mail/high`.

Workers list only the names of keys, and skip a job that has such a marker. But a restore leaves
markers without a session behind, so workers also read a few old markers (`MarkerChecks`).
"""

import math
import random
import re
from collections.abc import Set
from typing import NamedTuple

from coordd.backoff import doubled
from coordd.client.transactions import delete
from coordd.messages.command import Fence, KvPut, Step

LOCK = "/.lock"
MAX_PAUSE_S = 300.0
_CLOCK_SKEW_S = 60.0
"""A worker whose clock is behind by up to this still observes the longest pause."""
_CHECK_INTERVAL_S = 5.0
_CHECKS = 4
"""One check reads this many of the oldest jobs' markers, and as many others."""
_JOB = re.compile(r"([0-9]{20})-(r?)[0-9a-f]{7,8}")
_NS = 1_000_000_000


class Ready(NamedTuple):
    free: list[str]
    """Keys of the jobs that can be taken now, oldest first."""
    next_s: float
    """Seconds until the next failed job is tried again, at most the longest pause."""


class MarkerChecks:
    """Chooses the marked jobs of which one worker verifies that they are held."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._due_at = -math.inf
        self._marked: set[str] | None = None
        """The jobs that were marked at the last check. None before the first."""

    def due(self, keys: Set[str], now: float) -> list[str]:
        """Return the jobs to check now, given all keys below the queue's name. Random ones are
        included, because the oldest may all be in progress for a long time."""
        if now < self._due_at:
            return []
        marked = {key for key in keys if key + LOCK in keys and _JOB.fullmatch(key, len(self._name) + 1)}
        old = sorted(marked if self._marked is None else marked & self._marked)
        self._marked, self._due_at = marked, now + _CHECK_INTERVAL_S
        others = old[_CHECKS:]
        return old[:_CHECKS] + random.sample(others, min(_CHECKS, len(others)))

    def repeat(self) -> None:
        """Make the next check due at once, since an abandoned job is rarely the only one."""
        self._due_at = -math.inf


def new_key(name: str, now_ns: int, random: str) -> str:
    return f"{name}/{now_ns:020}-{random[:8]}"


def ready(name: str, keys: Set[str], now_ns: int) -> Ready:
    """Return the jobs that can be taken, given all keys below the queue's name. If a failed job
    should wait for much longer than the longest pause, a clock was wrong, and the job can be taken now."""
    free, next_s = [], MAX_PAUSE_S
    for key in keys:
        job = _JOB.fullmatch(key, len(name) + 1)
        if job is None or key + LOCK in keys:
            continue
        left_s = (int(job[1]) - now_ns) / _NS if job[2] else 0.0
        if 0 < left_s <= MAX_PAUSE_S + _CLOCK_SKEW_S:
            next_s = min(next_s, left_s)
        else:
            free.append(key)
    return Ready(sorted(free), next_s)


def try_again(
    name: str, key: str, value: bytes, fence: Fence, failures: int, pause: float, now_ns: int
) -> tuple[Step, ...]:
    """Return the transaction that reschedules a failed job. The delay doubles with each failure."""
    pause = doubled(pause, MAX_PAUSE_S, failures - 1)
    later = f"{name}/{now_ns + int(pause * _NS):020}-r{key[-7:]}"
    return delete(key, fence=fence), Step(change=KvPut(later, value, failures))


def dead_letter(failed: str, key: str, value: bytes, fence: Fence) -> tuple[Step, ...]:
    """Return the transaction that moves a job to the queue `failed`, after it has failed too often."""
    return delete(key, fence=fence), Step(change=KvPut(f"{failed}/{key[-29:-8]}{key[-8:].replace('r', '0')}", value))
