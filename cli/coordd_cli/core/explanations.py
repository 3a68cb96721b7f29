"""Explain why a node or a service is unhealthy, and why there is no leader, as the web UI does.

Explanations are notes on standard error, and JSON output has none. Most come from data that the
command has read anyway. `optional_read` fetches the rest, and never fails the command.
"""

import time
from collections.abc import Iterable, Mapping, Sequence
from typing import cast

from coordd.errors import CoorddError
from coordd.messages import drain
from coordd.messages.client import Consistency, Info, ServerInfo
from coordd.messages.definition import in_maintenance
from coordd.messages.diagnosis import advise_without_leader, explain_no_leader
from coordd.messages.local import DRAINED_BY_RESTART
from coordd.messages.query import Query
from coordd.messages.results import CheckInfo, Trouble
from coordd.messages.server_health import GetServerStatuses, ServerStatuses
from coordd.processes.advice import shell_command
from coordd.types import server_name
from coordd_cli.core.call import Call
from coordd_cli.core.render import shortened

MAX_EXPLAINED = 10
"""Maximum number of checks or services that one command explains."""
READ_TIMEOUT_S = 0.5


def explain(call: Call, notes: Iterable[str]) -> None:
    if not call.render.json:
        for note in notes:
            call.render.note(note)


def optional_read[T](
    call: Call, query: Query, kind: type[T], *, even_for_json: bool = False, unfiltered: bool = False
) -> T | None:
    """Read data that only an explanation needs. Return None after an error or a short timeout, and with
    `unfiltered` also if the token may not read all of it."""
    if call.render.json and not even_for_json:
        return None
    from coordd.client import request_types
    from coordd.client.recipes.pages import Pages

    consistency = cast(Consistency, call.settings.consistency)
    pages, deadline = Pages(query, consistency), time.monotonic() + READ_TIMEOUT_S
    try:
        while not pages.complete:  # the timeout of `Client.read` would apply to each page
            if (remaining := deadline - time.monotonic()) <= 0:
                return None
            pages.add(call.link.client.ask(request_types.read(pages.query, consistency=consistency, timeout=remaining)))
    except CoorddError:
        return None
    value = pages.result.value
    return value if isinstance(value, kind) and not (unfiltered and pages.result.filtered) else None


def check_notes(checks: Iterable[CheckInfo]) -> list[str]:
    """Explain the checks that are not passing, critical ones first. A repeated check counts once.

    A drain is explained if both its record and its check for maintenance are among `checks`.
    """
    by_id = {(info.node, info.check.id): info for info in checks}
    failing = []
    for info in by_id.values():
        record = by_id.get((info.node, drain.RECORD + info.check.service_id))
        if record and drain.is_record(record.check) and info.check.id == drain.maintenance_id(info.check.service_id):
            failing += [record] if drain.is_effect(info.check) else [record, info]
        elif info.check.status != "passing":
            failing.append(info)
    return _notes(sorted(failing, key=lambda info: info.check.status == "warning"))


def drain_notes(checks: Iterable[CheckInfo]) -> list[str]:
    """Explain each drain whose record is among these checks."""
    return _notes([info for info in checks if drain.is_record(info.check)])


def ended_drain_notes(checks: Iterable[CheckInfo]) -> list[str]:
    """Name the drains among the checks of a node that has been removed."""
    return [
        f"the drain of {instance or 'the host'} ({shortened(reason) or 'no reason given'}) has ended with the node"
        for instance, reason in drain.reasons(info.check for info in checks).items()
    ]


def drained_id(record: CheckInfo) -> str:
    """Return the id of the instance that a drain's record names, or "" for the host."""
    return record.check.id.removeprefix(drain.RECORD)


def _notes(ordered: Sequence[CheckInfo]) -> list[str]:
    notes = [f"{info.node}: {_check_note(info)}" for info in ordered[:MAX_EXPLAINED]]
    if omitted := ordered[MAX_EXPLAINED:]:
        notes.append(f"and {len(omitted)} more: `coordctl checks` lists all checks")
    return notes


def host_notes(checks: Iterable[CheckInfo]) -> list[str]:
    return check_notes(info for info in checks if not info.check.service_id)


def _check_note(info: CheckInfo) -> str:
    check = info.check
    instance = drained_id(info) if drain.is_record(check) else check.service_id
    reason = shortened(check.notes) or "no reason given"
    effect = f", so {instance} on this node is not in DNS" if instance else ", so its services are not in DNS"
    if drain.is_record(check):
        end = shell_command("coordctl maint --node {} --disable", info.node)
        if instance:
            end = shell_command("coordctl maint --node {} --service {} --disable", info.node, instance)
        return f"{instance or 'the host'} is drained ({reason}){effect}; to end it, run `{end}`"
    if in_maintenance(check.id) is not None:
        if instance and check.notes == DRAINED_BY_RESTART:
            abandon = shell_command("coordctl services restart {} --abandon", instance)
            return (
                f"{instance} is drained by a restart{effect}; if that has failed, repeat it, or run `{abandon}` there"
            )
        end = "coordctl maint --disable"
        if instance:
            end = shell_command("coordctl maint --service {} --disable", instance)
        return f"{instance or 'the host'} is in maintenance ({reason}){effect}; to end it, run `{end}` there"
    state = f"is critical{effect}" if check.status == "critical" else "has a warning"
    output = shortened(check.output.strip())
    return f"the {'check' if instance else 'host check'} {check.id} {state}" + (f": {output}" if output else "")


def service_notes(services: Iterable[Trouble]) -> list[str]:
    """Say how many instances of each unhealthy service are up, total outages first."""
    ordered = sorted(services, key=lambda service: (service.serving > 0, service.serving == service.instances))
    notes = [
        f"{service.name}: {service.serving} of {service.instances} up"
        + (", with warnings" if service.serving == service.instances else "")
        + (f" (maintenance: {shortened(service.reason)})" if service.reason else "")
        + (", which is only maintenance and no failure" if service.status == "maintenance" else "")
        + f"; `{shell_command('coordctl services list {}', service.name)}` shows why"
        for service in ordered[:MAX_EXPLAINED]
    ]
    if omitted := ordered[MAX_EXPLAINED:]:
        notes.append(f"and {len(omitted)} more")
    return notes


def server_notes(call: Call, status: str = "") -> list[str]:
    """Name the servers that have this status, or any but passing. Only Consul's API lists their health as checks."""
    known = optional_read(call, GetServerStatuses(), ServerStatuses)
    return [
        f"the server {server_name(server)} has the status {own}, which is not listed here: see `coordctl members`"
        for server, own in sorted(known.statuses.items() if known else ())
        if own != "passing" and status in ("", own)
    ]


def quorum_notes(servers: Sequence[ServerInfo], answers: Mapping[str, Info]) -> list[str]:
    """Explain why there is no leader. `answers` is the result of `Link.ask_servers`."""
    is_bootstrapped = any(server.id != server_name(server.id) for server in servers)
    if not is_bootstrapped or _has_leader(servers, answers):
        return []
    if not answers:  # a firewall may hide servers that are running
        return ["No leader is known, and this host reaches no server directly: run this command on a server's host."]
    # A server that has lost its data reports another id, and can't vote.
    reached = {
        server.id
        for server in servers
        if server.public_key in answers and answers[server.public_key].figures.get("server", server.id) == server.id
    }
    voters = [server.id in reached for server in servers if server.voter]
    missing = [server_name(server.id) for server in servers if server.id not in reached]
    return [explain_no_leader(voters, missing), advise_without_leader(voters)]


def _has_leader(servers: Iterable[ServerInfo], answers: Mapping[str, Info]) -> bool:
    """Prefer the servers' own reports to the list, which is all that a restricted token sees."""
    from coordd_cli.core.connect import TOO_OLD

    if reports := [info.figures for info in answers.values() if info.figures and info != TOO_OLD]:
        return any(report.get("role") == "leader" or report.get("leader") for report in reports)
    return any(server.leader for server in servers)
