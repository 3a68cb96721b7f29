"""The periods of `run_every`. No I/O.

Periods count from the Unix epoch, so one of 3,600 s begins on the hour. A period's run id (`runs.py`)
is its start:

    report/.done    2026-12-22T14:00:00Z

Hosts' clocks may differ, so the time comes from the Raft leader, which dates each grant of a lock.
"""

import math
import re
import time
from typing import NamedTuple

from coordd.client.recipes import runs
from coordd.errors import InvalidError, LockLostError
from coordd.messages.results import Locks
from coordd.types import Index

MIN_SECONDS = 1.0
"""Shorter periods could share a run id."""
_RUN_ID = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ")


class Period(NamedTuple):
    run_id: str
    left: float
    """The seconds until the next period."""


def require_length(name: str, seconds: float) -> None:
    if seconds < MIN_SECONDS:
        raise InvalidError(f"job {name!r}: the period must be at least {MIN_SECONDS:g} s, not {seconds:g} s")


def granted_at(locks: Locks, name: str, token: Index) -> float:
    """Return the Unix time of a grant by the Raft leader's clock. Raises: LockLostError if it has ended."""
    for lock in locks.locks:
        for holder in lock.holders:
            if holder.token == token:
                return holder.since / 1e9
    raise LockLostError(f"lock {name!r} was lost before the work began")


def period_at(now: float, seconds: float) -> Period:
    number, elapsed = divmod(now, seconds)
    start = time.gmtime(math.floor(number * seconds))
    return Period(time.strftime("%Y-%m-%dT%H:%M:%SZ", start), seconds - elapsed)


def is_before_record(run_id: str, done: tuple[str, ...]) -> bool:
    """Return whether a period may have dropped out of the record, as after the clock was set far back."""
    return len(done) >= runs.MAX_RUNS and all(_RUN_ID.fullmatch(each) and each > run_id for each in done)
