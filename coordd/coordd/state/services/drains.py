"""Applies drains, and keeps other commands from undoing them. `messages/drain.py` has the table of states."""

from collections.abc import Iterable, Sequence

from coordd.messages import drain, levels
from coordd.messages.command import CheckDefinition, Done
from coordd.messages.definition import in_maintenance
from coordd.messages.drain import RECORD, RECORD_TYPE, SetDrain
from coordd.messages.refusals import Invalid, NotFound, Refused
from coordd.messages.validation import check_refusal
from coordd.state.events import timeline
from coordd.state.limits import refuse_for
from coordd.state.rows import Rows
from coordd.state.services import check_rows, health
from coordd.state.services.check_rows import drain_reason
from coordd.state.topics import fold, prefix_range

MAX_SPARED_S = 30 * 86_400
MAX_RECORDS = 256
"""The drains of one node. They outlive their instances, so nothing else bounds them."""


def apply(rows: Rows, command: SetDrain) -> Done:
    node, service_id = command.node, command.service_id
    if rows.nodes.get(node) is None:
        raise Refused(NotFound.UNKNOWN_NODE, node[:64])
    before = drain_reason(rows, node, service_id)
    present = rows.checks.get(node, drain.maintenance_id(service_id))
    is_effect = present is not None and check_rows.is_drain(rows, present)
    if command.reason is None:
        if before is None:
            return Done(rows.index, ok=False)
        _note(rows, command, "drain ended")
        effects = [drain.maintenance_id(service_id)] if is_effect else []
        health.remove_checks(rows, node, (*effects, RECORD + service_id))  # without its record, an effect is not known
        return Done(rows.index)
    if service_id and rows.services.get(node, service_id) is None:
        raise Refused(NotFound.UNKNOWN_INSTANCE, node, service_id[:64])
    checks = [drain.record(service_id, command.reason), drain.effect(service_id, command.reason)]
    for check in checks:
        refuse_for(check_refusal(check, rows.feature_level))
    if before is None and _count(rows, node) >= MAX_RECORDS:
        raise Refused(Invalid.TOO_MANY_DRAINS, node, MAX_RECORDS)
    if before != command.reason:
        _note(rows, command, "drained")
    is_local = (
        not is_effect and present is not None and (present.status, present.service_id) == ("critical", service_id)
    )
    if health.put_checks(rows, node, checks[:1] if is_local else checks):
        rows.touch("node", fold(node))
    return Done(rows.index)


def _count(rows: Rows, node: str) -> int:
    where, bounds = prefix_range("id", RECORD)
    tail = f"WHERE node = ? AND {where} AND type = ? AND service_id = ''"
    return rows.checks.scalar("count(*)", tail, (node, *bounds, RECORD_TYPE))


def _note(rows: Rows, command: SetDrain, what: str) -> None:
    node, service = command.node, rows.services.get(command.node, command.service_id) if command.service_id else None
    kind, name = ("service", command.service_id) if command.service_id else ("node", node)
    timeline.note(rows, kind, name, what, node=node, service=service.name if service else "", text=command.reason or "")


def guarded(
    rows: Rows,
    node: str,
    checks: Sequence[CheckDefinition],
    removed: Sequence[str],
    services: Iterable[str],
    *,
    by_agent: bool,
) -> tuple[Sequence[CheckDefinition], Sequence[str]]:
    """Return the checks to write and the ids to remove, in place of those of a command that registers `services`.

    An agent's command leaves records alone, because anti-entropy up to 0.8 removes every check that it does not know.
    Raises: Refused if another command would create, change or remove a record.
    """
    if rows.feature_level < levels.DRAINS:
        return checks, removed
    registered = dict.fromkeys(services)

    def recorded(check_id: str) -> str | None:
        return drain_reason(rows, node, check_id.removeprefix(RECORD)) if check_id.startswith(RECORD) else None

    def required(check_id: str) -> CheckDefinition | None:
        """Return the drain's version of this check, if its node or instance is drained."""
        if (service_id := in_maintenance(check_id)) is None or (reason := drain_reason(rows, node, service_id)) is None:
            return None
        has_owner = not service_id or service_id in registered or rows.services.get(node, service_id) is not None
        return drain.effect(service_id, reason) if has_owner else None

    new = (drain.maintenance_id(id_) for id_ in registered if rows.services.get(node, id_) is None)
    effects = {id_: effect for id_ in (*new, *removed) if (effect := required(id_))}
    kept = [id_ for id_ in removed if id_ not in effects and recorded(id_) is None]
    touches_record, written = any(recorded(id_) is not None for id_ in removed), []
    for check in checks:
        if (reason := recorded(check.id)) is not None or drain.is_record(check):
            touches_record |= reason is None or check != drain.record(check.id.removeprefix(RECORD), reason)
        elif effect := required(check.id):
            effects[check.id] = check if (check.status, check.service_id) == ("critical", effect.service_id) else effect
        else:
            written.append(check)
    if touches_record and not by_agent:
        raise Refused(Invalid.RECORD_OF_DRAIN)
    return [*written, *effects.values()], kept


def delays_reaping(rows: Rows, node: str, time: int) -> bool:
    """Return whether the whole node is drained, and has been silent for less than `MAX_SPARED_S` at this replicated
    time. Hosts are often drained and then terminated. Only the leader decides by this."""
    since = rows.check_times.get(node, health.SERF_HEALTH)
    return drain_reason(rows, node, "") is not None and since is not None and time - since.since < MAX_SPARED_S * 10**9
