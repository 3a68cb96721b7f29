"""The caller's side of a rolling restart. The agent decides; this module polls it, and runs the command.

All I/O goes through a `RestartHost`, so that the simulation runs the same code on virtual time.
"""

import contextlib
import time
from dataclasses import dataclass
from typing import Literal, Protocol, TypeAlias

from msgspec.structs import replace

from coordd.errors import ConflictError, CoorddError, DeniedError, InvalidError, NotFoundError
from coordd.messages.durations import format_duration
from coordd.messages.local import FAILURE_SHOWN_S, ChangeRestart, PollChecks, PollRestart
from coordd.messages.results import RestartProgress
from coordd.processes.advice import shell_command
from coordd_cli.core.exits import ExitCode

Request: TypeAlias = ChangeRestart | PollRestart | PollChecks

DRAIN_S = 20.0
"""Traefik reads the catalog every 15 s by default."""
OBSERVE_S = 60.0
WITHIN_S = 120.0
POLL_S = 0.5
_MAX_POLL_S = 4.0
"""Hosts far back in the queue poll less often. With a request's timeout, this is below the agent's 15 s."""
_ABANDON_PATIENCE_S = 15.0
"""How long abandoning waits for the catalog to show the failure. An outage must not keep an instance drained."""
_OUTAGE_ADVICE = "`coordctl info` and `coordctl members` show what is down."
PERMANENT_ERRORS = (ConflictError, DeniedError, InvalidError, NotFoundError)


class RestartHost(Protocol):
    async def ask(self, request: Request) -> RestartProgress:
        """Send a request to the agent. Raises: CoorddError."""

    async def sleep(self, seconds: float) -> None: ...

    def show(self, text: str) -> None:
        """Report what the restart is waiting for."""

    def count_down(self, label: str, seconds: float) -> None:
        """Report the time left of the wait that `show` has just reported."""

    def warn(self, text: str) -> None: ...


class Command(Protocol):
    def start(self) -> None:
        """Raises: OSError."""

    async def wait(self, seconds: float) -> int | None:
        """Return the exit code, or None if the command is still running after this time."""


class RestartError(Exception):
    def __init__(self, status: ExitCode, text: str, advice: str = "") -> None:
        super().__init__(text)
        self.status, self.text, self.advice = status, text, advice


@dataclass(frozen=True)
class Options:
    service_id: str
    run: str
    drain_s: float = DRAIN_S
    within_s: float = WITHIN_S
    command_timeout_s: float = 900.0
    min_healthy: int = 1
    ignore: tuple[str, ...] = ()
    observe_s: float = OBSERVE_S

    def poll(self, step: Literal["turn", "command", "refresh", "checks"]) -> PollRestart:
        drain_ms, requires_check = int(self.drain_s * 1000), self.observe_s > 0
        return PollRestart(
            self.service_id, self.run, step, self.min_healthy, drain_ms, self.ignore, requires_check=requires_check
        )


async def restart(host: RestartHost, command: Command, options: Options) -> None:
    """Take the turn, run the command, and wait for the checks. Raises: RestartError, CoorddError."""
    outcome = "removed"  # what a stop would leave, in case the agent does not say
    try:
        await _take_turn(host, options)
        outcome = "drained"
        await _run_command(host, command, options)
        await _await_checks(host, options)
        if options.observe_s:
            outcome = "serving"
            await _observe(host, options)
        await _finish(host, options)
    except (RestartError, CoorddError) as error:
        has_had_turn = outcome != "removed"
        outcome = await _stop(host, options, str(error), outcome)
        if not has_had_turn:
            if advice := _advice(options, outcome):  # a repeated restart
                host.warn(f"the restart of {options.service_id} stays failed. {advice}")
            raise
        status = error.status if isinstance(error, RestartError) else ExitCode.ERROR
        text = f"the restart of {options.service_id} has failed: {error}"
        raise RestartError(status, text, _advice(options, outcome)) from error
    except BaseException:
        failure = "coordctl was interrupted"
        try:
            outcome = await _stop(host, options, failure, outcome)
        finally:  # a second Ctrl-C must not hide the state
            if advice := _advice(options, outcome):
                host.warn(f"the restart of {options.service_id} has failed: {failure}. {advice}")
        raise


async def _stop(host: RestartHost, options: Options, failure: str, expected: str) -> str:
    """Give up the restart, and return its `RestartProgress.outcome`."""
    try:
        reply = await host.ask(ChangeRestart(options.service_id, options.run, "stop", failure))
    except CoorddError:  # the agent stops the restart itself once the polls cease
        return expected
    return reply.outcome


def _advice(options: Options, outcome: str) -> str:
    if outcome == "removed":
        return ""
    state = "It stays in DNS while its checks pass, but" if outcome == "serving" else "It stays out of DNS, and"
    command = shell_command("coordctl services restart {} --abandon", options.service_id)
    return f"{state} other hosts won't restart. Repeat this command, or run `{command}`"


async def abandon(host: RestartHost, options: Options) -> None:
    """Remove a failed restart, once the other hosts have had time to see it. Raises: CoorddError."""
    request = ChangeRestart(options.service_id, options.run, "abandon", may_wait=True)
    deadline = time.monotonic() + _ABANDON_PATIENCE_S
    while (progress := await host.ask(request)).state != "done":
        if progress.state == "blocked" and time.monotonic() >= deadline:
            progress = await host.ask(replace(request, may_wait=False))
            host.warn("other hosts may have missed the failure. Stop their restarts, unless the release is good")
            break
        host.show(progress.text)
        await host.sleep(POLL_S)
    if progress.text:
        host.warn(progress.text)


async def _ask(host: RestartHost, request: Request) -> tuple[RestartProgress, bool]:
    """Return the reply to a request, and whether there was one. An outage is reported as blocked.
    Raises: `PERMANENT_ERRORS`."""
    try:
        return await host.ask(request), True
    except PERMANENT_ERRORS:
        raise
    except CoorddError as error:
        return RestartProgress("blocked", str(error), _OUTAGE_ADVICE), False


async def _take_turn(host: RestartHost, options: Options) -> None:
    """Wait until the instance is drained. Only the time in which no host makes progress is limited.

    A failure from before this run may be repaired meanwhile. A later failure ends the wait, because this
    run's command probably deploys the same release. So does a gap between two replies in which a failure
    could have been repaired, unless this host's ticket has kept the others from running.
    """
    has_begun, deadline = False, time.monotonic() + options.within_s
    tolerated: int | None = None  # the index of the failure that this run began behind, or 0
    begin = ChangeRestart(options.service_id, options.run, "begin", requires_check=options.observe_s > 0)
    seen_at, blocks_others = time.monotonic(), False
    while True:
        progress, is_answered = await _ask(host, options.poll("turn") if has_begun else begin)
        if progress.state == "done":
            if has_begun:
                return
            has_begun = True
            continue
        has_blocked_others = blocks_others and (progress.blocks_others or not is_answered)
        if not has_blocked_others and time.monotonic() - seen_at >= FAILURE_SHOWN_S:
            raise _missed_failure("" if is_answered else progress.text)
        if is_answered:
            seen_at, blocks_others = time.monotonic(), progress.blocks_others
        failure = progress.failure_index
        if failure and tolerated is None:
            tolerated = failure
        elif not failure and (progress.state == "wait" or progress.ahead):
            tolerated = 0
        if progress.state == "lost":  # the agent has lost its record
            has_begun = False
        elif progress.state == "wait":
            deadline = time.monotonic() + options.within_s
        elif progress.state == "alone" or failure > (tolerated or 0) or time.monotonic() >= deadline:
            status = ExitCode.NO_REDUNDANCY if progress.state == "alone" else ExitCode.NOT_NOW
            age = f" (its ticket is {_duration(progress.ticket_age_s)} old)" if progress.ticket_age_s >= 0 else ""
            raise RestartError(status, f"the command was not run: {progress.text}{age}", progress.advice)
        _show(host, progress, None if progress.state == "wait" or not is_answered else deadline)
        await host.sleep(min(_MAX_POLL_S, POLL_S * max(1, progress.ahead / 2)))


def _missed_failure(cause: str) -> RestartError:
    text = (
        f"the command was not run: this host has not seen the catalog for {FAILURE_SHOWN_S} s, "
        "so it could have missed another host's failure"
    )
    advice = "If the other hosts' restarts have not failed, repeat this command."
    if cause:
        return RestartError(ExitCode.NOT_NOW, f"{text}: {cause}", f"{_OUTAGE_ADVICE} {advice}")
    return RestartError(ExitCode.NOT_NOW, text, advice)


def _show(host: RestartHost, progress: RestartProgress, deadline: float | None) -> None:
    host.show(progress.text)
    if progress.remaining_ms >= 0:
        host.count_down("time left", progress.remaining_ms / 1000)
    elif deadline is not None:
        host.count_down("timeout in", deadline - time.monotonic())


async def _run_command(host: RestartHost, command: Command, options: Options) -> None:
    host.show("running the command")
    try:
        command.start()
    except OSError as error:
        raise RestartError(ExitCode.ERROR, f"the command can't be started: {error.strerror}") from error
    deadline = time.monotonic() + options.command_timeout_s
    while (code := await command.wait(min(2 * POLL_S, max(0.0, deadline - time.monotonic())))) is None:
        if time.monotonic() >= deadline:
            limit = _duration(options.command_timeout_s)
            raise RestartError(ExitCode.TIMED_OUT, f"the command did not exit within {limit}, and was left running")
        with contextlib.suppress(CoorddError):  # the next step reports a lasting error
            await host.ask(options.poll("command"))
    if code:
        ending = f"was killed by signal {-code}" if code < 0 else f"exited with {code}"
        raise RestartError(ExitCode.ERROR, f"the command {ending}")


async def _await_checks(host: RestartHost, options: Options) -> None:
    deadline = time.monotonic() + options.within_s
    for step in ("refresh", "checks"):
        await repeat(host, options.poll(step), deadline)


async def _observe(host: RestartHost, options: Options) -> None:
    request = replace(options.poll("checks"), observe_ms=max(1, int(options.observe_s * 1000)))
    await repeat(host, request, time.monotonic() + options.observe_s + options.within_s)


async def _finish(host: RestartHost, options: Options) -> None:
    with contextlib.suppress(NotFoundError):  # a reply was lost, and the old id went with the restart
        finish = ChangeRestart(options.service_id, options.run, "finish")
        await repeat(host, finish, time.monotonic() + options.within_s)


async def repeat(host: RestartHost, request: Request, deadline: float) -> None:
    """Send a request until its step is done. Raises: RestartError, `PERMANENT_ERRORS`."""
    while (progress := (await _ask(host, request))[0]).state != "done":
        if progress.state == "lost":
            raise RestartError(ExitCode.ERROR, progress.text)
        if time.monotonic() >= deadline:
            separator = " " if progress.state == "wait" else ": "
            raise RestartError(ExitCode.TIMED_OUT, f"timed out{separator}{progress.text}")
        _show(host, progress, deadline)
        await host.sleep(POLL_S)
    if progress.text:
        host.warn(progress.text)


def _duration(seconds: float) -> str:
    return format_duration(int(seconds * 10**9))
