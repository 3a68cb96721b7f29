"""`coordctl maint`, `reload`, `leave` and `monitor`: commands for the agent of a host, with the
names that they have in Consul."""

import sys
from typing import Annotated

import typer

from coordd.errors import InvalidError
from coordd.messages.client import Ok
from coordd.messages.drain import SetDrain
from coordd.messages.local import Leave, ListLocalChecks, ReadLog, Reload
from coordd.messages.query import Checks
from coordd_cli.core.call import Call, UsageError, command
from coordd_cli.core.parsing import completion
from coordd_cli.core.render import escaped, visible
from coordd_cli.core.signals import exit_on_sigterm
from coordd_cli.services.commands import drains
from coordd_cli.services.commands.services import set_maintenance
from coordd_cli.watching.handler import print_when_possible

WAIT_S, ANSWER_S = 10, 10
"""How long the agent waits for a new log line, and how long after that its answer may take."""


@command
def maint(
    call: Call,
    enable: Annotated[bool, typer.Option("--enable", help="Enable maintenance mode.")] = False,
    disable: Annotated[bool, typer.Option("--disable", help="Disable maintenance mode.")] = False,
    service: Annotated[
        str,
        typer.Option(
            help="Apply to the service with this id, not to the whole host.", autocompletion=completion.instances
        ),
    ] = "",
    reason: Annotated[
        str | None,
        typer.Option(
            help="A note to show with the status. With --node and --disable, end only a drain with this reason."
        ),
    ] = None,
    node: Annotated[
        str | None,
        typer.Option(help="Drain this host through the servers, even if it is down.", autocompletion=completion.nodes),
    ] = None,
    force: Annotated[bool, typer.Option("--force", help="Replace a drain that has another reason.")] = False,
) -> None:
    """With --node, this begins, ends or lists drains, from any host. The servers keep a drain until you end it with
    --node. It is independent of the host's own maintenance."""
    if enable and disable:
        raise UsageError("--enable and --disable are mutually exclusive")
    if force and (node is None or not enable):
        raise UsageError("--force requires --node and --enable")
    if reason and not enable and not disable:
        raise UsageError("--reason requires --enable or --disable")
    if node is not None:
        if enable:
            drains.set_drain(call, SetDrain(node, service, reason or "", force=force))
        elif disable:
            drains.set_drain(call, SetDrain(node, service, if_reason=reason))
        else:
            drains.list_node(call, node, service)
        return
    if enable or disable:
        set_maintenance(call, service, (reason or "") if enable else None)
        return
    records = drains.of_this_host(call, service)
    checks = [
        entry
        for entry in call.link.local_read(ListLocalChecks(service), Checks).checks
        if entry.check.type == "maintenance"
    ]
    if records:
        drains.print_with_kinds(call, records, checks)
        return
    call.render.rows(
        [{"node": entry.node, "service": entry.check.service_id, "reason": entry.check.notes} for entry in checks],
        ["node", "service", "reason"],
    )


@command
def reload(call: Call) -> None:
    try:
        reply = call.link.local(Reload(), Ok)
    except InvalidError as error:
        *others, last = error.text.splitlines()
        for line in others:
            call.render.note(line)
        raise InvalidError(last) from error
    call.render.done("the agent has reloaded its configuration", reloaded=True, warnings=reply.warnings)
    for warning in reply.warnings:
        call.render.note(f"warning: {warning}")
    if reply.text:
        call.render.note(f"the catalog does not know yet: {reply.text}")


@command
def leave(call: Call) -> None:
    reply = call.link.local(Leave(), Ok)
    text = (
        "this host's agent is stopping" if reply.text else "this host has left the cluster, and its agent is stopping"
    )
    call.render.done(text, left=not reply.text)
    for warning in reply.warnings:
        call.render.note(warning)


@command
def monitor(
    call: Call,
    log_level: Annotated[
        str, typer.Option(metavar="LEVEL", help="Only lines of this level: debug, info, warn or err.")
    ] = "info",
    log_json: Annotated[
        bool, typer.Option("--log-json", help="Print each line as JSON, as --output json does.")
    ] = False,
) -> None:
    exit_on_sigterm()
    as_json, after = log_json or call.render.json, 0
    while True:
        request = ReadLog(after, log_level.lower(), as_json, WAIT_S * 1000)
        reply = call.link.local(request, Ok, WAIT_S + ANSWER_S)
        after = reply.index
        lines = [escaped(line) if as_json else visible(line) for line in reply.text.split("\n") if line]
        text = "".join(f"{line}\n" for line in lines)
        print_when_possible(text.encode(sys.stdout.encoding, "backslashreplace"), call.render.note)
