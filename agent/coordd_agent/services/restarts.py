"""The rules of rolling restarts, as pure functions. `requests/restarts.py` applies them.

A host saves a `Restart`, and publishes a **ticket**: the passing node check `_restart:NAME`. The
tickets' create indexes order the hosts. A ticket has no TTL, so a turn is never lost, and a failed
restart keeps blocking the others.

| Phase | Ticket | Drained | Next |
|---|---|---|---|
| waiting | waiting | no | draining, at its turn; removed, if stopped |
| draining | running | yes | running, after the drain; waiting, if that is no longer safe; removed, if stopped |
| running | running | yes | removed, if finished; failed, if stopped |
| failed | failed | yes | waiting, if resumed; removed, if abandoned |

A resumed restart keeps its `failure`. So it stays drained, its ticket says failed while it waits,
and it fails again if it is stopped.

Observation is no phase: a running restart that `has_returned` is not drained. It stays so if it is
stopped, and when it is resumed, it is drained only from the phase draining on.
"""

from collections.abc import Callable, Sequence
from typing import Literal, NamedTuple

from msgspec.structs import replace

from coordd.errors import BusyError, ConflictError, InvalidError, NotFoundError
from coordd.messages.command import CheckDefinition
from coordd.messages.local import FAILURE_SHOWN_S, PollRestart
from coordd.messages.results import RestartProgress
from coordd.processes.advice import shell_command
from coordd_agent.services.registrations import LocalCheck, Registrations, Restart, unknown_service

TICKET_PREFIX = "_restart:"
MAX_RESTARTS = 256
"""Per agent. Each ticket is a node check, and so enlarges the health of every instance on its host."""
_MAX_RUN = 64
_MAX_FAILURE = 200
_HIDDEN_NODE = "another node"

DONE = RestartProgress("done")
SHOWING_FAILURE = RestartProgress(
    "wait", f"waiting until the other hosts have had {FAILURE_SHOWN_S} s to see the failure"
)


# --- the record -------------------------------------------------------------------------------------------------------


def service_name_of(known: Registrations, service_id: str) -> str:
    """Return the service of the restart with this id, or else of the instance. An unknown id may be the
    name of a service that has a restart, or exactly one instance. Raises: NotFoundError."""
    for restart in known.restarts.values():
        if service_id in (restart.service_id, restart.instance_id):
            return restart.service_name
    if service_id not in known.services and (named := known.restarts.get(service_id.lower())):
        return named.service_name
    return known.services[_instance_id(known, service_id)].definition.name


def _instance_id(known: Registrations, id_or_name: str) -> str:
    matches = [id_or_name] if id_or_name in known.services else _ids_of(known, id_or_name)
    if len(matches) != 1:
        raise unknown_service(id_or_name)
    return matches[0]


def restart_of(known: Registrations, service_id: str) -> Restart | None:
    """Return this host's restart of the service that the id belongs to. Raises: NotFoundError."""
    return known.restarts.get(service_name_of(known, service_id).lower())


def with_restart(known: Registrations, restart: Restart) -> Registrations:
    return replace(known, restarts={**known.restarts, restart.service_name.lower(): restart})


def _without(known: Registrations, restart: Restart) -> Registrations:
    return replace(known, restarts={key: row for key, row in known.restarts.items() if row is not restart})


def _ids_of(known: Registrations, service_name: str) -> list[str]:
    return [key for key, row in known.services.items() if row.definition.name.lower() == service_name.lower()]


def _successor(known: Registrations, restart: Restart) -> str:
    """Return the oldest new id of the service if the restart's instance is gone, or ""."""
    if known.instance_of(restart):
        return ""
    return next((key for key in _ids_of(known, restart.service_name) if key not in restart.siblings), "")


def _is_about(known: Registrations, restart: Restart, service_id: str) -> bool:
    is_name = service_id not in known.services and service_id.lower() == restart.service_name.lower()
    return is_name or service_id in (restart.service_id, restart.instance_id, _successor(known, restart))


def with_successors(known: Registrations) -> Registrations:
    """Let each restart whose instance is gone adopt one new id, unless it has failed or has not begun to
    drain. Apply this with every change, so that a successor is drained from its registration on."""
    for restart in known.restarts.values():
        is_resumed = restart.phase == "waiting" and restart.has_run_command
        if (
            (restart.is_drained or is_resumed)
            and restart.phase != "failed"
            and (successor := _successor(known, restart))
        ):
            siblings = tuple(key for key in _ids_of(known, restart.service_name) if key != successor)
            known = with_restart(known, replace(restart, instance_id=successor, siblings=siblings))
    return known


def begin(known: Registrations, service_id: str, run: str) -> Registrations:
    """Queue a restart, or resume a failed one. Change nothing while another instance of the service has
    a restart on this host. Raises: NotFoundError, InvalidError, ConflictError, BusyError."""
    if not (run.isascii() and run.isalnum() and len(run) <= _MAX_RUN):
        raise InvalidError(f"the id of a run must be 1 to {_MAX_RUN} letters and digits")
    restart = restart_of(known, service_id)
    if restart is None:
        if len(known.restarts) >= MAX_RESTARTS:
            raise BusyError(f"this agent has {MAX_RESTARTS} restarts, which is its limit; abandon some")
        name, instance_id = service_name_of(known, service_id), _instance_id(known, service_id)
        siblings = tuple(key for key in _ids_of(known, name) if key != instance_id)
        return with_restart(known, Restart(name, service_id, instance_id, run, siblings=siblings))
    if not _is_about(known, restart, service_id):
        return known
    if restart.phase == "failed":
        if service_id in known.services and service_id not in _ids_of(known, restart.service_name):
            command = shell_command("coordctl services restart {} --abandon", service_id)
            raise ConflictError(
                f"{service_id} has a failed restart of service {restart.service_name}, but another service has "
                f"that id now; first run `{command}`"
            )
        # The caller's id must keep naming the restart, whichever ids succeed it.
        return with_restart(known, replace(restart, service_id=service_id, run=run, phase="waiting"))
    if restart.run != run:
        raise _in_progress(service_id)
    return known


def in_phase(known: Registrations, restart: Restart, phase: Literal["waiting", "draining", "running"]) -> Restart:
    """Return the restart in its next phase. An id that was added before any command ran is no successor."""
    if restart.has_run_command or not known.instance_of(restart):
        return replace(restart, phase=phase, has_returned=restart.has_returned and phase != "running")
    siblings = tuple(key for key in _ids_of(known, restart.service_name) if key != restart.instance_id)
    return replace(restart, phase=phase, siblings=siblings)


def checks_to_pass(known: Registrations, service_id: str) -> dict[str, LocalCheck]:
    """Return the checks of an instance, or all checks for an empty id. A container's port that only
    mirrors another port of that container also gets the checks of that port."""
    checks = {key: row for key, row in known.checks.items() if service_id in ("", row.service_id)}
    if (service := known.services.get(service_id)) and service.container:
        for target in [row.spec.alias for key, row in checks.items() if key in service.container_checks]:
            if target in known.services and known.services[target].container == service.container:
                checks |= known.checks_of(target)
    return checks


def own_checks(known: Registrations, service_id: str) -> list[str]:
    """Return the ids of `checks_to_pass` without the aliases, which may mirror the drain."""
    return [
        key for key, row in checks_to_pass(known, service_id).items() if not (row.spec.alias or row.spec.alias_node)
    ]


def containers_of(known: Registrations, service_id: str) -> set[str]:
    """Return the name of an instance's container, if it has one, or all names for an empty id."""
    return {row.container for key, row in known.services.items() if row.container and service_id in ("", key)}


def return_to_dns(known: Registrations, service_id: str, run: str) -> Registrations:
    """End the drain of this run's restart, but keep its turn. Raises: NotFoundError."""
    restart = restart_of(known, service_id)
    if restart is None or (restart.run, restart.phase) != (run, "running"):
        return known
    return with_restart(known, replace(restart, has_returned=True))


def stop(known: Registrations, service_id: str, run: str, failure: str, *, drain: bool = False) -> Registrations:
    """Give up this run's restart: it has failed if a command may have run. With `drain`, an instance that
    has returned to DNS is drained again. Raises: NotFoundError."""
    restart = restart_of(known, service_id)
    if restart is None or restart.run != run or restart.phase == "failed":
        return known
    if not restart.has_run_command:
        return _without(known, restart)
    if restart.phase == "running":
        printable = "".join(filter(str.isprintable, failure[:_MAX_FAILURE])) or "it was stopped"
        # The id is part of the failure, because a successor must not change the failed ticket.
        if restart.instance_id.lower() != restart.service_name.lower():
            printable += f" (instance {restart.instance_id})"
        restart = replace(restart, failure=printable, has_returned=restart.has_returned and not drain)
    return with_restart(known, replace(restart, phase="failed"))


def finish(known: Registrations, service_id: str, run: str) -> Registrations:
    """Remove this run's restart, unless it has failed meanwhile. Raises: NotFoundError."""
    restart = restart_of(known, service_id)
    return _without(known, restart) if restart and (restart.run, restart.phase) == (run, "running") else known


def abandon(known: Registrations, service_id: str) -> Registrations:
    """Remove a failed restart. Raises: NotFoundError, ConflictError."""
    restart = restart_of(known, service_id)
    if restart is None or not _is_about(known, restart, service_id):
        raise NotFoundError(f"{service_id} has no failed restart on this host")
    if restart.phase != "failed":
        raise _in_progress(service_id)
    return _without(known, restart)


def _in_progress(service_id: str) -> ConflictError:
    return ConflictError(
        f"a restart of {service_id} is in progress on this host; if its coordctl was killed, retry in 15 s"
    )


def remedy(service_id: str) -> str:
    command = shell_command("coordctl services restart {} --abandon", service_id)
    return f"repeat the restart, or run `{command}`"


def drain_warnings(known: Registrations, service_id: str, may_see: Callable[[str], bool]) -> list[str]:
    """Return a warning for each instance that stays drained when this maintenance ends. An empty id
    means the whole host."""
    return [
        f"{row.instance_id} stays out of DNS, because its restart "
        + (f"has failed: {remedy(row.service_id)}" if row.phase == "failed" else "is in progress")
        for row in known.restarts.values()
        if row.is_drained and service_id in ("", row.instance_id) and may_see(row.service_name)
    ]


# --- the ticket -------------------------------------------------------------------------------------------------------


def ticket_of(restart: Restart) -> CheckDefinition:
    """Return the restart's ticket. A change wakes the watchers of every service on this host, so the
    ticket shows no progress within a phase."""
    if restart.phase in ("draining", "running"):
        notes, output = f"running {restart.run}", "is running"
    elif restart.failure:
        notes, output = "failed", f"has failed: {restart.failure}"
    else:
        notes, output = f"waiting {restart.run}", "is waiting for its turn"
    name = restart.service_name.lower()
    output = f"The restart of {name} {output}."
    return CheckDefinition(TICKET_PREFIX + name, f"Restart of {name}", "passing", "", output, notes, type="agent")


# --- the turn ---------------------------------------------------------------------------------------------------------


class Ticket(NamedTuple):
    """Another host's ticket."""

    node: str
    """Empty if the caller may not read the node."""
    state: str
    """The first word of its notes."""
    is_older: bool
    is_silent: bool = False
    """Whether its node has failed."""
    age_s: int = -1
    modify_index: int = 0


class Observation(NamedTuple):
    """The catalog by linearizable reads, which began while the restart was in its current phase."""

    has_own_ticket: bool
    """Whether this host's ticket is there, with the notes of the current phase."""
    tickets: Sequence[Ticket]
    """The tickets of the other hosts, oldest first, without the ignored ones."""
    other_instances: int
    serving: int
    """How many of the other instances DNS returns."""
    is_healthy: bool
    """Whether DNS would return this instance, if the restart did not drain it."""
    is_drain_published: bool
    """Whether this instance is in local maintenance in the catalog, or is not there."""


class Decision(NamedTuple):
    phase: Literal["waiting", "draining", "running"]
    progress: RestartProgress


def decide(
    restart: Restart, request: PollRestart, seen: Observation, *, is_drain_over: bool, is_failure_shown: bool = True
) -> Decision:
    """Return the next phase of a restart that is waiting or draining, and the reply.

    1. It starts to drain only if the catalog has its ticket, every other ticket is waiting, and none is
       older. A resumed restart need not be the oldest: its failed ticket has stopped the others.
       But it waits until the catalog has shown that ticket for `FAILURE_SHOWN_S`.
    2. It drains only while `min_healthy` other instances serve, unless this one is unhealthy anyway.
    3. It runs only if the catalog shows its ticket as running and its instance as drained, the drain
       is over, every other ticket is still waiting, and rule 2 still holds.

    By rule 1, two hosts never drain at once, unless a ticket is ignored or lost. In rule 3 a host
    publishes before it reads, so two hosts can't both overlook a ticket that was only reordered.
    """
    phase: Literal["waiting", "draining"] = "draining" if restart.phase == "draining" else "waiting"
    if not seen.has_own_ticket:
        return Decision(phase, RestartProgress("blocked", "the catalog does not have this host's ticket yet"))
    ahead = tickets_ahead(restart, seen.tickets)
    if obstacle := _behind(ahead) or _lack_of_instances(restart.service_name, request.min_healthy, seen):
        return Decision("waiting", obstacle)
    if phase == "waiting" and restart.failure and not is_failure_shown:
        return Decision(phase, SHOWING_FAILURE)
    if phase == "draining" and not seen.is_drain_published:
        return Decision(phase, RestartProgress("blocked", "the catalog does not show the maintenance yet"))
    if phase == "draining" and is_drain_over:
        return Decision("running", DONE)
    return Decision("draining", RestartProgress("wait", f"draining {restart.instance_id}"))


def tickets_ahead(restart: Restart, tickets: Sequence[Ticket]) -> list[Ticket]:
    """Return the tickets that keep a restart from its turn. If there are any, `decide` ignores the instances."""
    queues = restart.phase != "draining" and not restart.failure
    return [ticket for ticket in tickets if ticket.state != "waiting" or (queues and ticket.is_older)]


def _behind(ahead: Sequence[Ticket]) -> RestartProgress | None:
    if not ahead:
        return None
    ticket = min(ahead, key=lambda row: (not _has_failed(row), not row.is_silent, row.state == "waiting"))
    node = ticket.node or _HIDDEN_NODE
    skip = "To disregard that host, add " + (shell_command("--ignore {}", node) if ticket.node else "--ignore NODE")
    if _has_failed(ticket):
        advice = f"On {node}, repeat the restart, or run it with --abandon. {skip}"
        index = max(row.modify_index for row in ahead if _has_failed(row))
        return RestartProgress("blocked", f"the restart on {node} has failed", advice, ticket.age_s, len(ahead), index)
    if ticket.is_silent:
        advice = f"Start that agent, or remove its node with `coordctl nodes deregister`. {skip}"
        text = f"the agent on {node} has a ticket, but is not responding"
        return RestartProgress("blocked", text, advice, ticket.age_s, len(ahead))
    return RestartProgress("wait", f"waiting for the restart on {node}", "", ticket.age_s, len(ahead))


def _has_failed(ticket: Ticket) -> bool:
    return ticket.state not in ("waiting", "running")


def _lack_of_instances(name: str, min_healthy: int, seen: Observation) -> RestartProgress | None:
    if seen.serving >= min_healthy or not seen.is_healthy:
        return None
    skip = "restart anyway with --min-healthy 0"
    if seen.other_instances < min_healthy:
        text = f"{name} has too few other instances: {seen.other_instances}, and --min-healthy is {min_healthy}"
        return RestartProgress("alone", text, f"Add an instance, or {skip}")
    text = f"too few other instances of {name} are healthy: {seen.serving}, and --min-healthy is {min_healthy}"
    command = shell_command("coordctl services list {}", name)
    return RestartProgress("blocked", text, f"`{command}` shows them. Repair one, or {skip}")


def is_in_maintenance(known: Registrations, restart: Restart) -> bool:
    return "" in known.maintenance or restart.instance_id in known.maintenance


def lost(restart: Restart | None, run: str) -> RestartProgress:
    """Return the reply to a caller whose restart has failed, or was taken from it."""
    is_own = restart is not None and restart.run == run
    return RestartProgress("lost", restart.failure if restart and is_own else "it was abandoned or resumed meanwhile")
