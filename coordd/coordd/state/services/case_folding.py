"""Resolves service and check ids case-insensitively, as Consul clients expect. The leader
substitutes the stored ids before proposing a command, so applying it needs no search."""

import msgspec

from coordd.messages import command as c
from coordd.messages import drain, levels
from coordd.state.file.indexes import ANY_SPELLING
from coordd.state.file.tables import Table
from coordd.state.rows import Rows
from coordd.state.schema import CheckRow, ServiceRow
from coordd.state.services.catalog import MAX_PARTS, parts_of
from coordd.state.services.check_rows import definition_of
from coordd.state.topics import fold

replace = msgspec.structs.replace
_ALIKE = f"WHERE {ANY_SPELLING} = ? ORDER BY id"


def known_ids(rows: Rows, command: c.Command) -> c.Command:
    """Return the command with stored ids. It is the same object if nothing differs."""
    if isinstance(command, c.Transaction):
        steps = tuple(known_ids_in_step(rows, step) for step in command.steps)
        return replace(command, steps=steps) if steps != command.steps else command
    if isinstance(command, c.Register) and command.external and 0 < parts_of(command) <= MAX_PARTS:
        return _registration(rows, command)
    if isinstance(command, c.Deregister) and command.external and (command.service_id or command.check_id):
        service = _known_service(rows, command.node, command.service_id)
        check = _known_check(rows, command.node, command.check_id)
        if (service, check) != (command.service_id, command.check_id):
            return replace(command, service_id=service, check_id=check)
    return command


def known_ids_in_step(rows: Rows, step: c.Step) -> c.Step:
    change = known_ids(rows, step.change) if step.change is not None else None
    expect, look = _part(rows, step.expect), _part(rows, step.look)
    if change is step.change and expect is step.expect and look is step.look:
        return step
    return replace(step, expect=expect, change=change, look=look)


def _part[Part: (c.Expect, c.Look)](rows: Rows, part: Part | None) -> Part | None:
    if part is None or part.thing not in ("service", "check"):
        return part
    known = (_known_service if part.thing == "service" else _known_check)(rows, part.name, part.id)
    return replace(part, id=known) if known != part.id else part


def _registration(rows: Rows, command: c.Register) -> c.Register:
    """Return the registration with stored ids. A check may belong to a service of the same command."""
    node = command.node
    services = {part.id: _known_service(rows, node, part.id) for part in command.services}
    checks = {check.id: _known_check(rows, node, check.id) for check in command.checks}
    beside = {fold(known): known for known in services.values()}
    owners = {
        check.service_id: beside.get(fold(check.service_id)) or _known_service(rows, node, check.service_id)
        for check in command.checks
    }
    if all(given == known for ids in (services, checks, owners) for given, known in ids.items()):
        return command
    return replace(
        command,
        services=_renamed(command.services, services),
        service_details=_renamed(command.service_details, services),
        later_fields=tuple(
            replace(fields, id={"service": services, "check": checks}.get(fields.thing, {}).get(fields.id, fields.id))
            for fields in command.later_fields
        ),
        checks=tuple(replace(part, id=checks[part.id], service_id=owners[part.service_id]) for part in command.checks),
        check_details=_renamed(command.check_details, checks),
    )


def _renamed[Named: (c.ServiceDefinition, c.ServiceDetails, c.CheckDetails)](
    things: tuple[Named, ...], ids: dict[str, str]
) -> tuple[Named, ...]:
    return tuple(replace(part, id=ids.get(part.id, part.id)) for part in things)


def _known_service(rows: Rows, node: str, given: str) -> str:
    """Return an instance's stored id. A drain outlives its instance, and keeps that spelling meanwhile."""
    alike = _spellings(rows.services, node, given)
    if not alike and rows.feature_level >= levels.DRAINS:
        records = rows.checks.select(_ALIKE, (fold(f"{node}\0{drain.RECORD}{given}"),))
        alike = list(drain.reasons(map(definition_of, records)))
    return _preferred(alike, given)


def _known_check(rows: Rows, node: str, given: str) -> str:
    return _preferred(_spellings(rows.checks, node, given), given)


def _spellings(table: Table[ServiceRow] | Table[CheckRow], node: str, given: str) -> list[str]:
    if not given or table.get(node, given) is not None:
        return [given]
    return list(map(str, table.column("id", _ALIKE, (fold(f"{node}\0{given}"),))))


def _preferred(alike: list[str], given: str) -> str:
    return given if given in alike or not alike else alike[0]
