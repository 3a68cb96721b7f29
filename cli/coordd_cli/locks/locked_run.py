"""Run a command while a lock is held, for `coordctl lock` and `coordctl elect`."""

import contextlib
import os
import resource
import signal
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from types import FrameType
from typing import TYPE_CHECKING

import typer

from coordd.backoff import Backoff
from coordd.client._sync.lock import release_or_log
from coordd.client._sync.once import done_turns_of, mark_done
from coordd.errors import AgentUnreachableError, CoorddError, LockHeldError, LockLostError
from coordd.messages.lock import WantedLock
from coordd.messages.query import ListLocks, ListSessions, LockInfo, Locks, Sessions
from coordd.processes.guarded import TERMINATING, not_ignored, restore_locale
from coordd_cli.core.call import Call
from coordd_cli.core.documents import described_session, described_user, semaphore_holders_hint
from coordd_cli.core.signals import handled
from coordd_cli.locks import nesting, outages
from coordd_cli.locks.session_watch import session_watched
from coordd_cli.locks.supervisor import Outcome, Supervisor

if TYPE_CHECKING:
    from coordd.client import Lock


GRACE_SHARE = 0.15
MAX_GRACE_S = 2.0
"""Upper bound of the grace period between SIGTERM and SIGKILL, which is otherwise `GRACE_SHARE` of
the TTL. The period ends before another client can acquire the lock."""
_COVERED_S = 365 * 86_400.0
"""The deadline of a command whose locks are all held by enclosing commands, which enforce their own."""
_MIN_RELEASE_S = 0.5
_SILENT_S = 2.0
_MAX_SILENCE_S = 60.0
"""The queue is first polled after `_SILENT_S`, then with exponential backoff up to this
interval."""


class _Interrupted(BaseException):
    """A signal has interrupted the wait for the lock."""

    def __init__(self, number: int) -> None:
        self.number = number


class _CommandKilled(_Interrupted):
    """A signal to this process has killed the command."""


def run_locked(
    call: Call,
    wanted: Sequence[WantedLock],
    create: Callable[[Sequence[WantedLock], float | None], Lock],
    arguments: list[str],
    *,
    ttl: float,
    wait: float | None,
    once: str = "",
) -> int:
    """Wait for the lock, run the command, release the lock, and return the command's exit code.
    `create` returns the lock, given the part of `wanted` that no enclosing command covers, and what
    is left of `wait` once the agent is reached. `once` is the `turn` of `run_once`.

    Raises: LockLostError if the command was ended because the lock was lost, or could soon have
    been; NotRecordedError if the command has succeeded, but may run again.

    If a signal to this process kills the command, this process dies of the same signal once the lock
    is released. systemd counts that as a clean stop, and a shell leaves its loop. A signal during the
    wait gives the exit code 128 + number.
    """
    name = wanted[0].name
    variables, grace = {**os.environ, "COORD_LOCK_NAME": name}, min(GRACE_SHARE * ttl, MAX_GRACE_S)
    restore_locale(variables)
    with handled(not_ignored(TERMINATING), _end_wait), outages.warnings_printed():
        try:
            outer, left = outages.connect(call, name, wait, lambda: nesting.outer_holds(call.link.client, wanted))
            remaining = nesting.to_acquire(wanted, outer, wait)
            outer_token = 0 if wanted[0] in remaining else outer[name].token
            # A second hold could wait forever: for a slot that enclosing commands hold, or after a queued writer.
            first_hold = outer.get(name) if remaining == [wanted[0]] and wait is None else None
            held = create(remaining, 0.0 if first_hold else left) if remaining else None
            with Supervisor(
                arguments, variables, grace, [nesting.marker(lock.name) for lock in remaining]
            ) as supervisor:
                if held is None:
                    return _exit_code(supervisor.run(lambda: _COVERED_S, f"COORD_LOCK_TOKEN={outer_token}"))
                try:
                    with _explained(call, held):
                        held.acquire()
                except AgentUnreachableError as error:
                    raise outages.unreachable(name, wait, error) from None
                except LockHeldError:
                    if first_hold:
                        raise nesting.refusal(name, first_hold, wait) from None
                    raise
                return _run_and_release(call, held, supervisor, once, ttl, outer_token)
        except _Interrupted as interrupt:
            _ignore_interrupts()
            if isinstance(interrupt, _CommandKilled):
                call.close()
                _die_of(interrupt.number)
            raise typer.Exit(128 + interrupt.number) from None


def _run_and_release(call: Call, held: Lock, supervisor: Supervisor, once: str, ttl: float, outer_token: int) -> int:
    survivors = why = ""
    try:
        done = done_turns_of(call.link.client, held) if once else ()
        if once in done:
            call.render.note(f"{held.name}: {once} has been done")
            return 0
        with session_watched(call.link.client, held, ttl):
            variable = f"COORD_LOCK_TOKEN={outer_token or held.token}" if held.is_fenced else ""
            outcome = supervisor.run(lambda: held.left, variable)
        survivors = outcome.survivors
        if once and not (outcome.status or outcome.lock_lost or survivors):
            if outcome.interrupts:
                name = signal.Signals(min(outcome.interrupts)).name
                call.render.note(f"{held.name}: {once} is not marked as done: the command was interrupted by {name}")
            else:
                _mark_done(call, held, done, once)
    finally:
        if not survivors:
            why = held.why_at_risk  # the command ends a moment before the lock is lost
            _release(call, held)
    if survivors:
        call.link.client.renewer.remove(held._held())  # or closing an HTTP client would warn that it stays renewed
        state = f"was lost: {held.why_lost}" if held.why_lost else "is not released, and expires after its TTL"
        raise (LockLostError if outcome.lock_lost else CoorddError)(
            f"these processes can't be killed: {survivors}; lock {held.name!r} {state}"
        )
    if outcome.lock_lost:
        raise LockLostError(f"lock {held.name!r} was lost or about to expire, so the command was ended: {why}")
    return _exit_code(outcome)


def _exit_code(outcome: Outcome) -> int:
    if outcome.survivors:
        raise CoorddError(f"these processes can't be killed: {outcome.survivors}")
    if outcome.status - 128 in outcome.interrupts:
        raise _CommandKilled(outcome.status - 128)
    return outcome.status


def _mark_done(call: Call, held: Lock, done: tuple[str, ...], once: str) -> None:
    """Record the run. A signal stops the retries, but not the attempt that is under way."""
    signals: list[int] = []
    with handled(not_ignored(TERMINATING), lambda number, _: signals.append(number)):
        mark_done(call.link.client, held, done, once, stop=lambda: bool(signals))


def _release(call: Call, held: Lock) -> None:
    """Release the lock, retrying for at most the TTL, after which it expires anyway."""
    client = call.link.client
    client.timeout = max(_MIN_RELEASE_S, min(client.timeout, held.left))
    release_or_log(held)


@contextlib.contextmanager
def _explained(call: Call, held: Lock) -> Iterator[None]:
    """Report this host's position in the queue, and the lock's holder."""
    over = threading.Event()

    def report_position() -> None:
        reported, backoff = "", Backoff(_SILENT_S, _MAX_SILENCE_S)
        while not over.wait(backoff.next()):
            with contextlib.suppress(CoorddError):
                sentence = _queue_sentence(call, held)
                if sentence != reported and not over.is_set():
                    call.render.note(sentence)
                    reported = sentence

    threading.Thread(target=report_position, name="queue", daemon=True).start()
    try:
        yield
    finally:
        over.set()


def _queue_sentence(call: Call, held: Lock) -> str:
    if not held.is_fenced:
        return f"waiting for lock {held.name!r}; {semaphore_holders_hint(held.name)}"
    for name in held.names:
        lock = next(iter(call.link.read(ListLocks(name), Locks).locks), None)
        if lock is not None and held.session in (queue := [waiter.session for waiter in lock.waiters]):
            return f"waiting for lock {name!r}: place {queue.index(held.session) + 1} of {len(queue)}, {_holder(call, lock)}"
    return f"waiting for lock {held.name!r}; `coordctl lock list` says who holds it"


def _holder(call: Call, lock: LockInfo) -> str:
    if not lock.holder:
        return "nobody holds it" + (" until its delay is over" if lock.delayed_until else "")
    first = next((holder for holder in lock.holders if holder.user.host), None)
    others = f" and {len(lock.holders) - 1} more" if len(lock.holders) > 1 else ""
    if first is None:
        session = next(iter(call.link.read(ListSessions(id=lock.holder), Sessions).sessions), None)
        return f"held by {described_session(session) or lock.holder}{others}"
    since = time.strftime("%H:%M:%S", time.localtime(first.since / 1e9))
    return f"held by {described_user(first.user)}{others} since {since}"


def _end_wait(number: int, frame: FrameType | None) -> None:
    """Leave the queue and exit. Further signals are ignored, so that they can't interrupt the
    cleanup."""
    _ignore_interrupts()
    raise _Interrupted(number)


def _ignore_interrupts() -> None:
    for number in TERMINATING:
        signal.signal(number, signal.SIG_IGN)


def _die_of(number: int) -> None:
    """Kill this process with a signal. Returns only if the signal is blocked."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # SIGQUIT was meant for the command
    signal.signal(number, signal.SIG_DFL)
    signal.raise_signal(number)
