"""Notes on checks that were written to the catalog for a monitor such as consul-esm. No agent runs them."""

import json
from collections.abc import Iterable

from coordd.messages.query import CheckInfo, Health, ServiceHealth
from coordd_cli.core.call import Call
from coordd_cli.core.explanations import MAX_EXPLAINED, optional_read

MONITOR = "consul-esm"
"""The service name under which that program registers itself by default."""
ADVICE = 'to have agents run such checks, see "Hosts without an agent" in docs/services.md'
_TARGETS = ("HTTP", "TCP", "UDP", "GRPC", "H2PING")


def needs_monitor(definition: object) -> bool:
    """Return whether a check's `Definition` has a target. Agents never publish the targets of their checks."""
    return isinstance(definition, dict) and any(definition.get(name) for name in _TARGETS)


def unmonitored_notes(call: Call, checks: Iterable[CheckInfo]) -> list[str]:
    """Name the checks that need a monitor, unless a passing monitor is visible. Only such checks cause a request."""
    statuses = {(info.node, info.check.id): info.check.status for info in checks if needs_monitor(_definition(info))}
    if not statuses:
        return []
    monitors = optional_read(call, ServiceHealth(MONITOR), Health)
    if monitors and any(entry.status == "passing" for entry in monitors.entries):
        return []
    notes = [
        f"{node}: no agent runs the check {check_id}, so it stays {status} unless another program updates it"
        for (node, check_id), status in list(statuses.items())[:MAX_EXPLAINED]
    ]
    if omitted := len(statuses) - len(notes):
        notes.append(f"and {omitted} more that no agent runs")
    return [*notes, ADVICE]


def _definition(info: CheckInfo) -> object:
    try:
        return json.loads(info.definition) if info.definition else None
    except ValueError, RecursionError:
        return None
