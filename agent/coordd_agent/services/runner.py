"""Runs this host's checks, one task each. The modules in `checks/` are imported on first use."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine
from functools import partial
from importlib import import_module
from typing import TypeAlias

from coordd.messages.check import CheckSpec
from coordd.messages.command import CheckStatus
from coordd.services.check_kinds import SCRIPTS_OFF, Kind, kind_of
from coordd_agent.checks.network import Network
from coordd_agent.checks.schedule import Outcome, TtlTimer, run_check, shorten
from coordd_agent.cluster_client import ClusterClient
from coordd_agent.runtime.future import StartTask
from coordd_agent.services import alias_check
from coordd_agent.services.holder_leases import HolderLeases
from coordd_agent.services.registry import CheckState, Registry
from coordd_agent.settings import CheckSettings

log = logging.getLogger(__name__)

Probe: TypeAlias = Callable[[CheckSpec, Network], Awaitable[Outcome]]
"""Runs a check once. Any exception counts as a failed check."""
_HURRIED_S = 4.0
"""With two polls a second, a hurried check runs at least every 5 s."""
_MODULES = {
    "host": ("disk", "listener", "load", "memory", "process"),
    "http": ("http",),
    "http2": ("grpc", "h2ping"),
    "network": ("tcp", "udp"),
    "programs": ("script", "systemd"),
}
"""The modules in `checks/`, and the check kinds that each implements."""


def probe_of(kind: Kind) -> Probe:
    module = next(name for name, kinds in _MODULES.items() if kind.name in kinds)
    probe: Probe = getattr(import_module(f"coordd_agent.checks.{module}"), kind.name)
    return probe


class CheckRunner:
    def __init__(
        self,
        registry: Registry,
        settings: CheckSettings,
        start_task: StartTask,
        cluster: ClusterClient,
        node: str,
        authorizer_of: alias_check.AuthorizerOf | None = None,
    ) -> None:
        self._registry = registry
        self._settings = settings
        self._network = Network(settings.allow_link_local, settings)
        self._start_task = start_task
        self._cluster = cluster
        self._node = node
        self._authorizer_of = authorizer_of
        self._readers: dict[str, alias_check.Reader] = {}
        self._aliases: dict[str, asyncio.Event] = {}
        """For each alias check with a local target, an event that is set when any local check
        changes."""
        self._tasks: dict[str, tuple[CheckState, asyncio.Task[None]]] = {}
        self._timers: dict[str, TtlTimer] = {}
        self._passes: dict[str, int] = {}
        """Each check's consecutive passes since its task began, or since `refresh`."""
        self._warned: set[str] = set()
        """The checks whose last probe since `refresh` has returned a warning."""
        self._wakes: dict[str, tuple[asyncio.Event, float]] = {}
        """For each repeated check, the event that runs it early, and when its last run or its task began."""
        self.on_change: Callable[[], None] = lambda: None
        """Called after every change of a check or of the registrations, and when a check loses its passes."""
        self.holders = HolderLeases(registry, self.renew)

    def reconcile(self, wall_now: float) -> None:
        """Start and cancel tasks to match the registrations. Call this after they change."""
        wanted = self._registry.checks
        changed: set[str] = set()
        for check_id, (state, task) in list(self._tasks.items()):
            now = wanted.get(check_id)
            if (
                now is None
                or (now.spec, now.service_id) != (state.spec, state.service_id)
                or self._has_new_reader(check_id)
            ):
                task.cancel()
                del self._tasks[check_id]
                self._timers.pop(check_id, None)
                self._aliases.pop(check_id, None)
                self._readers.pop(check_id, None)
                self._passes.pop(check_id, None)
                self._warned.discard(check_id)
                self._wakes.pop(check_id, None)
                changed.add(check_id)
                # Only a longer TTL renews: a sidecar may keep registering an application that has died.
                if now is not None and 0 < state.spec.ttl_ms < now.spec.ttl_ms:
                    self._registry.set_deadline(check_id, wall_now + now.spec.ttl_ms / 1000)
        for check_id, state in wanted.items():
            if check_id not in self._tasks:
                # A saved result may be out of date: the host may have been rebooted. As in Consul, a
                # new check that is registered as passing counts as passing until its first run.
                soon = state.has_result or state.status == "critical" or check_id in changed
                self._tasks[check_id] = (state, self._start_task(self._task(check_id, state, wall_now, soon)))
        self.holders.reconcile()

    def refresh(self, check_ids: Collection[str]) -> None:
        """Discard the passes of these checks, and run them soon. A probe in flight is cancelled,
        because an earlier process may answer it."""
        for check_id in check_ids:
            self._passes.pop(check_id, None)
            self._warned.discard(check_id)
            if check_id in self._tasks and kind_of(self._registry.checks[check_id].spec).repeated:
                self._tasks.pop(check_id)[1].cancel()
        self.reconcile(time.time())

    def hurry(self, check_ids: Collection[str]) -> None:
        """Run those of these checks now that have not run in the last seconds."""
        for check_id in self._wakes.keys() & check_ids:
            wake, began_at = self._wakes[check_id]
            if time.monotonic() - began_at >= _HURRIED_S:
                wake.set()

    def count_result(self, check_id: str, *, has_passed: bool) -> None:
        if has_passed:
            self._passes[check_id] = self._passes.get(check_id, 0) + 1
        elif self._passes.pop(check_id, 0):
            self.on_change()  # a threshold may keep the status as it is

    def is_fresh(self, check_id: str) -> bool:
        """Return whether a check is passing by new results alone. An alias has no results of its own,
        and may mirror the very maintenance that waits for it, so it always counts as fresh."""
        state = self._registry.checks[check_id]
        if kind_of(state.spec).name == "alias":
            return True
        required = 1 if state.spec.ttl_ms else max(1, state.spec.success_before_passing)
        return state.status == "passing" and self._passes.get(check_id, 0) >= required

    def is_settled(self, check_id: str) -> bool:
        """Return whether a check is critical, or new results confirm its status. The agent can't run a
        TTL check, so that always counts as settled."""
        state = self._registry.checks[check_id]
        if state.status == "warning" and check_id in self._warned:
            return True
        return state.status == "critical" or bool(state.spec.ttl_ms) or self.is_fresh(check_id)

    def checks_changed(self) -> None:
        """Wake the alias checks, and call `on_change`."""
        self.on_change()
        for event in self._aliases.values():
            event.set()

    def renew(self, check_id: str, seconds: float | None = None) -> None:
        if timer := self._timers.get(check_id):
            timer.renew(seconds)

    def close(self) -> None:
        for _, task in self._tasks.values():
            task.cancel()

    def _task(self, check_id: str, state: CheckState, wall_now: float, soon: bool) -> Coroutine[None, None, None]:
        spec, kind = state.spec, kind_of(state.spec)
        if spec.ttl_ms:
            left_s = self._registry.start_ttl(check_id, wall_now)
            last_output = partial(self._last_output, check_id)
            timer = self._timers[check_id] = TtlTimer(check_id, spec, self._expire, left_s, last_output)
            return timer.run()
        if kind.name == "alias":
            return self._alias(check_id, spec)

        run = probe_of(kind)
        # A host check that may not run passes, so that it does not remove all of the host's
        # services from DNS. A service check fails, so that the service is not advertised unchecked.
        not_run = Outcome("critical" if state.service_id else "passing", SCRIPTS_OFF)
        effect = "keeps its service out of DNS" if state.service_id else "is ignored"
        if kind.files_only and not self._may_run_scripts(check_id):
            log.warning("check %s is not run and %s: checks.scripts is %s", check_id, effect, self._settings.scripts)

        wake = asyncio.Event()
        self._wakes[check_id] = (wake, time.monotonic())

        async def probe() -> Outcome:
            self._wakes[check_id] = (wake, time.monotonic())
            # Checked on every run, because a file may replace a request's registration.
            may_run = not kind.files_only or self._may_run_scripts(check_id)
            status = "critical"
            try:
                outcome = await run(spec, self._network) if may_run else not_run
                status = outcome.status
            finally:
                (self._warned.add if status == "warning" else self._warned.discard)(check_id)
                self.count_result(check_id, has_passed=status == "passing")
            return outcome

        def current() -> CheckStatus:
            return self._registry.checks[check_id].status

        def is_restored() -> bool:
            return self._registry.checks[check_id].is_restored

        return run_check(
            check_id,
            spec,
            state.status,
            probe,
            self._report,
            soon=soon,
            current=current,
            is_restored=is_restored,
            wake=wake,
        )

    def _alias(self, check_id: str, spec: CheckSpec) -> Coroutine[None, None, None]:
        def report(outcome: Outcome) -> None:
            self._report(check_id, outcome.status, shorten(outcome.output))

        reader = self._readers[check_id] = alias_check.reader_of(self._registry.registered, check_id)
        if not alias_check.is_local(spec, self._node):
            return alias_check.follow_catalog(spec, self._cluster, report, reader)
        changed = self._aliases[check_id] = asyncio.Event()
        return alias_check.follow_registry(
            check_id, spec, self._registry, changed, report, self._node, reader, self._authorizer_of
        )

    def _has_new_reader(self, check_id: str) -> bool:
        reader = self._readers.get(check_id)
        return reader is not None and reader != alias_check.reader_of(self._registry.registered, check_id)

    @property
    def scripts_by_request(self) -> bool:
        return self._settings.scripts == "all"

    @property
    def about_host_over_http(self) -> bool:
        """Whether a request over HTTP may register a check with a field of `ABOUT_HOST`."""
        return self._settings.about_host_over_http or self.scripts_by_request

    def _may_run_scripts(self, check_id: str) -> bool:
        check = self._registry.registered.checks.get(check_id)
        from_file = check is not None and check.file != ""
        return self.scripts_by_request or (self._settings.scripts == "files" and from_file)

    def _last_output(self, check_id: str) -> str:
        reported = self._registry.reports.get(check_id)
        return reported.output if reported else ""

    def _expire(self, check_id: str, status: CheckStatus, output: str) -> None:
        self._registry.expire_ttl(check_id, output)

    def _report(self, check_id: str, status: CheckStatus, output: str) -> None:
        self._registry.report(check_id, status, output)
