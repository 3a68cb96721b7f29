"""Schedules check runs, and turns their results into a status.

A check runs once per interval, at a random offset. It also runs within the first three seconds if
it has no result since the agent started. An exception or a timeout is critical.

With `failures_before_critical = 3`, the status changes after three consecutive failures. A status
from before the agent's start has no such tolerance, because the failures since then are unknown.
"""

import asyncio
import random
import re
from collections.abc import Awaitable, Callable
from typing import NamedTuple, TypeAlias

from coordd.messages.command import CheckStatus
from coordd.messages.local import CheckSpec
from coordd.settings.passwords import mask_text

MAX_OUTPUT_BYTES = 4096
_ERROR_NUMBER = re.compile(r"\A\[Errno -?\d+\] ")
_CAPTURED = re.compile(r"Captured \d+ of (\d{1,20}) bytes\n\.\.\.\n")
FIRST_RESULT_S = 3.0
"""The first runs are spread over this time, or hundreds of checks would start at once."""
_SEVERITY = ("passing", "warning", "critical").index


class Outcome(NamedTuple):
    status: CheckStatus
    output: str


Probe: TypeAlias = Callable[[], Awaitable[Outcome]]
Report: TypeAlias = Callable[[str, CheckStatus, str], None]
"""Reports a check's result: (check id, status, output)."""


def shorten(text: str) -> str:
    """Truncate to MAX_OUTPUT_BYTES of UTF-8, keeping the start, which says what went wrong. A
    program's output that begins with `captured_header` keeps its end instead."""
    data = text.encode(errors="replace")
    if len(data) <= MAX_OUTPUT_BYTES:
        return text
    if header := _CAPTURED.match(text):
        written = int(header[1])
        kept = MAX_OUTPUT_BYTES - len(captured_header(MAX_OUTPUT_BYTES, written))
        return captured_header(kept, written) + data[-kept:].decode(errors="ignore")
    return data[:MAX_OUTPUT_BYTES].decode(errors="ignore")


def captured_header(kept: int, written: int) -> str:
    """Return Consul's notice that only the end of a program's output follows."""
    return f"Captured {kept} of {written} bytes\n...\n"


class Thresholds:
    """Turns single results into the status of the check. As in Consul, warnings count as successes."""

    def __init__(self, spec: CheckSpec, status: CheckStatus) -> None:
        self.status: CheckStatus = status
        self._successes = spec.success_before_passing
        self._failures = spec.failures_before_critical
        self._warns_from = spec.failures_before_warning or self._failures
        self._success = True
        self._in_a_row = 0

    def update(self, result: CheckStatus, *, is_restored: bool = False) -> CheckStatus:
        """Return the new status. If the status `is_restored`, a worse result replaces it at once."""
        success = result != "critical"
        self._in_a_row = self._in_a_row + 1 if success == self._success else 1
        self._success = success
        is_decisive = is_restored and _SEVERITY(result) > _SEVERITY(self.status)
        if is_decisive or self._in_a_row >= (self._successes if success else self._failures):
            self.status = result
        elif not success and self._in_a_row >= self._warns_from and self.status == "passing":
            self.status = "warning"
        return self.status


async def run_check(
    check_id: str,
    spec: CheckSpec,
    status: CheckStatus,
    probe: Probe,
    report: Report,
    *,
    soon: bool = True,
    current: Callable[[], CheckStatus] | None = None,
    is_restored: Callable[[], bool] = bool,
    wake: asyncio.Event | None = None,
) -> None:
    """Run a check repeatedly until cancelled. `status` is the initial status. `soon` requests an
    early first run. `current` returns the current status, if other code can change it, and
    `is_restored` whether that status is from before the agent's start. Setting `wake` requests one
    additional run."""
    loop = asyncio.get_running_loop()
    interval = spec.interval_ms / 1000
    thresholds = Thresholds(spec, status)

    async def run() -> None:
        outcome = await run_once(spec, probe)
        if current is not None:
            thresholds.status = current()
        report(check_id, thresholds.update(outcome.status, is_restored=is_restored()), outcome.output)

    due = loop.time() + random.uniform(0, interval)  # noqa: S311  spreads load, guards nothing
    if soon and (first := loop.time() + random.uniform(0, FIRST_RESULT_S)) < due:  # noqa: S311
        await asyncio.sleep(first - loop.time())
        await run()
    while True:
        is_due = await _sleep(due - loop.time(), wake)
        await run()
        if is_due:
            # Skip runs that were missed because a run was slow or the host was suspended.
            due = max(due + interval, loop.time() + min(interval, 1.0) * 0.1)


async def _sleep(seconds: float, wake: asyncio.Event | None) -> bool:
    """Sleep, and return False if `wake` has ended the sleep early."""
    if wake is None:
        await asyncio.sleep(seconds)
        return True
    try:
        async with asyncio.timeout(seconds):
            await wake.wait()
    except TimeoutError:
        return True
    finally:
        wake.clear()
    return False


async def run_once(spec: CheckSpec, probe: Probe) -> Outcome:
    """Run a check within its timeout, and return the output as the agent publishes it."""
    outcome = await _try(spec, probe)
    return Outcome(outcome.status, shorten(mask_text(outcome.output)))


async def _try(spec: CheckSpec, probe: Probe) -> Outcome:
    try:
        async with asyncio.timeout(spec.timeout_ms / 1000):
            return await probe()
    except TimeoutError:
        return Outcome("critical", f"no answer within {spec.timeout_ms} ms")
    except Exception as error:
        # The target can provoke any exception, and each one means that it is unhealthy.
        text = _ERROR_NUMBER.sub("", str(error))
        known = isinstance(error, OSError | ValueError) and text
        return Outcome("critical", text if known else f"{type(error).__name__}: {text}")


class TtlTimer:
    """The TTL check, which turns critical if the service does not report its status in time."""

    def __init__(
        self,
        check_id: str,
        spec: CheckSpec,
        report: Report,
        left_s: float | None = None,
        last_output: Callable[[], str] = str,
    ) -> None:
        """`left_s` is the TTL remaining after a restart. `last_output` returns the last report's
        output."""
        self._check_id = check_id
        self._report = report
        self._ttl = spec.ttl_ms / 1000
        self._left = self._ttl if left_s is None else min(left_s, self._ttl)
        self._last_output = last_output
        self._renewed = asyncio.Event()

    def renew(self, seconds: float | None = None) -> None:
        """Expire in `seconds`, by default after the check's TTL."""
        self._left = self._ttl if seconds is None else seconds
        self._renewed.set()

    async def run(self) -> None:
        """Report the check as critical each time the TTL expires, until cancelled."""
        while True:
            try:
                async with asyncio.timeout(self._left):
                    await self._renewed.wait()
            except TimeoutError:
                if not self._renewed.is_set():  # a report can arrive in the same loop iteration
                    self._report(self._check_id, "critical", expired_output(self._last_output()))
                await self._renewed.wait()
            self._renewed.clear()


def expired_output(last: str) -> str:
    """Return the output of an expired TTL check whose last report had the output `last`."""
    return shorten("TTL expired" + (f" (last output before timeout follows): {last}" if last else ""))
