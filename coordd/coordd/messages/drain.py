"""Drains: maintenance that the servers keep, whatever the drained host's agent does.

A drain of a node or of one instance consists of two checks:

- Its **record** is a passing node check, which only `SetDrain` creates or removes. It outlives the instance.
- Its **effect** is a critical check with Consul's id for maintenance, because proxies such as Fabio know no other.

The host's own maintenance has that id too. So the check with that id is absent, the *drain's version*, or a *local
version*: any other critical check of the same node or instance. A check of the type `session` counts as non-critical,
because a new session would make it passing.

| State | Begin the drain | End the drain | Write a local version | Remove or move the check, or make it non-critical |
|---|---|---|---|---|
| none | drained | none | local | as requested |
| local | both | local | local | as requested |
| drained: the record and the drain's version | drained | none | both | drained |
| both: the record and a local version | both | local | both | drained |

Deregistering an instance removes its check, but not its record, and registering it again gives the state *drained*.
Deregistering the node removes everything.
"""

from collections.abc import Iterable
from typing import Annotated

from coordd.messages.definition import NODE_MAINTENANCE, SERVICE_MAINTENANCE, CheckDefinition
from coordd.messages.shapes import CommandOfLevel17
from coordd.messages.versioned_fields import since

RECORD = "_drain:"
"""The id of a record. The instance's id follows, unless the whole node is drained."""
RECORD_TYPE = "drain"
EFFECT_NAME, EFFECT_TYPE = "Drained", "maintenance"
"""These tell the drain's version from a local one."""


class SetDrain(CommandOfLevel17, frozen=True, tag="cD"):
    """Drain a node or one of its instances. Result: Done, which is not `ok` if there was no drain to end.
    Permission: node:write.

    The leader refuses the command if the drain has another reason than `required_reason`. It never logs `force`
    and `if_reason`, because level 17 has no such fields.
    """

    node: str
    service_id: str = ""
    reason: str | None = None
    """None ends the drain."""
    force: Annotated[bool, since(17)] = False
    """Replace a drain that has another reason."""
    if_reason: Annotated[str | None, since(17)] = None
    """End the drain, or replace it with `force`, only if it has this reason."""

    def required_reason(self) -> str | None:
        """Return the reason that an existing drain must have, or None if any will do."""
        return self.if_reason if self.reason is None or self.force else self.reason

    def for_log(self) -> SetDrain:
        return SetDrain(self.node, self.service_id, self.reason)


def maintenance_id(service_id: str) -> str:
    return SERVICE_MAINTENANCE + service_id if service_id else NODE_MAINTENANCE


def record(service_id: str, reason: str) -> CheckDefinition:
    return CheckDefinition(RECORD + service_id, "Drain", "passing", notes=reason, type=RECORD_TYPE)


def effect(service_id: str, reason: str) -> CheckDefinition:
    """Return the drain's version of the check for maintenance."""
    return CheckDefinition(
        maintenance_id(service_id), EFFECT_NAME, "critical", service_id, notes=reason, type=EFFECT_TYPE
    )


def is_record(check: CheckDefinition) -> bool:
    return check.type == RECORD_TYPE and check.id.startswith(RECORD) and not check.service_id


def is_effect(check: CheckDefinition) -> bool:
    """Return whether this is the drain's version. Without a record it has no protection, and means nothing."""
    return check.name == EFFECT_NAME and check == effect(check.service_id, check.notes)


def is_local(check: CheckDefinition, service_id: str) -> bool:
    """Return whether a check with the id `maintenance_id(service_id)` is a local version. The state also
    excludes checks of the type `session`, which agents don't have."""
    return (check.status, check.service_id) == ("critical", service_id) and not is_effect(check)


def reasons(checks: Iterable[CheckDefinition]) -> dict[str, str]:
    """Return the reason of each drain among one node's checks, by the instance's id, or by "" for the node."""
    return {check.id.removeprefix(RECORD): check.notes for check in checks if is_record(check)}
