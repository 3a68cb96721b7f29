"""Runs script checks once, outside an agent, for the preparation of a migration from Consul."""

import asyncio
import contextlib
from collections.abc import Mapping
from functools import partial

from coordd.messages.check import CheckSpec
from coordd_agent.checks import programs
from coordd_agent.checks.network import Network
from coordd_agent.checks.schedule import run_once

_CONCURRENCY = 8
_MAX_OUTPUT = 200


def try_scripts(checks: Mapping[str, CheckSpec], seconds: float) -> tuple[dict[str, str], list[str]]:
    """Return the end of the output of each check that does not pass, and the checks that got no result in time."""
    failed, unfinished = dict[str, str](), set(checks)

    async def run(check_id: str, slots: asyncio.Semaphore, network: Network) -> None:
        async with slots:
            outcome = await run_once(checks[check_id], partial(programs.script, checks[check_id], network))
        unfinished.remove(check_id)
        if outcome.status != "passing":
            failed[check_id] = " ".join(outcome.output.split())[-_MAX_OUTPUT:]

    async def run_all() -> None:
        slots, network = asyncio.Semaphore(_CONCURRENCY), Network(allow_link_local=False)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds), asyncio.TaskGroup() as tasks:
                for check_id in checks:
                    tasks.create_task(run(check_id, slots, network))

    asyncio.run(run_all())
    return failed, sorted(unfinished)
