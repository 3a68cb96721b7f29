"""`coordctl resolve`: send a real DNS query to the agent."""

import contextlib
import sys
from collections.abc import Mapping
from dataclasses import asdict, replace
from typing import Annotated

import typer

from coordd.errors import CoorddError, DeniedError, InvalidError, NotFoundError, TransportError, reworded
from coordd.messages.client import DnsTrace, Info, InfoRequest
from coordd.messages.local import TraceQuestion
from coordd.messages.query import Health, HealthEntry, RegisteredService, ServiceHealth
from coordd.processes.advice import shell_command
from coordd.settings.config import split_address
from coordd_cli.core.call import Call, UsageError, command
from coordd_cli.core.explanations import check_notes, explain
from coordd_cli.core.interactive import is_interactive_job
from coordd_cli.core.parsing import completion
from coordd_cli.core.render import as_object

_DEFAULT_ADDRESS = "127.0.0.1:8600"
_DEFAULT_DOMAIN = "coord"
_ASSUMED_DOMAIN = "; the token lacks agent:read to look up the domain, so give the full name if yours differs"
_ASSUMED_PORT = "The token lacks agent:read to look up the port, so give --dns-port if yours differs"
_INFO_S = 1.0


@command
def resolve(
    call: Call,
    name: Annotated[
        str,
        typer.Argument(
            help="Such as web.service.coord, or just web for a service.", autocompletion=completion.services
        ),
    ],
    record_type: Annotated[
        str, typer.Option("--type", help="Type of the records, such as A, AAAA, SRV, TXT or ANY.")
    ] = "A",
    trace: Annotated[
        bool, typer.Option("--trace", help="Show each instance of the service, and why it is not in the answer.")
    ] = False,
    dns_port: Annotated[
        int, typer.Option(min=0, max=65535, help="The agent's DNS port, if it is not detected automatically.")
    ] = 0,
) -> None:
    from coordd.resolver import dns_query

    if record_type.upper() not in dns_query.record_types():
        raise UsageError(f"{record_type!r} is not a DNS record type; try A, AAAA, SRV, TXT, PTR or ANY")
    address, domain, local_datacenter, is_denied = _dns_endpoint(call)
    host, port = split_address(address)
    full = name if "." in name else f"{name}.service.{domain}"
    hint = _ASSUMED_DOMAIN if is_denied and full != name else ""
    if call.settings.datacenter.lower() != local_datacenter.lower():
        _refuse_other_datacenter(call, name, domain)
    if trace:
        _trace(call, dns_query.question(full, record_type.upper()))
        return
    try:
        answer = dns_query.query(host, dns_port or port, full, record_type.upper(), call.settings.timeout_s)
    except TransportError as error:
        if is_denied and not (dns_port or call.settings.dns_address):
            raise reworded(error, f"{error} {_ASSUMED_PORT}") from error
        raise
    if answer.status not in ("NOERROR", "NXDOMAIN"):
        raise InvalidError(
            f"the agent at {host}:{dns_port or port} answers {answer.status} to {full} {record_type.upper()}{hint}"
        )
    if not answer.answers:
        reason = "no such name" if answer.status == "NXDOMAIN" else f"no {record_type.upper()} record"
        can_trace = answer.status == "NXDOMAIN" and {"service", "query"} & set(full.lower().split(".")[1:])
        if can_trace and is_interactive_job(sys.stderr):  # a script that polls for a name gets only the error
            explain(call, [f"`{shell_command('coordctl resolve {} --trace', full)}` shows why no instance is in DNS"])
        raise NotFoundError(f"{full}: {reason}{hint if answer.status == 'NXDOMAIN' else ''}")
    if call.render.json:
        call.render.record(asdict(answer))
    else:
        rows = [asdict(record) for record in (*answer.answers, *answer.additional)]
        call.render.rows(rows, ["name", "ttl", "type", "data"])


def _refuse_other_datacenter(call: Call, name: str, domain: str) -> None:
    """Raise UsageError if the settings select a datacenter that the query would ignore. A full name outranks a
    variable or a file, but must agree with the option."""
    datacenter, source = call.settings.datacenter, call.resolved.source("datacenter")
    if not datacenter or datacenter.lower() in name.lower().split(".")[1:]:
        return
    if "." not in name or source == "option --datacenter":
        raise UsageError(
            f"DNS queries can't use {source}; give a full name instead, such as "
            f"web.service.{datacenter}.{domain}, or web.service.{domain} for the local datacenter"
        )


def _trace(call: Call, question: bytes) -> None:
    trace = call.link.local(TraceQuestion(question), DnsTrace)
    if not trace.service:
        raise InvalidError("only names of services and prepared queries have instances to show")
    rows = [as_object(instance) for instance in trace.instances]
    known = {(instance.node, instance.id) for instance in trace.instances}
    entries = {(entry.node.node, entry.service.service.id): entry for entry in _visible(call, trace.service)}
    rows += [_hidden(entry) for key, entry in entries.items() if key not in known]
    seen = {row["id"] for row in rows}
    rows += [
        _local_only(entry)
        for entry in call.link.local_services()
        if entry.service.name == trace.service and (entry.refused or entry.service.id not in seen)
    ]
    if call.render.json:
        call.render.record(as_object(trace) | {"instances": rows})
        return
    if rows:
        call.render.rows(rows, ["id", "node", "address", "port", "status", "answered", "reason"])
    else:
        call.render.note(f"no service {trace.service!r} is known; `coordctl services list` shows those that are")
    left_out = {(instance.node, instance.id) for instance in trace.instances if not instance.answered}
    explain(call, check_notes(check for key, entry in entries.items() if key in left_out for check in entry.checks))
    call.render.note(
        f"{trace.rcode}, {trace.size} of at most {trace.most} bytes; "
        + (
            f"the agent's view is {trace.age_ms} ms old"
            if trace.age_ms >= 0
            else "the agent has no view of the service"
        )
    )


def _visible(call: Call, service: str) -> tuple[HealthEntry, ...]:
    """Return the instances that the caller's token can see, or none if no server answers."""
    try:
        return call.link.read(ServiceHealth(service), Health).entries
    except CoorddError as error:
        call.render.note(f"not compared with the catalog: {error}")
        return ()


def _hidden(entry: HealthEntry) -> dict[str, object]:
    service = entry.service.service
    return {
        "id": service.id,
        "node": entry.node.node,
        "address": entry.address,
        "port": service.port,
        "status": "",
        "answered": False,
        "reason": "is in the catalog, but the agent's token may not see it, or the agent has not heard of it yet",
    }


def _local_only(registered: RegisteredService) -> dict[str, object]:
    """Return the row of an instance that is registered at this agent, but missing in the catalog."""
    return {
        "id": registered.service.id,
        "node": "",
        "address": registered.service.address,
        "port": registered.service.port,
        "status": "",
        "answered": False,
        "reason": "is registered at this agent, but "
        + (f"the catalog refuses it: {registered.refused}" if registered.refused else "it is not in the catalog yet"),
    }


def _dns_endpoint(call: Call) -> tuple[str, str, str, bool]:
    """Return the address of the agent's DNS, its domain, its datacenter or "", and whether the agent denied the
    request for them. They come from the settings, or from the agent, or are the default ones: the agent's DNS may
    answer even if its socket does not."""
    metrics: Mapping[str, object] = {}
    is_denied = False
    if resolved := call.resolved.for_local_agent() if call.resolved.direct else call.resolved:
        resolved = replace(resolved, settings=replace(resolved.settings, datacenter=""))
        try:
            with contextlib.closing(Call(resolved)) as at_agent:
                metrics = at_agent.link.request(InfoRequest(), Info, _INFO_S).figures
        except CoorddError as error:
            is_denied = isinstance(error, DeniedError)
    address = call.settings.dns_address or metrics.get("dns_address", _DEFAULT_ADDRESS)
    return str(address), str(metrics.get("dns_domain", _DEFAULT_DOMAIN)), str(metrics.get("datacenter", "")), is_denied
