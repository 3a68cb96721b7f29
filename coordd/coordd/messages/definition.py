"""Services and checks as they are registered. All of this can also be imported from `command.py`."""

from collections.abc import Iterable
from typing import Literal, TypeAlias, get_args

from coordd.messages.shapes import RecordShape as _Record

CheckStatus: TypeAlias = Literal["passing", "warning", "critical"]
_STATUSES = (*get_args(CheckStatus), "maintenance")

NODE_MAINTENANCE, SERVICE_MAINTENANCE = "_node_maintenance", "_service_maintenance:"
"""Ids of the checks that stand for maintenance, as in Consul. A service's id follows the second."""


def severity(status: str) -> int:
    """Return a rank for a status. Of several checks the one with the highest rank decides.
    `maintenance` is a status that Consul's API derives from certain checks."""
    return _STATUSES.index(status)


def worst_of(statuses: Iterable[str]) -> str:
    return max(statuses, key=severity, default="passing")


def in_maintenance(check_id: str) -> str | None:
    """Return the id of the service that this check puts into maintenance, or "" for the whole host.
    Returns None for any other check."""
    if check_id == NODE_MAINTENANCE:
        return ""
    service_id = check_id.removeprefix(SERVICE_MAINTENANCE)
    return service_id if service_id and service_id != check_id else None


FieldValue: TypeAlias = str | int | bool | tuple[str, ...] | dict[str, str]


# Clients of all versions read `ServiceDefinition` and `CheckDefinition`, so they never get another field.
class ServiceDefinition(_Record, frozen=True):
    """One instance of a service."""

    id: str
    name: str
    tags: tuple[str, ...] = ()
    address: str = ""
    """If empty, the address of the node."""
    port: int = 0
    meta: dict[str, str] = {}
    tagged_addresses: dict[str, tuple[str, int]] = {}
    weight_passing: int = 1
    weight_warning: int = 1
    enable_tag_override: bool = False


class CheckDefinition(_Record, frozen=True):
    """A check with its present status. Without a `service_id` it is a check of the node, and counts
    for all services there."""

    id: str
    name: str
    status: CheckStatus = "critical"
    service_id: str = ""
    output: str = ""
    notes: str = ""
    type: str = ""
    """The kind of check (http, tcp, ttl, …), for display."""
    interval: str = ""
    timeout: str = ""


class ServiceDetails(_Record, frozen=True):
    """More fields of a service, which replies have in `ServiceInfo`."""

    id: str
    """Id of a service in the same command."""
    kind: str = ""
    """As in Consul's API, such as "connect-proxy"; "" for an ordinary service."""
    mesh_for: str = ""
    """Service for which this instance works in a mesh: the destination of a proxy, or its own name."""
    mesh: str = ""
    """JSON text of an object with `Proxy`, `Connect`, `SocketPath` and `Locality` of Consul's API."""


# These are the fields in `coordd.services` that the original structs lack. Adding one needs neither a feature
# level nor a column.
class LaterFields(_Record, frozen=True):
    """Extension fields of a node, service or check, such as `zone`."""

    thing: Literal["node", "service", "check"]
    id: str
    """Id of a service or check in the same command; "" for the node."""
    values: dict[str, FieldValue] = {}
    """Values by field name, without those that are the default."""


class CheckDetails(_Record, frozen=True):
    """More fields of a check, which replies have in `CheckInfo`."""

    id: str
    """Id of a check in the same command."""
    definition: str = ""
    """JSON text of the object that Consul's API shows as `Definition`."""


class AgentRun(_Record, frozen=True):
    """One run of an agent's process, which can own a node (`state/services/ownership.py`)."""

    id: str
    """Generated when the process starts."""
    before: tuple[str, ...] = ()
    """Earlier runs with the same data directory, starting with the last one that the catalog
    knows."""
    insists: bool = False
    """The agent learned that another run owns its node, but is still alive. A delayed command from
    an exited run never sets this."""
