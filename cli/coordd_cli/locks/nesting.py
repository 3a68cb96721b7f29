"""Detect a `coordctl lock` or `coordctl elect` that runs inside another one for the same lock.

The outer command holds its lock until all its descendants have exited, so an inner command that
waited for that lock would wait forever. A lock is nested if both of these are true:

1. An ancestor of this process is a guard that has the lock's `marker` among its arguments.
   Variables would not do: `at` and tmux pass them to other processes, and `sudo` removes them.
2. The cluster names that guard's parent as a holder. The inner command may use another cluster.

A Python program that holds a lock has no guard. Its children wait as usual, because it may release
the lock while they run.
"""

import os
import socket
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from coordd.client.request_types import expect
from coordd.errors import CoorddError, LockHeldError
from coordd.messages.lock import WantedLock
from coordd.messages.query import ListLocks, Locks
from coordd.messages.refusals import Conflict
from coordd_cli.core.call import UsageError

if TYPE_CHECKING:
    from coordd.client import Client
    from coordd.client.http_client import HttpClient

_CAP_KILL = 1 << 5


class OuterHold(NamedTuple):
    """An enclosing command's hold of a lock."""

    process: int
    token: int
    is_semaphore: bool
    is_shared: bool = False


def marker(name: str) -> str:
    """Return an option for the guard's interpreter, which ignores it. The name is hashed, because the
    guard would misjudge the scope of a signal if `pkill -f NAME` matched it."""
    return f"-Xheld={zlib.crc32(name.encode(errors='surrogateescape')):08x}"


def outer_holds(client: Client | HttpClient, wanted: Sequence[WantedLock]) -> dict[str, OuterHold]:
    """Return the nearest hold of each nested lock, by name. Only a name that a guard has causes a request."""
    holds: dict[str, OuterHold] = {}
    for arguments, parent in _ancestors():
        for lock in wanted:
            if marker(lock.name).encode() in arguments and (hold := _read_hold(client, lock.name, parent)):
                holds.setdefault(lock.name, hold)
    return holds


def to_acquire(wanted: Sequence[WantedLock], holds: Mapping[str, OuterHold], wait: float | None) -> list[WantedLock]:
    """Return the locks that no outer hold covers. Raises: `refusal` if one of them can never be granted.

    An exclusive hold covers nothing, because the outer command may go on while the inner one runs in
    the background. Nor does a hold whose guard can't kill this process when the lock is lost.
    """
    remaining = []
    for lock in wanted:
        hold = holds.get(lock.name)
        if hold is None or (hold.is_semaphore and lock.places > 1):
            remaining.append(lock)
        elif hold.is_semaphore or lock.places > 1 or not (lock.shared and hold.is_shared):
            raise refusal(lock.name, hold, wait)
        elif not _may_kill_us(hold.process):
            remaining.append(lock)
    return remaining


def refusal(name: str, hold: OuterHold, wait: float | None) -> CoorddError:
    """Return the error for a nested lock. With `--wait 0` it is the usual error for a held lock."""
    text = (
        f"lock {name!r} is held by process {hold.process}, which waits for this command to exit, so waiting for "
        "the lock could deadlock; remove the inner or the outer lock, or give them different names"
    )
    return LockHeldError(text, reason=Conflict.LOCK_HELD.name) if wait == 0 else UsageError(text)


def _ancestors() -> Iterator[tuple[list[bytes], int]]:
    """Yield the arguments and the parent of this process and of each ancestor that /proc shows."""
    process = Path("/proc/self")
    with suppress(OSError):  # the last parent is 0
        while True:
            parent = int((process / "stat").read_bytes().rpartition(b")")[2].split()[1])
            yield (process / "cmdline").read_bytes().split(b"\0"), parent
            process = Path(f"/proc/{parent}")


def _may_kill_us(process: int) -> bool:
    """Return whether a process may signal this one. After `sudo`, it usually may not."""
    try:
        lines = Path(f"/proc/{process}/status").read_bytes().splitlines()
    except OSError:
        return False
    status = {name: values for name, *values in map(bytes.split, lines)}
    return int(status[b"Uid:"][0]) == os.getuid() or bool(int(status[b"CapEff:"][0], 16) & _CAP_KILL)


def _read_hold(client: Client | HttpClient, name: str, process: int) -> OuterHold | None:
    def read(query: ListLocks) -> Locks:
        return expect(client.read(query, consistency="default").value, Locks)

    host = socket.gethostname()
    for lock in read(ListLocks(name)).locks:
        for holder in lock.holders:
            if (holder.user.host, holder.user.process) == (host, process):
                return OuterHold(process, holder.token, is_semaphore=lock.places > 1, is_shared=holder.shared)
    # Only the session's name identifies the holder of a semaphore without fencing tokens.
    for lock in read(ListLocks(prefix=f"{name}/", keys=True)).locks:
        if lock.name == f"{name}/{lock.holder}" and lock.session_name.endswith(f"({host}, process {process})"):
            return OuterHold(process, token=0, is_semaphore=True)
    return None
