"""Handles the requests of `coordctl services restart` and `maintenance off`.

The caller polls, and each poll reads the catalog and applies `services/restarts.py`. A restart whose
caller stops polling is stopped. Only the `Restart` is saved: after a restart of the agent, the drain,
the count of passes, the observation and the time for which a failure is shown begin again.
`restart_observation.py` has the observation.
"""

import asyncio
import logging
import time
from collections.abc import Collection
from functools import partial
from typing import TypeAlias

from msgspec.structs import replace

from coordd import limits
from coordd.access.authorizer import Authorizer
from coordd.client import request_types
from coordd.errors import ConflictError, CoorddError, DeniedError, RequestError
from coordd.messages import drain
from coordd.messages.client import ReadResult
from coordd.messages.definition import in_maintenance
from coordd.messages.local import FAILURE_SHOWN_S, ChangeRestart, PollChecks, PollRestart
from coordd.messages.node_check import NODE_CHECK
from coordd.messages.query import CheckInfo, Checks, Health, ListChecks, Query, RestartProgress, ServiceHealth
from coordd.messages.reasons import AGENT_READS_FILTERED
from coordd_agent.access.local_permissions import PermissionCheck, authorized, may_see_node, may_see_service
from coordd_agent.catalog.anti_entropy import AntiEntropy
from coordd_agent.containers.engine import ContainerEngine
from coordd_agent.dns.resolver import Resolver
from coordd_agent.requests.control import Control
from coordd_agent.requests.restart_observation import RestartObserver
from coordd_agent.services import restarts
from coordd_agent.services.registrar import Registrar
from coordd_agent.services.registrations import Registrations, Restart, unknown_service
from coordd_agent.services.registry import Registry
from coordd_agent.services.restarts import DONE, Observation, Ticket, restart_of, ticket_of, with_restart
from coordd_agent.services.runner import CheckRunner

log = logging.getLogger(__name__)

RestartRequest: TypeAlias = ChangeRestart | PollRestart | PollChecks

SILENCE_S = 15
"""How long a restart lasts without a request from its caller."""
_PUSH_S = 2.0
_READ_S = 5.0
_FAILURE_NOT_SHOWN = RestartProgress(
    "blocked", "the catalog does not show the failure yet", "`coordctl info` and `coordctl members` show what is down."
)


class Restarts:
    def __init__(
        self,
        registry: Registry,
        registrar: Registrar,
        runner: CheckRunner,
        anti_entropy: AntiEntropy,
        resolver: Resolver,
        control: Control,
        containers: ContainerEngine | None,
    ) -> None:
        self._registry = registry
        self._registrar = registrar
        self._runner = runner
        self._anti_entropy = anti_entropy
        self._resolver = resolver
        self._control = control
        self._containers = containers
        self._silence: dict[str, int] = {}
        """Seconds since the last poll, by service name. They are ticks, so a paused agent counts none."""
        self._drained_at: dict[str, tuple[Restart, float]] = {}
        """When the catalog first showed the drain of this very record, by service name."""
        self._shown_s: dict[str, int] = {}
        """For how many seconds the catalog has shown a failed ticket, by the ticket's id. An outage pauses the count."""
        self._is_catalog_readable = True
        """Whether the last read for `_shown_s` has succeeded."""
        self._observer = RestartObserver(registry, registrar, runner, anti_entropy, self._is_healthy)
        runner.on_change = self._observer.update

    async def run(self) -> None:
        """Stop the restarts whose callers have gone, and time the failed ones, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._time_failures())
            await self._time_silence()

    async def _time_failures(self) -> None:
        while True:
            await asyncio.sleep(1)
            tickets = map(ticket_of, self._registry.registered.restarts.values())
            failed = {ticket.id for ticket in tickets if ticket.notes == "failed"}
            self._shown_s = {key: seconds for key, seconds in self._shown_s.items() if key in failed}
            if recent := tuple(key for key in sorted(failed) if not self._is_failure_shown(key)):
                published = await self._published_failures(recent[: limits.QUERY_CHECK_IDS.size])
                self._is_catalog_readable = published is not None
                if published is None:
                    continue
                for key in recent:
                    seconds = self._shown_s.pop(key, -1)
                    if key in published:
                        self._shown_s[key] = seconds + 1

    async def _published_failures(self, ticket_ids: tuple[str, ...]) -> set[str] | None:
        """Return those of this host's tickets that the catalog shows as failed, or None in an outage."""
        query = ListChecks(node=self._anti_entropy.node.name, ids=ticket_ids)
        try:
            result = await self._read_consistent(query, _READ_S)  # it may be filtered: only own tickets count
        except CoorddError:
            return None
        return {
            info.check.id for info in request_types.expect(result.value, Checks).checks if info.check.notes == "failed"
        }

    def _is_failure_shown(self, ticket_id: str) -> bool:
        return self._shown_s.get(ticket_id, 0) >= FAILURE_SHOWN_S

    async def _time_silence(self) -> None:
        while True:
            await asyncio.sleep(1)
            active = {
                row.service_name: row for row in self._registry.registered.restarts.values() if row.phase != "failed"
            }
            self._silence = {name: self._silence.get(name, 0) + 1 for name in active}
            self._drained_at = {name: since for name, since in self._drained_at.items() if name in active}
            for name, restart in active.items():
                if self._silence.get(name, 0) >= SILENCE_S:
                    await self._stop_silent(restart)

    async def _stop_silent(self, restart: Restart) -> None:
        failure = "coordctl stopped responding"
        try:
            await self._registrar.change(
                partial(restarts.stop, service_id=restart.service_id, run=restart.run, failure=failure)
            )
        except RequestError as error:
            log.warning("the restart of service %s can't be stopped: %s", restart.service_id, error)
        else:
            log.warning("the restart of service %s was stopped: %s", restart.service_id, failure)

    async def answer(
        self, body: RestartRequest, authorize: PermissionCheck, authorizer: Authorizer, budget_s: float
    ) -> RestartProgress:
        """Handle a request that has just passed `authorize`. Raises: RequestError."""
        if isinstance(body, PollChecks):
            return self._poll_checks(body, authorizer)
        if isinstance(body, ChangeRestart):
            return await self._change(body, authorize, budget_s)
        restart = restart_of(self._registry.registered, body.service_id)
        if restart is None or restart.run != body.run or restart.phase == "failed":
            return restarts.lost(restart, body.run)
        self._silence[restart.service_name] = 0
        if restart.phase != "running":
            return await self._poll_turn(restart, body, authorizer, time.monotonic() + budget_s)
        if body.step == "turn":  # the reply that granted the turn was lost
            return DONE
        if body.step == "command":
            return RestartProgress("wait")
        if body.step == "checks" and body.observe_ms > 0:
            progress = await self._poll_observed(restart, body, authorizer, budget_s)
            return replace(progress, is_observing=True)
        return self._poll_instance(restart, body, authorizer)

    async def _change(self, body: ChangeRestart, authorize: PermissionCheck, budget_s: float) -> RestartProgress:
        service_id, run = body.service_id, body.run
        change = {
            "begin": partial(self._begin, request=body),
            "finish": partial(restarts.finish, service_id=service_id, run=run),
            "stop": partial(restarts.stop, service_id=service_id, run=run, failure=body.failure),
            "abandon": partial(restarts.abandon, service_id=service_id),
        }[body.action]
        name = restarts.service_name_of(self._registry.registered, service_id).lower()
        if body.action == "abandon" and body.may_wait:
            change(self._registry.registered)  # an error comes before the wait
            if not self._is_failure_shown(restarts.TICKET_PREFIX + name):
                return self._await_failure(restarts.TICKET_PREFIX + name)
        await self._registrar.change(authorized(authorize, change))
        restart = self._registry.registered.restarts.get(name)
        if body.action == "begin" and restart is not None:
            if restart.run != run:
                return _behind_sibling(restart)
            self._silence[restart.service_name] = 0
            return DONE
        if body.action == "finish" and restart is not None and restart.run == run:
            return restarts.lost(restart, run)
        problem = (await self._anti_entropy.push(min(_PUSH_S, budget_s), service_id)).problem
        outcome = _outcome(restart, run) if body.action == "stop" else ""
        return RestartProgress("done", problem and f"the catalog does not know yet: {problem}", outcome=outcome)

    def _begin(self, known: Registrations, request: ChangeRestart) -> Registrations:
        changed = restarts.begin(known, request.service_id, request.run)
        if request.requires_check:
            restart = restarts.restart_of(changed, request.service_id)
            # While another instance of this host has the restart, the record is about that one.
            instance_id = restart.instance_id if restart and restart.run == request.run else request.service_id
            if instance_id in changed.services and self._lacks_checks(changed, instance_id):
                raise ConflictError(
                    f"{instance_id} has no check of its own, so a broken release would go unnoticed: "
                    "add a check, or restart without one with --observe 0"
                )
        return changed

    def _lacks_checks(self, known: Registrations, service_id: str) -> bool:
        """Return whether an instance is known to have only alias checks, or none. A HEALTHCHECK counts,
        although it is registered as a check only while it fails."""
        if restarts.own_checks(known, service_id):
            return False
        containers = [
            self._containers and self._containers.current(name) for name in restarts.containers_of(known, service_id)
        ]
        return all(container and not container.health for container in containers)

    def _await_failure(self, ticket_id: str) -> RestartProgress:
        if ticket_id in self._shown_s and self._is_catalog_readable:
            return restarts.SHOWING_FAILURE
        self._anti_entropy.request_full_sync()  # somebody else may have removed the ticket
        return _FAILURE_NOT_SHOWN

    # --- before the command -------------------------------------------------------------------------------------------

    async def _poll_turn(
        self, restart: Restart, request: PollRestart, authorizer: Authorizer, deadline: float
    ) -> RestartProgress:
        if (
            not (restart.is_drained or restart.has_run_command)
            and self._registry.registered.instance_of(restart) is None
        ):
            raise unknown_service(restart.service_id)
        pushed = await self._anti_entropy.push(min(_PUSH_S, (deadline - time.monotonic()) / 2), restart.instance_id)
        seen = await self._observe(restart, request.ignore, authorizer, deadline)
        left_s = self._drain_left_s(restart, request, seen)
        decision = restarts.decide(
            restart,
            request,
            seen,
            is_drain_over=left_s == 0,
            is_failure_shown=self._is_failure_shown(ticket_of(restart).id),
        )
        progress = replace(
            decision.progress,
            remaining_ms=int(left_s * 1000) if left_s and decision.phase == "draining" else -1,
            blocks_others=seen.has_own_ticket
            and (restart.phase == decision.phase == "draining" or bool(restart.failure)),
        )
        if decision.phase != restart.phase:
            self._shown_s.pop(ticket_of(restart).id, None)  # the next failure may come before the next tick
            changed = restarts.in_phase(self._registry.registered, restart, decision.phase)

            def advance(known: Registrations) -> Registrations:
                is_current = known.restarts.get(restart.service_name.lower()) is restart
                return with_restart(known, changed) if is_current else known

            await self._registrar.change(advance)
            if self._registry.registered.restarts.get(restart.service_name.lower()) is not changed:
                return RestartProgress("wait")  # it changed during the reads; the next poll decides again
        elif not seen.has_own_ticket or (restart.phase == "draining" and not seen.is_drain_published):
            if pushed.problem:
                return replace(progress, text=f"{progress.text}: {pushed.problem}")
            self._anti_entropy.request_full_sync()  # somebody else has changed this node's checks
        elif decision.progress is restarts.SHOWING_FAILURE and not self._is_catalog_readable:
            # The state is blocked, so that the caller's limit applies.
            return replace(_FAILURE_NOT_SHOWN, blocks_others=progress.blocks_others)
        return progress

    def _drain_left_s(self, restart: Restart, request: PollRestart, seen: Observation) -> float | None:
        """Return the seconds until the drain is over, or None if the catalog does not show it."""
        name, now = restart.service_name, time.monotonic()
        if restart.phase != "draining" or not seen.is_drain_published:
            self._drained_at.pop(name, None)
            return None
        if name not in self._drained_at or self._drained_at[name][0] is not restart:
            self._drained_at[name] = (restart, now)
        ttl_s = self._resolver.settings.service_ttl_of(name.lower())
        return max(0.0, request.drain_ms / 1000 + ttl_s - (now - self._drained_at[name][1]))

    async def _observe(
        self, restart: Restart, ignore: Collection[str], authorizer: Authorizer, deadline: float
    ) -> Observation:
        node, wanted = self._anti_entropy.node.name.lower(), ticket_of(restart)
        listed = await self._node_checks(ListChecks(ids=(wanted.id,)), deadline)
        own = next((info for info in listed if info.node.lower() == node), None)
        skipped = {node, *map(str.lower, ignore)}
        others = sorted((info for info in listed if info.node.lower() not in skipped), key=_position)
        failed = await self._node_checks(ListChecks(status="critical", ids=(NODE_CHECK,)), deadline) if others else []
        silent = {info.node for info in failed}
        tickets = [
            Ticket(
                info.node if may_see_node(authorizer, info.node) else "",
                info.check.notes.partition(" ")[0],
                is_older=own is None or _position(info) < _position(own),
                is_silent=info.node in silent,
                age_s=max(0, int(time.time() - info.since / 1e9)) if info.since else -1,
                modify_index=info.modify_index,
            )
            for info in others
        ]
        has_own_ticket = own is not None and own.check.notes == wanted.notes
        if restarts.tickets_ahead(restart, tickets):  # or a queue of N hosts would read N * N instances per poll
            return Observation(has_own_ticket, tickets, 0, 0, is_healthy=True, is_drain_published=False)
        entries = (await self._read(ServiceHealth(restart.service_name), Health, deadline)).entries
        instances = {(row.node.node.lower(), row.service.service.id): row for row in entries}
        entry = instances.pop((node, restart.instance_id), None)
        checks = [info.check for info in entry.checks] if entry else []
        has_drain = bool(drain.reasons(checks).keys() & {"", restart.instance_id})
        # An operator may end a drain while the command runs, so its effect can't replace the restart's maintenance.
        is_hidden = any(in_maintenance(check.id) is not None and not drain.is_effect(check) for check in checks)
        return Observation(
            has_own_ticket,
            tickets,
            other_instances=len(instances),
            serving=sum(self._is_served(row.status) for row in instances.values()),
            is_healthy=self._is_healthy(restart) and not has_drain,
            is_drain_published=entry is None or is_hidden,
        )

    def _is_served(self, status: str) -> bool:
        return status == "passing" or (status == "warning" and not self._resolver.settings.only_passing)

    def _is_healthy(self, restart: Restart) -> bool:
        known, owners = self._registry.registered, ("", restart.instance_id)
        if known.instance_of(restart) is None or restarts.is_in_maintenance(known, restart):
            return False
        # An alias may be critical only because it mirrors the drain.
        states = (row for row in self._registry.checks.values() if row.service_id in owners)
        return all(self._is_served(row.status) or (restart.is_drained and row.spec.alias) for row in states)

    async def _node_checks(self, query: ListChecks, deadline: float) -> list[CheckInfo]:
        checks = (await self._read(replace(query, times=True), Checks, deadline)).checks
        return [info for info in checks if info.check.id in query.ids and not info.check.service_id]

    async def _read[T](self, query: Query, kind: type[T], deadline: float) -> T:
        result = await self._read_consistent(query, max(0.001, deadline - time.monotonic()))
        if result.filtered:
            raise DeniedError(
                "the agent's own token may not read all nodes and services, so it could miss another host's "
                "restart; give that token node:read and service:read for all names",
                reason=AGENT_READS_FILTERED,
            )
        return request_types.expect(result.value, kind)

    async def _read_consistent(self, query: Query, timeout_s: float) -> ReadResult:
        return await self._control.client.ask(request_types.read(query, consistency="consistent", timeout=timeout_s))

    # --- after the command --------------------------------------------------------------------------------------------

    def _poll_instance(self, restart: Restart, request: PollRestart, authorizer: Authorizer) -> RestartProgress:
        known, instance_id, refresh = self._registry.registered, restart.instance_id, request.step == "refresh"
        if known.instance_of(restart) is None:
            return DONE if refresh else RestartProgress("wait", f"waiting for {instance_id} to register again")
        progress = self._poll_checks(PollChecks(instance_id, refresh), authorizer)
        if refresh or progress.state != "done":
            return progress
        if request.requires_check and self._lacks_checks(known, instance_id):
            return RestartProgress("wait", f"waiting for {instance_id} to have a check")
        if restarts.is_in_maintenance(known, restart):
            warning = f"{instance_id} stays out of DNS, because it or its host is in maintenance"
            return RestartProgress("done", "; ".join(filter(None, (progress.text, warning))))
        return progress

    def _poll_checks(self, request: PollChecks, authorizer: Authorizer) -> RestartProgress:
        known, service_id = self._registry.registered, request.service_id
        if request.accepts_failure and (service_id not in known.maintenance or service_id not in ("", *known.services)):
            return DONE
        checks = restarts.checks_to_pass(known, service_id)
        if request.refresh:
            self._runner.refresh(
                [key for key, row in checks.items() if not (request.accepts_failure and row.spec.ttl_ms)]
            )
            if self._containers:
                self._containers.refresh(restarts.containers_of(known, service_id))
            return DONE
        if service_id and service_id not in known.services:
            return RestartProgress("wait", f"waiting for {service_id} to register again")
        is_done = self._runner.is_settled if request.accepts_failure else self._runner.is_fresh
        if awaited := [key for key in checks if not is_done(key)]:
            self._runner.hurry(awaited)
            owner = known.services.get(checks[awaited[0]].service_id)
            is_visible = owner is None or may_see_service(authorizer, owner.definition.name)
            return RestartProgress("wait", f"waiting for {f'check {awaited[0]}' if is_visible else 'a check'} to pass")
        if self._awaits_inspection(request):
            return RestartProgress("wait", "waiting for the container engine to report the container's health")
        if not request.accepts_failure and self._lacks_checks(known, service_id):
            return RestartProgress("done", f"{service_id or 'this host'} has no checks to wait for")
        return DONE

    def _awaits_inspection(self, request: PollChecks) -> bool:
        if self._containers is None or (request.accepts_failure and self._containers.is_unreachable):
            return False
        names = restarts.containers_of(self._registry.registered, request.service_id)
        return not all(map(self._containers.current, names))

    async def _poll_observed(
        self, restart: Restart, request: PollRestart, authorizer: Authorizer, budget_s: float
    ) -> RestartProgress:
        if not restart.has_returned:
            if (progress := self._poll_instance(restart, request, authorizer)).state != "done":
                return progress
            await self._registrar.change(
                partial(restarts.return_to_dns, service_id=request.service_id, run=request.run)
            )
        return await self._observer.poll(restart, request, min(_PUSH_S, budget_s))


def _outcome(restart: Restart | None, run: str) -> str:
    if restart is None or restart.run != run:
        return "removed"
    return "drained" if restart.is_drained else "serving"


def _position(ticket: CheckInfo) -> tuple[int, str]:
    """Return a ticket's place in the queue. After a restore, create indexes may be equal."""
    return ticket.create_index, ticket.node.lower()


def _behind_sibling(restart: Restart) -> RestartProgress:
    subject = f"the restart of {restart.service_id} on this host"
    if ticket_of(restart).notes == "failed":  # also while a repeated restart waits
        return RestartProgress(
            "blocked", f"{subject} has failed", f"First {restarts.remedy(restart.service_id)}", failure_index=1
        )
    return RestartProgress("wait", f"waiting for {subject}")
