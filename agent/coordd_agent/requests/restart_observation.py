"""The last phase of a rolling restart with `--observe`.

The instance has returned to DNS, but its restart keeps the turn until the checks have passed without
interruption for the requested time. A critical check or a deregistration fails the restart.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from coordd.messages.local import PollRestart
from coordd.messages.query import RestartProgress
from coordd_agent.catalog.anti_entropy import AntiEntropy
from coordd_agent.services import restarts
from coordd_agent.services.registrar import Registrar
from coordd_agent.services.registrations import Restart
from coordd_agent.services.registry import Registry
from coordd_agent.services.restarts import DONE, is_in_maintenance
from coordd_agent.services.runner import CheckRunner


@dataclass
class _Observed:
    """An instance that has returned to DNS, while its restart keeps the turn."""

    restart: Restart
    began_in_maintenance: bool
    since: float | None = None
    """Since when the instance has been in DNS and passing."""
    failure: str = ""


class RestartObserver:
    def __init__(
        self,
        registry: Registry,
        registrar: Registrar,
        runner: CheckRunner,
        anti_entropy: AntiEntropy,
        is_healthy: Callable[[Restart], bool],
    ) -> None:
        self._registry = registry
        self._registrar = registrar
        self._runner = runner
        self._anti_entropy = anti_entropy
        self._is_healthy = is_healthy
        self._observed: dict[str, _Observed] = {}
        """By service name in lower case."""

    async def poll(self, restart: Restart, request: PollRestart, push_s: float) -> RestartProgress:
        """Return the progress, after waiting up to `push_s` for the catalog. Stop a restart whose
        observation has failed. Raises: RequestError."""
        service_id, run, name = request.service_id, request.run, restart.service_name.lower()
        self.update()
        self._runner.hurry(restarts.checks_to_pass(self._registry.registered, restart.instance_id))
        problem = ""
        if name in self._observed and self._observed[name].since is None:
            problem = (await self._anti_entropy.push(push_s, restart.instance_id)).problem
        if (observed := self._observed.get(name)) is None or observed.restart.run != run:
            return restarts.lost(self._registry.registered.restarts.get(name), run)
        if failure := observed.failure:
            await self._registrar.change(
                partial(restarts.stop, service_id=service_id, run=run, failure=failure, drain=True)
            )
            return RestartProgress("lost", failure)
        if problem:
            return RestartProgress("blocked", f"the catalog does not know yet: {problem}")
        if not self._is_passing(observed):
            return RestartProgress("wait", f"waiting for {restart.instance_id} to be in DNS, with passing checks")
        if observed.since is None:
            observed.since = time.monotonic()
        if (remaining_ms := request.observe_ms - int((time.monotonic() - observed.since) * 1000)) > 0:
            return RestartProgress("wait", f"observing {restart.instance_id}", remaining_ms=remaining_ms)
        return DONE

    def update(self) -> None:
        """Follow every change of the checks, because a check may be critical only between two polls."""
        known, before = self._registry.registered, self._observed
        self._observed = {
            name: before[name]
            if name in before and before[name].restart == row
            else _Observed(row, is_in_maintenance(known, row))
            for name, row in known.restarts.items()
            if row.phase == "running" and row.has_returned
        }
        for observed in self._observed.values():
            if known.instance_of(observed.restart) is None:
                observed.failure = observed.failure or "the instance deregistered during the observation"
            elif self._has_critical_check(observed.restart):
                observed.failure = observed.failure or "a check turned critical during the observation"
            elif not self._is_passing(observed):
                observed.since = None

    def _has_critical_check(self, restart: Restart) -> bool:
        own = restarts.own_checks(self._registry.registered, restart.instance_id)
        return any(self._registry.checks[key].status == "critical" for key in own)

    def _is_passing(self, observed: _Observed) -> bool:
        """Ignore an operator's drain, and maintenance from before the observation: the instance can't
        return to DNS, so only its checks are observed."""
        known, restart = self._registry.registered, observed.restart
        # The status does not suffice: `failures_before_critical` keeps a check passing while its probes fail.
        if not all(map(self._runner.is_fresh, restarts.own_checks(known, restart.instance_id))):
            return False
        return self._is_healthy(restart) or (observed.began_in_maintenance and is_in_maintenance(known, restart))
