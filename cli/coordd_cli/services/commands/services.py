"""`coordctl services` and `coordctl checks`: register services of this host, and list those of the
whole catalog."""

import re
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal, cast, get_args

import typer
from msgspec.structs import replace

from coordd.errors import RequestError
from coordd.messages.check import CheckSpec
from coordd.messages.client import Consistency, Error, Ok
from coordd.messages.command import CheckStatus
from coordd.messages.drain import is_record
from coordd.messages.local import (
    DeregisterService,
    ListLocalChecks,
    RegisterService,
    SetMaintenance,
    UpdateTtlCheck,
)
from coordd.messages.node_check import REFUSED_CHECK
from coordd.messages.query import (
    Catalog,
    CheckInfo,
    Checks,
    Health,
    ListChecks,
    ListNodes,
    ListServices,
    NodeCatalog,
    Nodes,
    RegisteredService,
    ServiceHealth,
    ServiceNames,
)
from coordd.messages.reasons import error_of
from coordd.messages.validation import dns_fault
from coordd.processes.advice import shell_command
from coordd.processes.file_access import is_file
from coordd.services.check_kinds import SETTINGS, kinds_of
from coordd.services.service import with_defaults
from coordd_cli.core.call import Call, UsageError, command
from coordd_cli.core.documents import check_document, instance_document
from coordd_cli.core.explanations import (
    check_notes,
    drain_notes,
    explain,
    host_notes,
    optional_read,
    server_notes,
    service_notes,
)
from coordd_cli.core.parsing import completion
from coordd_cli.core.parsing.command_groups import noun
from coordd_cli.core.parsing.values import duration_in
from coordd_cli.core.render import shortened
from coordd_cli.services.commands import drains, restart
from coordd_cli.services.external_checks import unmonitored_notes
from coordd_cli.services.registration_options import (
    described_service,
    registered_checks,
    with_registration_options,
)

_DEFINITIONS = (".json", ".hcl", ".toml")
"""Endings of definition files, which `consul services register` takes in place of a name."""
_ENROLL_ADVICE = "The agent has no token of its own: set join_token_file in its file, and restart it."

services = noun()
checks = noun()


Note = Annotated[str, typer.Option(help="A human-readable note to show with the status.")]
CheckId = Annotated[str, typer.Argument(help="The check, such as service:web.", autocompletion=completion.checks)]
Local = Annotated[bool, typer.Option("--local", help="List the agent's local entries instead of the catalog's.")]


@services.command("register")
@command
@with_registration_options
def register(
    call: Call,
    name: Annotated[str, typer.Argument(help="The service's name.")],
    drop: Annotated[
        list[str] | None,
        typer.Option(
            metavar="checks|port|address",
            help="Allow the registered instance to lose this part if you omit it. May be repeated.",
        ),
    ] = None,
    **given: Any,
) -> None:
    """Register a service with this host's agent, replacing any service with the same id.

    Without --drop, it refuses to leave that service with fewer checks, or without its port or address.

    The agent stores the token with the service, so the one from `coordctl login` is not used.
    """
    from coordd_cli.services import registrations

    call.ignore_login()
    if Path(name).suffix in _DEFINITIONS and is_file(Path(name)):
        raise UsageError(f"{name} is a file: put it into the agent's services_dir and type `coordctl reload`")
    (service, later), checks = described_service(name, given), registered_checks(given)
    for tag in service.tags:
        if "," in tag and re.fullmatch(r"[\w./,-]+", tag):  # `entrypoints=a,b` and `hosts:a,b` are single tags
            raise UsageError(f"{tag!r} is a list: repeat --tag for each tag, or define a tag with a comma in a file")
    if any(_may_mean_check_timeout(call, check) for check in checks):
        call.render.note("warning: --timeout limits this command's request; to limit the check, use --check-timeout")
    request = RegisterService(service, checks, later)
    with registrations.of_service(call, request, given, drop or ()):
        reply = call.link.local(request, Ok)
    if reply.refusal:
        raise _refused(service.id, reply.refusal)
    _print_result(call, f"service {service.id} is registered", service.id, reply)
    if fault := dns_fault(name):
        call.render.note(fault)


def _may_mean_check_timeout(call: Call, check: CheckSpec) -> bool:
    return (
        call.resolved.source("timeout_s") == "option --timeout"
        and check.timeout_ms == SETTINGS["timeout_ms"].setting.default
        and any(kind.repeated for kind in kinds_of(partial(getattr, check)))
    )


@services.command("deregister")
@command
def deregister(
    call: Call, id: Annotated[str, typer.Argument(help="The service's id.", autocompletion=completion.instances)]
) -> None:
    """Remove a service of this host and its checks."""
    _print_result(call, f"service {id} is deregistered", id, call.link.local(DeregisterService(id, force=True), Ok))


@services.command("maintenance")
@command
def maintenance(
    call: Call,
    state: Annotated[Literal["on", "off"], typer.Argument(help="on or off.")],
    id: Annotated[
        str, typer.Argument(help="The service's id; the whole host by default.", autocompletion=completion.instances)
    ] = "",
    reason: Note = "",
    wait: Annotated[
        float | None,
        duration_in("s", "Wait up to this long: with on for the catalog, with off for new passing checks.", "--wait"),
    ] = None,
) -> None:
    """Take a service of this host out of DNS while it keeps running, or put it back.

    Before maintenance ends, the checks run again, so that an instance that is down stays out of DNS. With --wait,
    they must also pass. After a timeout the exit code is 124, and the maintenance stays on.
    """
    if wait is not None and state == "on":
        reply = restart.enable_maintenance(call, id, reason, wait)
        _print_result(call, f"maintenance of {id or 'this host'} is on", id, reply)
        return
    set_maintenance(call, id, reason if state == "on" else None, wait)


services.command("restart")(restart.restart)


def set_maintenance(call: Call, id_: str, reason: str | None, wait_s: float | None = None) -> None:
    """Begin maintenance, or end it if `reason` is None. An empty `id_` means this whole host. With `wait_s`,
    the maintenance ends only if the checks pass in that time."""
    if reason is None and wait_s is not None:
        restart.wait_for_checks(call, id_, wait_s)
    elif reason is None:
        restart.wait_for_results(call, id_)
    records = drains.of_this_host(call, id_) if reason is None else []
    reply = call.link.local(SetMaintenance(id_, reason), Ok)
    _print_result(call, f"maintenance of {id_ or 'this host'} is {'off' if reason is None else 'on'}", id_, reply)
    drains.warn(call, records)


@services.command("list")
@command
def list_services(
    call: Call,
    name: Annotated[
        str, typer.Argument(help="Show the instances of this service.", autocompletion=completion.services)
    ] = "",
    local: Local = False,
) -> None:
    """List the catalog's services, the instances of one, or the agent's own."""
    if local:
        registered = [entry for entry in call.link.local_services() if name in ("", entry.service.name)]
        call.render.rows(list(map(_local_row, registered)), ["service", "id", "port", "tags", "file"])
        for entry in registered:
            if entry.refused:
                call.render.note(f"the catalog refuses {entry.service.id}: {entry.refused}")
            if entry.maintenance is not None:
                call.render.note(f"{entry.service.id} is in maintenance: {entry.maintenance or 'no reason given'}")
        return
    if name:
        health = call.link.read(ServiceHealth(name), Health).entries
        call.render.rows(map(instance_document, health), ["service", "id", "node", "address", "port", "status", "tags"])
        explain(call, check_notes(info for entry in health for info in entry.checks))
        explain(call, unmonitored_notes(call, (info for entry in health for info in entry.checks)))
        if name.lower() == "consul" and not health:
            explain(call, ["Consul's API and DNS show the servers under this name; `coordctl members` lists them"])
    else:
        names = call.link.read(ListServices(), ServiceNames).services
        worst = _worst_statuses(call)
        statuses = worst | dict.fromkeys(_without_readable_instances(call, dict(names).keys() - worst.keys()), "")
        rows = [
            {"service": service_name, "tags": tags, "status": statuses.get(service_name, "passing")}
            for service_name, tags in names
        ]
        call.render.rows(rows, ["service", "tags", "status"])
        if worst and (summary := optional_read(call, ListServices(troubles=True), ServiceNames)) and summary.troubles:
            explain(call, service_notes(summary.troubles.services))
    for refused in call.link.read(ListChecks(ids=(REFUSED_CHECK,)), Checks).checks:
        call.render.note(f"{refused.node}: {refused.check.output}")


def _worst_statuses(call: Call) -> dict[str, str]:
    """Return the worst status of each service whose instances or their nodes are not passing."""
    worst: dict[str, str] = {}
    for status in ("warning", "critical"):
        failing = call.link.read(ListChecks(status=status), Checks).checks
        names = {info.service_name for info in failing if info.service_name}
        for node in {info.node for info in failing if not info.check.service_id}:
            entries = call.link.read(NodeCatalog(node), Catalog).entries
            names |= {service.service.name for entry in entries for service in entry.services}
        worst |= dict.fromkeys(names, status)
    return worst


def _without_readable_instances(call: Call, names: set[str]) -> set[str]:
    """Return the services whose status is unknown, because the token may read none of their nodes."""
    if not names or not call.link.filtered:
        return set()
    consistency = cast(Consistency, call.settings.consistency)
    if not call.link.client.read(ListNodes(only_index=True), consistency=consistency).filtered:
        return set()
    if not call.link.read(ListNodes(), Nodes).nodes:
        return names
    return {name for name in names if not call.link.read(ServiceHealth(name), Health).entries}


def _is_on(node: str, info: CheckInfo) -> bool:
    return node.lower() in ("", info.node.lower())


def _local_row(registered: RegisteredService) -> dict[str, Any]:
    """Describe a service that is registered at the agent. `file` is the file that defines it, or
    empty if it was registered by a request. `refused` is why the catalog refuses it."""
    service = registered.service
    return {
        "service": service.name,
        "id": service.id,
        "port": service.port,
        "address": service.address,
        "tags": service.tags,
        **with_defaults(registered.later),
        "file": registered.file,
        "refused": registered.refused,
        "maintenance": registered.maintenance,
    }


@checks.command("list")
@command
def list_checks(
    call: Call,
    node: Annotated[str, typer.Option(help="Only checks of this node.", autocompletion=completion.nodes)] = "",
    service: Annotated[str, typer.Option(help="Only checks of this service.", autocompletion=completion.services)] = "",
    status: Annotated[
        str, typer.Option(help="Only passing, warning or critical ones.", autocompletion=completion.statuses)
    ] = "",
    local: Local = False,
) -> None:
    """List checks with their latest results and the time of their last status change.

    Long results are truncated in a table.

    With --local, --service is an instance's id, or a service's name if no instance has that id.
    """
    if status not in ("", *get_args(CheckStatus)):
        raise UsageError(f"--status {status}: a check is passing, warning or critical")
    query = ListChecks(node, service, status, times=True)
    listed = _local_checks(call, service) if local else call.link.read(query, Checks).checks
    wanted = [info for info in listed if _is_on(node, info) and status in ("", info.check.status)]
    rows = [check_document(info) for info in wanted if call.render.json or not is_record(info.check)]
    if not call.render.json:
        rows = [row | {"output": shortened(row["output"] or row["notes"])} for row in rows]
    call.render.rows(rows, ["node", "check", "service", "status", "since", "output"])
    explain(call, unmonitored_notes(call, wanted))
    explain(call, drain_notes(wanted))
    if not (node or service or local):
        explain(call, server_notes(call, status))
    if service and not local and (health := optional_read(call, ServiceHealth(service), Health)):
        explain(call, host_notes(info for entry in health.entries for info in entry.checks if _is_on(node, info)))


def _local_checks(call: Call, service: str) -> tuple[CheckInfo, ...]:
    """Return the agent's checks of the instance with this id, or else of the service with this name; for "", all."""
    listed = call.link.local_read(ListLocalChecks(service), Checks).checks
    if listed or not service or any(entry.service.id == service for entry in call.link.local_services()):
        return listed
    return tuple(
        info for info in call.link.local_read(ListLocalChecks(), Checks).checks if info.service_name == service
    )


@checks.command("pass")
@command
def pass_(call: Call, check: CheckId, note: Note = "") -> None:
    """Mark a TTL check as passing."""
    _report(call, check, "passing", note)


@checks.command("warn")
@command
def warn(call: Call, check: CheckId, note: Note = "") -> None:
    """Mark a TTL check as warning."""
    _report(call, check, "warning", note)


@checks.command("fail")
@command
def fail(call: Call, check: CheckId, note: Note = "") -> None:
    """Mark a TTL check as critical."""
    _report(call, check, "critical", note)


def _report(call: Call, check: str, status: CheckStatus, note: str) -> None:
    _print_result(call, f"check {check} is {status}", check, call.link.local(UpdateTtlCheck(check, status, note), Ok))


def _print_result(call: Call, sentence: str, id_: str, reply: Ok) -> None:
    """Print the agent's result, with a note if it has not been synced to the catalog yet."""
    call.render.done(sentence, id=id_, index=reply.index, text=reply.text)
    for warning in reply.warnings:
        call.render.note(f"warning: {warning}")
    if reply.text:
        call.render.note(f"the catalog does not know yet: {reply.text}", _enroll_advice(reply.text))


def _refused(service_id: str, refusal: Error) -> RequestError:
    """Return the error for a registration that the agent has saved, but that other hosts will not see."""
    remedy = shell_command("coordctl services deregister {}", service_id)
    outcome = f"the catalog refuses service {service_id}, and the agent keeps trying until you run `{remedy}`:"
    return error_of(
        replace(refusal, text=" ".join(filter(None, (outcome, refusal.text, _enroll_advice(refusal.text)))))
    )


def _enroll_advice(problem: str) -> str:
    return _ENROLL_ADVICE if "anonymous token lacks" in problem else ""
