"""Derives services from a container's labels.

    coordd.name=web               a service field, as in a file in `services_dir`
    coordd.port=8080              the port inside the container
    coordd.network=front          the network whose address is registered (`addresses.py`)
    coordd.meta.rack=7            a metadata key
    coordd.check.http=/health     a check setting; a path is relative to the service's address
    coordd.check.tcp=true         for tcp, udp, grpc and h2ping, true means the service's address
    coordd.9090.name=admin        a field for one of several ports

Registrator's labels are supported too (`registrator_labels.py`). If a container has both, `coordd.`
wins.

**TCP and UDP.** A port published for both protocols yields two services with the same name. A UDP
port's service has the tag `udp`. One of the two gets the check, and the other an alias of it, so
that they leave DNS together.

**HEALTHCHECK.** While the engine reports a container as starting or unhealthy, its services get an
extra, critical check.
"""

import re
import shlex
from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple

import msgspec

from coordd.errors import ConfigError, CoorddError
from coordd.messages.check import CheckSpec
from coordd.messages.durations import parse_duration
from coordd.services.check_kinds import KINDS, MAX_DURATION_MS, SETTINGS, kinds_of
from coordd.services.service import PORTS, SERVICE
from coordd.settings.config import build, from_string
from coordd.settings.passwords import mask_text
from coordd_agent.containers import registrator_labels
from coordd_agent.containers.addresses import Attachment, Endpoint
from coordd_agent.containers.replies import LABEL_PREFIX, NOT_HEALTHY, Container
from coordd_agent.services.registrations import HEALTHCHECK_NAME, MAX_SERVICES, ServiceWithChecks, with_named_checks
from coordd_agent.services.services_files import from_table
from coordd_agent.settings import ServiceTable

_LABEL = re.compile(re.escape(LABEL_PREFIX) + r"(?:(\d{1,5})\.)?(.+)")
_UDP = "udp"
_COMMA = re.compile(r"(?<!\\),")
_FIELDS = {field.name: field for field in SERVICE if field.is_native}
_AT_OWN_ADDRESS = ("tcp", "udp", "grpc", "h2ping")
_KIND_SETTINGS = frozenset(name for kind in KINDS for name in (kind.field, *kind.options))
"""The check settings that only some kinds read."""
_FALSE = ("", "0", "false", "no", "off")


class Description(NamedTuple):
    services: tuple[ServiceWithChecks, ...] = ()
    error: str = ""
    """Why some or all of the container's services are missing."""


class _LabelledPort(NamedTuple):
    number: int
    """0 for a service without a port."""
    labels: dict[str, str]
    own_labels: Collection[str]
    """The names in `labels` that were given for this port, and not for all ports."""


def describe(container: Container, attachment: Attachment, node_address: str) -> Description:
    """Return a container's services. An invalid label leaves out all of them, and a port that can't
    be reached only its own."""
    services: list[ServiceWithChecks] = []
    error = ""
    try:
        for labelled in _labelled_ports(container):
            port, labels = labelled.number, labelled.labels
            network = labels.pop("network", "")
            protocols = attachment.published.get(port, {}).keys()
            for protocol in ("tcp", _UDP) if protocols == {"tcp", _UDP} else ("",):
                endpoint = attachment.endpoint(port, protocol, network)
                if endpoint is None and labels.get("address"):
                    endpoint = Endpoint(labels["address"], port)
                if endpoint is None:
                    error = error or attachment.why_unreachable(port, network)
                    continue
                is_udp = protocol == _UDP or (set(protocols) or _exposed_protocols(container, port)) == {_UDP}
                # On the host's network, a program that listens only on loopback must fail its check.
                host = (labels.get("address") or node_address) if attachment.on_host else endpoint.address
                services.append(_service(container, labelled, endpoint, host or "localhost", protocol, is_udp=is_udp))
    except (CoorddError, ValueError) as invalid:
        return Description(error=str(invalid))
    return Description(tuple(services), error)


def false_ignore_label(labels: Mapping[str, str]) -> str:
    """Return an `ignore` label whose value reads as false, or "". It hides its service all the same."""
    for label, text in labels.items():
        if text.lower() in _FALSE and any("ignore" in fields for fields in _labels_by_port({label: text}).values()):
            return label
    return ""


def _labelled_ports(container: Container) -> Iterator[_LabelledPort]:
    """Yield each port that has a service, with its labels: the ports that the labels name, or else
    the published or exposed ones. Raises: ConfigError."""
    by_port = _labels_by_port(container.labels)
    common = by_port.pop(0, {})
    if "ignore" in common:
        return
    ports = set(by_port)
    chosen = _number(common.pop("port")) if "port" in common else None
    if chosen is None and "name" in common:
        published = {binding.port.number for binding in container.bindings if not binding.is_loopback}
        ports |= published or {port.number for port in container.mapped_ports or container.exposed_ports}
        if len(ports) > 1 and len(by_port) <= 1 and not container.mapped_ports:
            chosen = next(iter(by_port), 0)  # the plain name resolves too, which users of the host's network rely on
    if chosen is not None:
        ports.add(chosen)
    if len(ports) > MAX_SERVICES:
        raise ConfigError(f"the container has more than {MAX_SERVICES} ports: choose one with coordd.port")
    described = {port: common | by_port.get(port, {}) for port in sorted(ports) or [0]}
    if not any("name" in entry for entry in described.values()):
        raise ConfigError("no label names the service: add coordd.name")
    for port, labels in described.items():
        if "ignore" in labels or "name" not in labels:
            continue
        if len(described) > 1 and port != chosen and "name" not in by_port.get(port, {}):
            labels["name"] += f"-{port}"
        yield _LabelledPort(port, labels, by_port.get(port, {}).keys())


def _exposed_protocols(container: Container, number: int) -> set[str]:
    return {protocol for port, protocol in (*container.mapped_ports, *container.exposed_ports) if port == number}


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


def _service(
    container: Container, labelled: _LabelledPort, endpoint: Endpoint, host: str, protocol: str, *, is_udp: bool
) -> ServiceWithChecks:
    """Return the service for one port, with its check at `host`. `protocol` is only set if the port
    is published for both TCP and UDP."""
    port, labels, _ = labelled
    address, reached = endpoint
    checked_port = reached or _port_to_check(container, labels)
    fields, check, meta = _read_labels(container, labelled, host, checked_port)
    if not check and (label := registrator_labels.empty_check_label(container.labels, port)):
        raise ConfigError(f"{label} is empty: give it a value, add another check, or remove the label")
    values = {"address": address} | fields
    values |= {"id": _service_id(container, port, protocol), "port": reached}
    if is_udp and _UDP not in values.get("tags", ()):
        values["tags"] = [*values.get("tags", ()), _UDP]
    checked_protocol = _UDP if check.get(_UDP) else "tcp"
    if check and protocol not in ("", checked_protocol):
        check = _alias_check(values["id"], _service_id(container, port, checked_protocol), check)
    values |= {"meta": meta} if meta else {}
    values |= {"checks": [check]} if check else {}
    try:
        service = from_table(build(ServiceTable, values, ""))
    except ConfigError as error:
        raise ConfigError(str(error).removeprefix(": ")) from None
    if container.health in NOT_HEALTHY:
        checks = (*service.checks, _healthcheck(values["id"], container.health))
        service = msgspec.structs.replace(service, checks=checks)
    return with_named_checks(msgspec.structs.replace(service, container=container.name))


def _read_labels(
    container: Container, labelled: _LabelledPort, host: str, port: int
) -> tuple[dict[str, Any], dict[str, Any], dict[str, str]]:
    """Return a service's fields, the settings of its check at `host` and `port`, and its metadata."""
    _, labels, own_labels = labelled
    target = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    fields: dict[str, Any] = {}
    check: dict[str, Any] = {}
    own_check: dict[str, Any] = {}
    meta: dict[str, str] = {}
    for name, text in registrator_labels.with_check(labels, container.name, host, port).items():
        part, _, key = name.partition(".")
        if part == "check" and key:
            setting, value = _check_setting(key, text, target)
            check[setting] = value
            if name in own_labels:
                own_check[setting] = value
        elif part == "meta" and key:
            meta[key] = text
        elif name == PORTS.name:  # they would be registered without the mapping of published ports
            raise ConfigError("labels can't define named ports: give each port a service, as in coordd.9090.name=admin")
        else:
            fields[name] = from_string(_FIELDS[name].kind, text) if name in _FIELDS else text
    if "tags" in labels:
        fields["tags"] = [tag.strip().replace("\\,", ",") for tag in _COMMA.split(labels["tags"]) if tag.strip()]
    return fields, _without_general_kind(check, own_check), meta


def _service_id(container: Container, port: int, protocol: str) -> str:
    return f"container:{container.name}" + (f":{port}" if port else "") + (f":{_UDP}" if protocol == _UDP else "")


def _port_to_check(container: Container, labels: Mapping[str, str]) -> int:
    """Return the port at which a service without one is checked: an HTTP check's default port if that
    is exposed, or else the lowest exposed port of the check's protocol, or else 0."""
    translated = registrator_labels.with_check(labels, container.name, "", 0)
    wanted = _UDP if translated.get("check.udp") else "tcp"
    exposed = {number for number, protocol in container.exposed_ports if protocol == wanted}
    url = translated.get("check.http", "")
    default = 443 if url.startswith("https:") else 80
    return default if url and default in exposed else min(exposed, default=0)


def _without_general_kind(check: dict[str, Any], own_check: Mapping[str, Any]) -> dict[str, Any]:
    """Drop the general settings that a port's kind of check does not read, if the port's own labels
    select another kind than the labels for all ports."""
    own_kinds = kinds_of(own_check.get)
    if not own_kinds or len(kinds_of(check.get)) == 1:
        return check
    unused = _KIND_SETTINGS - {*own_check, *own_kinds[0].options}
    return {name: value for name, value in check.items() if name not in unused}


def _alias_check(service_id: str, checked_id: str, check: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of a check that mirrors the service `checked_id`, which has `check`."""
    initial = {"status": check["status"]} if "status" in check else {}
    return {"id": f"service:{service_id}:alias", "alias": checked_id, **initial}


def _healthcheck(service_id: str, health: str) -> CheckSpec:
    """Return the check of a container that is not healthy. It is never updated, only removed. Its id
    is its own, because a check inherits the result of an earlier one with the same id."""
    check_id = f"service:{service_id}:healthcheck"
    return CheckSpec(id=check_id, name=HEALTHCHECK_NAME, notes=health, ttl_ms=MAX_DURATION_MS, status="critical")


def _check_setting(name: str, text: str, target: str) -> tuple[str, Any]:
    """Convert a check label to the setting that a service file would have. Raises: ConfigError."""
    try:
        if f"{name}_ms" in SETTINGS:
            return f"{name}_ms", parse_duration(text) // 10**6
        if name == "script":
            return name, shlex.split(text)
    except ValueError as error:
        raise ConfigError(f"check.{name} = {mask_text(text)!r}: {error}") from None
    if name == "http" and text.startswith("/"):
        return name, f"http://{target}{text}"
    if name in _AT_OWN_ADDRESS and text == "true":
        return name, target
    return name, from_string(SETTINGS[name].kind, text) if name in SETTINGS else text
