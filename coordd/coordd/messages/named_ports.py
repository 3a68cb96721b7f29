"""Named ports of a service, such as `http` and `metrics`.

They are stored in the extension field `ports` as strings, `("http=8080=default", "metrics=9090")`,
because an extension field can't hold a map of numbers. Service files and `--named-port` use the
same syntax. Every output shows objects instead.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from coordd.messages.validation import MAX_PORT

FIELD = "ports"
MAX_PORTS = 64
"""Per instance. This keeps the ports well below the size limit of all extension fields."""
_NAME = re.compile(r"[A-Za-z0-9_-]{1,63}")
_SYNTAX = re.compile(r"([^=]*)=([0-9]{1,9})(=default)?")


class ServicePort(NamedTuple):
    name: str
    port: int
    default: bool = False

    def encode(self) -> str:
        return f"{self.name}={self.port}{'=default' if self.default else ''}"

    def find_error(self) -> str | None:
        if not _NAME.fullmatch(self.name):
            return f"the port name {self.name!r:.70} must have 1 to 63 letters, digits, hyphens or underscores"
        if not 1 <= self.port <= MAX_PORT:
            return f"the port {self.name} must be from 1 to {MAX_PORT}, not {self.port}"
        return None


def _parse(text: object) -> ServicePort | None:
    parts = _SYNTAX.fullmatch(text) if isinstance(text, str) else None
    return ServicePort(parts[1], int(parts[2]), bool(parts[3])) if parts else None


def syntax_error(text: str) -> str | None:
    port = _parse(text)
    return f"{text!r:.100} is not NAME=PORT or NAME=PORT=default" if port is None else port.find_error()


def ports_of(later: Mapping[str, Any]) -> list[ServicePort]:
    """Return the ports in a service's extension fields. Invalid entries are skipped, because
    earlier releases have stored any value."""
    texts = later.get(FIELD)
    if not isinstance(texts, list | tuple):
        return []
    return usable(filter(None, map(_parse, texts[:MAX_PORTS])))[0]


def usable(ports: Iterable[ServicePort]) -> tuple[list[ServicePort], str | None]:
    """Return the ports that can be stored, and the first problem, if any.

    Of several ports with one name, the first is kept. Only the first default stays a default.
    """
    kept: dict[str, ServicePort] = {}
    problem, has_default = None, False
    for port in ports:
        if len(kept) == MAX_PORTS:
            problem = problem or f"a service can have at most {MAX_PORTS} named ports"
            break
        if error := port.find_error():
            problem = problem or error
        elif port.name.lower() in kept:
            problem = problem or f"the port name {port.name} is used twice"
        elif port.default and has_default:
            problem = problem or f"only one port can be the default, but {port.name} is a second one"
            kept[port.name.lower()] = port._replace(default=False)
        else:
            kept[port.name.lower()] = port
            has_default |= port.default
    return list(kept.values()), problem


def default_port(ports: Sequence[ServicePort]) -> int:
    """Return the number of the default port, or else of the first one, or else 0."""
    return next((port for port in ports if port.default), ports[0]).port if ports else 0


def ports_error(texts: Sequence[str], port: int = 0) -> str | None:
    """Return why a service can't have these named ports together with `port`, or None."""
    if error := next(filter(None, map(syntax_error, texts)), None):
        return error
    ports, problem = usable(filter(None, map(_parse, texts)))
    if problem is None and ports and port not in (0, default_port(ports)):
        return f"port {port} is not the default named port; list it among the named ports, as in main={port}=default"
    return problem


def consul_ports(later: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the ports in a service's extension fields as Consul's objects."""
    return [{"Name": name, "Port": port, "Default": default} for name, port, default in ports_of(later)]
