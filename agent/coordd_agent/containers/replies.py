"""Parses the responses of Docker's API, which Podman implements too.

Only an inspection describes a container. The list of containers can lag behind events, and Podman
leaves out a container's health, its network mode and some of its ports there. So a `Summary` and an
event only say which container to inspect.

A response that lacks a field on which an address depends is an error. Each `read_` function raises
ValueError for an invalid response.
"""

import re
from collections.abc import Iterable, Mapping
from datetime import datetime
from ipaddress import ip_address
from typing import Annotated, NamedTuple

import msgspec

from coordd_agent.containers import registrator_labels

LABEL_PREFIX = "coordd."
LIVE_STATES = ("running", "paused")
"""The states in which a container has a network, which other containers may share."""
NOT_HEALTHY = ("starting", "unhealthy")


class Port(NamedTuple):
    number: int
    protocol: str


class Binding(NamedTuple):
    """A container's port that is published on the host."""

    port: Port
    host_ip: str
    host_port: int

    @property
    def is_loopback(self) -> bool:
        return bool(self.host_ip) and ip_address(self.host_ip).is_loopback


class Container(msgspec.Struct, frozen=True):
    """What an inspection has shown of a running or paused container."""

    id: str
    name: str
    image: str
    created: datetime
    started: datetime
    restarts: int
    """How often the restart policy has started the container since a command last did."""
    is_paused: bool
    health: str
    """Empty without a HEALTHCHECK."""
    labels: dict[str, str]
    """Only the labels that describe services."""
    ignored_variable: str
    """An environment variable that names a service although variables are not read, or ""."""
    network_mode: str
    addresses: dict[str, str]
    """The container's IP address on each network where it has one."""
    bindings: tuple[Binding, ...]
    mapped_ports: tuple[Port, ...]
    """The published and exposed ports of the container's network. The host's network has none."""
    exposed_ports: tuple[Port, ...]

    @property
    def network_owner(self) -> str:
        """Return the id or name of the container whose network this one uses, or ""."""
        mode, _, owner = self.network_mode.partition(":")
        return owner if mode == "container" else ""


class Summary(NamedTuple):
    """A row of the list of containers."""

    id: str
    names: list[str]
    """The container's own name, and those that links give it."""
    has_labels: bool
    is_paused: bool
    is_healthy: bool
    addresses: dict[str, str]
    host_ports: frozenset[int]

    def agrees_with(self, container: Container) -> bool:
        return (
            container.name in self.names
            and self.is_paused == container.is_paused
            and self.is_healthy == (container.health not in NOT_HEALTHY)
            and self.addresses == container.addresses
            and self.host_ports <= {binding.host_port for binding in container.bindings}
        )


class Network(NamedTuple):
    driver: str
    is_internal: bool


class Event(NamedTuple):
    container_id: str
    """Empty if the event does not say."""
    action: str
    """Such as `start`, `die` or `health_status`."""


_Id = Annotated[str, msgspec.Meta(pattern=r"\A[0-9A-Za-z][\w.:-]{0,127}\Z")]
"""An id becomes part of a request's path."""
_Time = Annotated[datetime, msgspec.Meta(tz=True)]
_PORT = re.compile(r"(\d{1,5})(?:/(.+))?", re.ASCII)


class _Endpoint(msgspec.Struct):
    ipv4: str = msgspec.field(default="", name="IPAddress")
    ipv6: str = msgspec.field(default="", name="GlobalIPv6Address")


class _HostPort(msgspec.Struct, rename="pascal"):
    host_ip: str
    host_port: str
    """Empty on a network that Docker routes instead of translating its addresses."""


class _NetworkSettings(msgspec.Struct, rename="pascal"):
    networks: dict[str, _Endpoint] | None
    ports: dict[str, list[_HostPort] | None] | None


class _Health(msgspec.Struct, rename="pascal"):
    status: str


class _State(msgspec.Struct, rename="pascal"):
    status: str
    started_at: _Time
    health: _Health | None = None


class _Config(msgspec.Struct, rename="pascal"):
    labels: dict[str, str] | None = None
    env: list[str] | None = None
    exposed_ports: dict[str, msgspec.Raw] | None = None


class _HostConfig(msgspec.Struct, rename="pascal"):
    network_mode: str


class _Inspection(msgspec.Struct, rename="pascal"):
    id: _Id
    name: str
    image: str
    created: _Time
    restart_count: int
    state: _State
    config: _Config
    host_config: _HostConfig
    network_settings: _NetworkSettings


class _Image(msgspec.Struct, rename="pascal"):
    config: _Config | None


class _ListedPort(msgspec.Struct, rename="pascal"):
    public_port: int = 0


class _ListedNetworks(msgspec.Struct, rename="pascal"):
    networks: dict[str, _Endpoint] | None = None


class _Identified(msgspec.Struct, rename="pascal"):
    id: _Id


class _Row(_Identified):
    names: list[str] | None = None
    state: str = ""
    labels: dict[str, str] | None = None
    ports: list[_ListedPort] | None = None
    network_settings: _ListedNetworks | None = None


class _Network(msgspec.Struct, rename="pascal"):
    name: str
    driver: str
    internal: bool


class _NetworkAttributes(msgspec.Struct):
    container: str = ""
    """In a container's event, this is one of its labels."""


class _Actor(msgspec.Struct, rename="pascal"):
    id: _Id = msgspec.field(name="ID")
    attributes: _NetworkAttributes | None = None


class _Event(msgspec.Struct, rename="pascal"):
    type: str
    action: str
    actor: _Actor


def read_inspection(content: bytes, *, reads_environment: bool) -> Container | None:
    """Return the container, or None if it is neither running nor paused."""
    reply = msgspec.json.decode(content, type=_Inspection)
    if reply.state.status not in LIVE_STATES:
        return None
    labels = _service_labels(reply.config.labels)
    variables = registrator_labels.from_environment(reply.config.env or ())
    naming = next(filter(registrator_labels.is_name, variables), "")
    # Variables become public metadata, and only a container that is set up for Registrator expects that.
    uses_variables = reads_environment and (naming or any(map(registrator_labels.is_name, labels)))
    ports = {port: bound or () for key, bound in (reply.network_settings.ports or {}).items() if (port := _port(key))}
    return Container(
        id=reply.id,
        name=reply.name.removeprefix("/"),
        image=reply.image,
        created=reply.created,
        started=reply.state.started_at,
        restarts=reply.restart_count,
        is_paused=reply.state.status == "paused",
        health=reply.state.health.status if reply.state.health else "",
        labels=variables | labels if uses_variables else labels,
        ignored_variable="" if reads_environment or labels else naming,
        network_mode=reply.host_config.network_mode,
        addresses=_addresses(reply.network_settings.networks),
        bindings=tuple(
            Binding(port, _checked(host.host_ip), int(host.host_port))
            for port in ports
            for host in ports[port]
            if host.host_port
        ),
        mapped_ports=tuple(ports),
        exposed_ports=_ports(reply.config.exposed_ports or ()),
    )


def read_image_ports(content: bytes) -> tuple[Port, ...]:
    config = msgspec.json.decode(content, type=_Image).config
    return _ports(config.exposed_ports or ()) if config else ()


def read_summaries(content: bytes, not_healthy: bytes) -> list[Summary]:
    """Combine the list of live containers with the list of those that are not healthy."""
    failing = {row.id for row in msgspec.json.decode(not_healthy, type=list[_Identified])}
    summaries = []
    for raw in msgspec.json.decode(content, type=list[msgspec.Raw]):
        try:
            row = msgspec.json.decode(raw, type=_Row)
        except ValueError:  # without details it agrees with no container, so it is inspected
            row = _Row(msgspec.json.decode(raw, type=_Identified).id)
        summaries.append(
            Summary(
                row.id,
                [name.removeprefix("/") for name in row.names or ()],
                has_labels=bool(_service_labels(row.labels)),
                is_paused=row.state == "paused",
                is_healthy=row.id not in failing,
                addresses=_addresses(row.network_settings.networks if row.network_settings else None),
                host_ports=frozenset(port.public_port for port in row.ports or () if port.public_port),
            )
        )
    return summaries


def read_networks(content: bytes) -> dict[str, Network]:
    """Return the networks by name."""
    return {row.name: Network(row.driver, row.internal) for row in msgspec.json.decode(content, type=list[_Network])}


def read_event(line: bytes) -> Event:
    """Return the event. One that can't be read still says that something has changed."""
    try:
        event = msgspec.json.decode(line, type=_Event)
        # The actor of a network's event is the network on Docker, and the container on Podman.
        attributes = event.actor.attributes
        connected = attributes.container if attributes and event.type == "network" else ""
        return Event(msgspec.convert(connected or event.actor.id, _Id), event.action.partition(":")[0])
    except ValueError:
        return Event("", "")


def _service_labels(labels: Mapping[str, str] | None) -> dict[str, str]:
    prefixes = (LABEL_PREFIX, registrator_labels.PREFIX)
    return {name: text for name, text in (labels or {}).items() if name.startswith(prefixes) and name not in prefixes}


def _addresses(endpoints: Mapping[str, _Endpoint] | None) -> dict[str, str]:
    return {name: ip for name, endpoint in (endpoints or {}).items() if (ip := endpoint.ipv4 or endpoint.ipv6)}


def _ports(keys: Iterable[str]) -> tuple[Port, ...]:
    return tuple(filter(None, map(_port, keys)))


def _port(text: str) -> Port | None:
    """Return a single port, or None. An image can expose any string, such as a range, which Docker ignores."""
    parts = _PORT.fullmatch(text)
    return Port(int(parts[1]), parts[2] or "tcp") if parts else None


def _checked(host_ip: str) -> str:
    return host_ip and str(ip_address(host_ip))
