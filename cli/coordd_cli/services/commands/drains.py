"""`coordctl maint --node`, and the drains that commands for this host mention."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress

from coordd.errors import CoorddError, NotFoundError
from coordd.messages import drain
from coordd.messages.client import ReadResult
from coordd.messages.command import Done
from coordd.messages.local import ListLocalChecks, ListLocalServices
from coordd.messages.query import Catalog, CheckInfo, Checks, Health, ListChecks, NodeCatalog, ServiceHealth
from coordd.processes.advice import shell_command
from coordd_cli.core.call import Call
from coordd_cli.core.explanations import (
    MAX_EXPLAINED,
    READ_TIMEOUT_S,
    check_notes,
    drain_notes,
    drained_id,
    explain,
    optional_read,
)


def set_drain(call: Call, command: drain.SetDrain) -> None:
    """Begin or end a drain, and explain its effect."""
    node, service_id, reason = command.node, command.service_id, command.reason
    done = call.link.write(command, Done)
    subject = f"{service_id} on {node}" if service_id else node
    state = "is drained" if reason is not None else "is no longer drained" if done.ok else "was not drained"
    call.render.done(f"{subject} {state}", node=node, id=service_id, index=done.index, ok=done.ok)
    if reason is not None:
        explain(call, _effect_notes(call, node, service_id))
        if not service_id:
            return
    listed = optional_read(call, ListChecks(node), Checks)
    checks = [info for info in (listed.checks if listed else ()) if info.node == node]
    if reason is not None:
        explain(call, _alias_notes(node, service_id, checks))
    else:
        obstacles = (info for info in checks if info.check.status == "critical" or drain.is_record(info.check))
        explain(call, check_notes(info for info in obstacles if _applies(info.check.service_id, service_id)))


def _applies(owner: str, service_id: str) -> bool:
    """Return whether a check or drain of `owner` concerns the selected instance. "" is the host in both."""
    return not service_id or owner in ("", service_id)


def _effect_notes(call: Call, node: str, service_id: str) -> Iterator[str]:
    """Name the drained services that have no healthy instance left, and the addresses that stay in DNS."""
    catalog = optional_read(call, NodeCatalog(node, brief_checks=True), Catalog)
    services = [info.service for entry in (catalog.entries if catalog else ()) for info in entry.services]
    for name in sorted({service.name for service in services if service_id in ("", service.id)})[:MAX_EXPLAINED]:
        if (health := optional_read(call, ServiceHealth(name), Health, unfiltered=True)) is None:
            return
        healthy = {(entry.address, entry.port): entry for entry in health.entries if entry.status != "critical"}
        if not healthy:
            yield f"{name} now has no healthy instance, so it is not in DNS"
        for entry in health.entries:
            is_drained = entry.node.node == node and service_id in ("", entry.service.service.id)
            if is_drained and (other := healthy.pop((entry.address, entry.port), None)):
                yield f"{entry.address} stays in DNS, because {other.node.node} also has it as an instance of {name}"


def _alias_notes(node: str, service_id: str, checks: Sequence[CheckInfo]) -> list[str]:
    """Name the instances that may alias a drained one. The catalog does not have the target of an alias."""
    drained = drain.reasons(info.check for info in checks)
    aliases = {info.check.service_id for info in checks if info.check.type == "alias"} - {"", *drained}
    drain_host = shell_command("coordctl maint --node {} --enable", node)
    return [
        f"{node}: {alias} has an alias check, and stays in DNS even if that aliases {service_id}; "
        f"drain it too with `{shell_command('coordctl maint --node {} --service {} --enable', node, alias)}`, "
        f"or the host with `{drain_host}`"
        for alias in sorted(aliases)[:MAX_EXPLAINED]
        if "" not in drained
    ]


def list_node(call: Call, node: str, service_id: str) -> None:
    """Print a node's drains, and its local maintenance as far as the catalog has it."""
    entries = call.link.read(NodeCatalog(node, without_services=True), Catalog).entries
    checks = next((entry.checks for entry in entries if entry.node.node == node), None)
    if checks is None:
        call.link.require_readable(node, "node")
        raise NotFoundError(f"there is no node {node}")
    records = [info for info in checks if drain.is_record(info.check) and _applies(drained_id(info), service_id)]
    drained = set(map(drained_id, records))
    local = [
        info
        for info in checks
        if (info.check.id, info.check.status) == (drain.maintenance_id(info.check.service_id), "critical")
        and _applies(info.check.service_id, service_id)
        and not (info.check.service_id in drained and drain.is_effect(info.check))
    ]
    print_with_kinds(call, records, local)


def print_with_kinds(call: Call, records: Sequence[CheckInfo], local: Iterable[CheckInfo]) -> None:
    """Print a table of drains and local maintenance, and the commands that end the drains."""
    kinds = [(info, drained_id(info), "drain") for info in records]
    kinds += [(info, info.check.service_id, "local") for info in local]
    rows = [{"node": info.node, "service": id_, "kind": kind, "reason": info.check.notes} for info, id_, kind in kinds]
    call.render.rows(rows, ["node", "service", "kind", "reason"])
    explain(call, drain_notes(records))


def of_this_host(call: Call, service: str) -> list[CheckInfo]:
    """Return the records of the drains that apply to an instance's id or a service's name, or all for "".

    Return none after an error or a short timeout, or if the token may not read the node.
    """
    if call.settings.datacenter:  # the read would go there, and could find another host of this name
        return []
    try:
        own = call.link.local(ListLocalServices(), ReadResult, READ_TIMEOUT_S).value
    except CoorddError:
        return []
    if not isinstance(own, Catalog) or not own.entries:
        return []
    node, names = own.entries[0].node.node, {info.service.id: info.service.name for info in own.entries[0].services}
    listed = optional_read(call, ListChecks(node, status="passing"), Checks, even_for_json=True)
    if listed is not None and not listed.checks:  # as for root without a token, who may ask the agent
        with suppress(CoorddError):
            local = call.link.local(ListLocalChecks(with_drains=True), ReadResult, READ_TIMEOUT_S).value
            listed = local if isinstance(local, Checks) else None
    return [
        info
        for info in (listed.checks if listed else ())
        if info.node == node
        and drain.is_record(info.check)
        and (_applies(drained_id(info), service) or (service not in names and names.get(drained_id(info)) == service))
    ]


def warn(call: Call, records: Iterable[CheckInfo]) -> None:
    for note in drain_notes(records):
        call.render.note(f"warning: {note}")
