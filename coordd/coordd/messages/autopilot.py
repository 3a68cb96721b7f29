"""Settings of autopilot, which manages the cluster's servers automatically, as in Consul."""

from typing import Annotated

from coordd.messages.shapes import CommandOfLevel2, RecordShape, Wire
from coordd.messages.versioned_fields import since
from coordd.types import Index


class Autopilot(RecordShape, frozen=True):
    cleanup_dead_servers: bool = True
    """Remove a dead voter if it was replaced or has been dead for days, and enough healthy voters
    are left (`server/leader/autopilot.py`)."""
    last_contact_ms: int = 200
    """A server is unhealthy if the leader has not heard it for longer than this."""
    max_trailing_logs: int = 250
    """A server is unhealthy if it lacks more entries than this."""
    min_quorum: int = 0
    """Voters that must remain after a removal, but never fewer than three. If there are fewer,
    standbys become voters."""
    stabilization_ms: int = 10_000
    """How long the other servers must have been healthy before one is removed, and a standby before
    it becomes a voter."""
    disable_upgrade_migration: bool = False
    """Don't let a standby replace a voter only because it supports a higher feature level."""


class SetAutopilot(CommandOfLevel2, frozen=True, tag="oc"):
    settings: Autopilot
    cas: Index | None = None
    """Do this only if the modify index of the present settings equals this."""
    admit: Annotated[bool | None, since(7)] = None
    """Whether the leader adds new servers automatically (`server/leader/auto_join.py`). None leaves
    this unchanged, because Consul's clients write back only the settings that they know."""


class GetAutopilot(Wire, frozen=True, tag="qj"):
    """Return the settings. Result: AutopilotInfo. Permission: operator:read."""


class AutopilotInfo(Wire, frozen=True, tag="rj"):
    settings: Autopilot
    create_index: Index = 0
    """0 if the settings were never changed."""
    modify_index: Index = 0
    admit: bool = False
