"""Derives services from container labels in a Docker or Podman container list.

    coordd.name=web               a service field, as in a file in `services_dir`
    coordd.port=8080              the port inside the container
    coordd.meta.rack=7            a metadata key
    coordd.check.http=/health     a check setting; a path is relative to the service's address
    coordd.check.tcp=true         for tcp, udp, grpc and h2ping, true means the service's address
    coordd.9090.name=admin        a field for one of several ports

Registrator's labels are supported too (`registrator_labels.py`). If a container has both, `coordd.`
wins.

**TCP and UDP.** A port published for both protocols yields two services with the same name. The UDP
one has the tag `udp`.

**Shared networks.** A container that uses another's network (`network_mode: service:vpn`) is
reached through that container's addresses and ports.

**HEALTHCHECK.** While the engine reports a container as unhealthy, its services get an extra,
critical check.
"""

import re
import shlex
from collections.abc import Iterator, Mapping
from ipaddress import ip_address
from typing import Any, NamedTuple

import msgspec

from coordd.errors import ConfigError, CoorddError
from coordd.messages.check import CheckSpec
from coordd.messages.durations import parse_duration
from coordd.messages.validation import is_unspecified
from coordd.services.check_kinds import MAX_DURATION_MS, SETTINGS
from coordd.services.service import SERVICE
from coordd.settings.config import build, from_string
from coordd_agent.services import registrator_labels
from coordd_agent.services.registrations import ServiceWithChecks, with_named_checks
from coordd_agent.services.services_files import from_table
from coordd_agent.settings import ServiceTable

MAX_CONTAINERS = 1_000
_LABEL = re.compile(r"coordd\.(?:(\d{1,5})\.)?(.+)")
_UDP = "udp"
_SWARM_INGRESS = "ingress"
"""The network through which Docker Swarm publishes ports. Containers are not reachable on it."""
_COMMA = re.compile(r"(?<!\\),")
_FIELDS = {field.name: field for field in SERVICE if field.is_native}
_AT_OWN_ADDRESS = ("tcp", "udp", "grpc", "h2ping")


_UNHEALTHY = "(unhealthy)"
_HEALTHCHECK = CheckSpec(
    name="HEALTHCHECK of the container", notes="unhealthy", ttl_ms=MAX_DURATION_MS, status="critical"
)
"""The check for an unhealthy container. It is never updated, only removed when the container
recovers."""


class Port(msgspec.Struct, frozen=True, rename="pascal"):
    private_port: int
    public_port: int = 0
    """0 if the port is not published."""
    ip: str = msgspec.field(default="", name="IP")
    type: str = "tcp"

    @property
    def is_published(self) -> bool:
        """Return whether other hosts can reach the port. One on a loopback address is only for this host."""
        return self.public_port > 0 and not (self.ip and ip_address(self.ip).is_loopback)


class Network(msgspec.Struct, frozen=True, rename="pascal"):
    ipv4: str = msgspec.field(default="", name="IPAddress")
    ipv6: str = msgspec.field(default="", name="GlobalIPv6Address")


class NetworkSettings(msgspec.Struct, frozen=True, rename="pascal"):
    networks: dict[str, Network] | None = None


class HostConfig(msgspec.Struct, frozen=True, rename="pascal"):
    network_mode: str = ""


class Container(msgspec.Struct, frozen=True, rename="pascal"):
    names: list[str]
    id: str = ""
    status: str = ""
    """Such as `Up 5 minutes (unhealthy)`. Only the health suffix is kept, because the rest changes
    constantly."""
    host_config: HostConfig = HostConfig()
    state: str = ""
    created: int = 0
    labels: dict[str, str] | None = None
    ports: list[Port] | None = None
    shared_ports: list[Port] | None = None
    network_settings: NetworkSettings = NetworkSettings()

    @property
    def name(self) -> str:
        """Return the container's own name. Its other names come from container links."""
        return min(self.names, key=lambda name: name.count("/"), default="").removeprefix("/")

    @property
    def is_unhealthy(self) -> bool:
        return self.status == _UNHEALTHY


def read_containers(content: bytes) -> tuple[list[Container], dict[str, str]]:
    """Return the running containers that have service labels, oldest first, and the errors of
    skipped containers by name. Raises: msgspec.MsgspecError if the content is not a list."""
    labelled, errors = [], {}
    running: dict[str, Container] = {}
    for number, row in enumerate(msgspec.json.decode(content, type=list[msgspec.Raw])):
        try:
            container = msgspec.json.decode(row, type=Container)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            errors[f"number {number}"] = f"its description can't be read: {error}"
            continue
        if container.state == "running":
            running |= dict.fromkeys((container.id, container.name), container)
            if _labels_by_port(container.labels or {}):
                labelled.append(
                    msgspec.structs.replace(
                        container, status=_UNHEALTHY if container.status.endswith(_UNHEALTHY) else ""
                    )
                )
    labelled = [_with_shared_network(container, running) for container in labelled]
    labelled.sort(key=lambda container: (container.created, container.name))
    if len(labelled) > MAX_CONTAINERS:
        reason = f"{MAX_CONTAINERS} other containers have labels, which is the limit"
        errors[labelled[MAX_CONTAINERS].name] = reason + ", nor is any newer one"
    return labelled[:MAX_CONTAINERS], errors


def _with_shared_network(container: Container, running: Mapping[str, Container]) -> Container:
    """Give a container that uses another container's network that container's addresses and
    published ports."""
    mode, _, other = container.host_config.network_mode.partition(":")
    if mode != "container" or (owner := running.get(other)) is None:
        return container
    return msgspec.structs.replace(container, network_settings=owner.network_settings, shared_ports=owner.ports)


class Described(NamedTuple):
    container: Container
    services: tuple[ServiceWithChecks, ...] = ()
    error: str = ""


def describe_all(content: bytes, known: Mapping[str, Described]) -> tuple[dict[str, Described], dict[str, str]]:
    """Return each listed container's services, and the errors of skipped containers, both by name.

    Unchanged containers are reused from `known`, the previous result, because describing one takes
    0.4 ms. Raises: msgspec.MsgspecError if the content is not a list.
    """
    containers, errors = read_containers(content)
    described = {}
    for container in containers:
        before = known.get(container.name)
        described[container.name] = (
            before if before is not None and before.container == container else _describe(container)
        )
    return described, errors


def _describe(container: Container) -> Described:
    try:
        return Described(container, tuple(services_of(container)))
    except (CoorddError, ValueError) as error:
        return Described(container, error=str(error))


def services_of(container: Container) -> Iterator[ServiceWithChecks]:
    """Yield a service for each port that the labels name, or else for each published or exposed
    port. Raises: ConfigError or InvalidError, which names the invalid label."""
    by_port = _labels_by_port(container.labels or {})
    common = by_port.pop(0, {})
    if "ignore" in common:
        return
    ports = set(by_port)
    chosen = _number(common.pop("port")) if "port" in common else None
    if chosen is not None:
        ports.add(chosen)
    elif "name" in common:
        known = container.ports or ()
        ports |= {entry.private_port for entry in known if entry.is_published} or {
            entry.private_port for entry in known
        }
    described = {port: common | by_port.get(port, {}) for port in sorted(ports) or [0]}
    if not any("name" in entry for entry in described.values()):
        raise ConfigError("no label names the service: add coordd.name")
    for port, labels in described.items():
        if "ignore" in labels or "name" not in labels:
            continue
        if len(described) > 1 and port != chosen and "name" not in by_port.get(port, {}):
            labels["name"] += f"-{port}"
        types = {binding.type for binding in _published(container, port)}
        if types == {"tcp", _UDP}:
            yield _service(container, port, labels, "tcp")
            yield _service(container, port, labels, _UDP)
        else:
            yield _service(container, port, labels)


def _published(container: Container, port: int) -> list[Port]:
    """Return the host bindings that publish this container port."""
    ports = [*(container.ports or ()), *(container.shared_ports or ())]
    return [binding for binding in ports if binding.private_port == port and binding.is_published]


def _labels_by_port(labels: Mapping[str, str]) -> dict[int, dict[str, str]]:
    """Group label values by port and field name. Port 0 applies to all ports."""
    by_port: dict[int, dict[str, str]] = {}
    for port, name, text in registrator_labels.read(labels):
        by_port.setdefault(port, {})[name] = text
    for label, text in labels.items():
        if (parts := _LABEL.fullmatch(label)) is not None:
            by_port.setdefault(int(parts[1] or 0), {})[parts[2]] = text
    return by_port


def _number(text: str) -> int:
    if not re.fullmatch(r"\d{1,5}", text, re.ASCII):
        raise ConfigError(f"port = {text!r}: must be a port number")
    return int(text)


def _service(container: Container, port: int, labels: Mapping[str, str], protocol: str = "") -> ServiceWithChecks:
    """Return the service for one port. `protocol` is only set if the port is published for both TCP
    and UDP."""
    address, reached = _external_address(container, port, protocol)
    host = address or "localhost"
    target = f"[{host}]:{reached}" if ":" in host else f"{host}:{reached}"
    values: dict[str, Any] = {"address": address}
    check: dict[str, Any] = {}
    meta: dict[str, str] = {}
    for name, text in registrator_labels.with_check(labels, container.name, host, reached).items():
        part, _, key = name.partition(".")
        if part == "check" and key:
            setting, value = _check_setting(key, text, target)
            check[setting] = value
        elif part == "meta" and key:
            meta[key] = text
        else:
            values[name] = from_string(_FIELDS[name].kind, text) if name in _FIELDS else text
    if "tags" in labels:
        values["tags"] = [tag.strip().replace("\\,", ",") for tag in _COMMA.split(labels["tags"]) if tag.strip()]
    values |= {"id": f"container:{container.name}" + (f":{port}" if port else ""), "port": reached}
    if protocol == _UDP:
        values |= {"id": f"{values['id']}:{_UDP}", "tags": [*values.get("tags", ()), _UDP]}
    if protocol and (_UDP in check) != (protocol == _UDP):
        check = {}  # the check targets the other protocol's port
    values |= {"meta": meta} if meta else {}
    values |= {"checks": [check]} if check else {}
    try:
        service = from_table(build(ServiceTable, values, ""))
    except ConfigError as error:
        raise ConfigError(str(error).removeprefix(": ")) from None
    if container.is_unhealthy:
        service = msgspec.structs.replace(service, checks=(*service.checks, _HEALTHCHECK))
    return with_named_checks(msgspec.structs.replace(service, container=container.name))


def _external_address(container: Container, port: int, protocol: str) -> tuple[str, int]:
    """Return the address ("" for the host's) and port at which this container port is reachable. A
    container without its own address uses the host's network."""
    for binding in _published(container, port):
        if protocol in ("", binding.type):
            return "" if is_unspecified(binding.ip) else binding.ip, binding.public_port
    by_name = container.network_settings.networks or {}
    networks = [by_name[name] for name in sorted(by_name, key=lambda name: name == _SWARM_INGRESS)]
    return next((ip for network in networks for ip in (network.ipv4, network.ipv6) if ip), ""), port


def _check_setting(name: str, text: str, target: str) -> tuple[str, Any]:
    """Convert a check label to the setting that a service file would have. Raises: ConfigError."""
    try:
        if f"{name}_ms" in SETTINGS:
            return f"{name}_ms", parse_duration(text) // 10**6
        if name == "script":
            return name, shlex.split(text)
    except ValueError as error:
        raise ConfigError(f"check.{name} = {text!r}: {error}") from None
    if name == "http" and text.startswith("/"):
        return name, f"http://{target}{text}"
    if name in _AT_OWN_ADDRESS and text == "true":
        return name, target
    return name, from_string(SETTINGS[name].kind, text) if name in SETTINGS else text
