"""Publishes the agent's problem as the check `agentProblem`, for `coordctl status`.

Anybody with `node:read` sees the check, so its output is a fixed sentence without names or errors.
Each write wakes the watchers of all services on this host, so a cause must last before it is published.
"""

import asyncio
import time
from collections.abc import Callable
from enum import StrEnum
from typing import NamedTuple

from coordd.messages.command import CheckDefinition
from coordd.messages.node_check import PROBLEM_CHECK
from coordd.messages.status import SEE_PROBLEM

MIN_DURATION_S = 30.0
"""How long a cause must last. A large fleet multiplies this by its `slowdown`."""
_POLL_S = 5.0


class Cause(StrEnum):
    """Each value continues a sentence that begins with the agent's name."""

    CATALOG = "has registrations that the catalog refuses"
    UNWRITABLE = "has services that its token may not write"
    DNS_DENIED = "has frozen DNS answers, because the servers deny its token"
    DNS_FAILED = "can't read what it needs for DNS"
    DETOUR = "can't reach the leader directly"
    JOIN = "has a problem with its setting `join`"
    REJECTED_FILE = "has rejected a service file"
    UNUSED_DEFINITION = "has service definitions without effect"
    CONSUL_FILE = "has a problem with a file of Consul"
    LISTENER = "has a problem with a listener"
    RESTART = "has a failed restart"


def problem_check(cause: Cause) -> CheckDefinition:
    output = f"{cause}; {SEE_PROBLEM}"
    return CheckDefinition(PROBLEM_CHECK, "The agent's problem", "passing", output=output, type="agent")


class Debounce(NamedTuple):
    published: Cause | None = None
    seen: Cause | None = None
    since: float = 0.0

    def after(self, cause: Cause | None, now: float, min_duration_s: float) -> Debounce:
        """Return the state after an observation. A problem that has ended is withdrawn at once."""
        since = self.since if cause is self.seen else now
        has_lasted = cause is None or now - since >= min_duration_s
        return Debounce(cause if has_lasted else self.published, cause, since)


async def publish_problems(
    observe: Callable[[], Cause | None], slowdown: Callable[[], float], publish: Callable[[Cause | None], None]
) -> None:
    state = Debounce()
    while True:
        await asyncio.sleep(_POLL_S)
        before, state = state, state.after(observe(), time.monotonic(), MIN_DURATION_S * slowdown())
        if state.published is not before.published:
            publish(state.published)
