"""Client-side load balancing: which service a host name selects, and which instance gets a request.

The names are a subset of those that an agent serves over DNS:

    stock.service.coord                 the instances of stock
    v2.stock.service.coord              those with the tag v2
    stock.service.admin.port.coord      those with a port named admin, at that port
"""

import random
import re
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from coordd.errors import InvalidError
from coordd.messages.query import HealthEntry

MAX_ATTEMPTS = 3
AVOID_S = 10.0
"""For how long an endpoint is avoided after a failure, which its health check shows only later."""
_MAX_AVOIDED = 1024
_MAX_NAME_LENGTH = 253
_LABEL = r"[a-z0-9_-]{1,63}"
_SELECTOR = re.compile(
    rf"(?:(?P<tag>[^.]+(?:\.[^.]+)*)\.)?(?P<service>(?!_){_LABEL})\.service(?:\.(?P<port_name>{_LABEL})\.port)?"
)


class Selector(NamedTuple):
    """The instances that a host name stands for. All fields are in lower case."""

    service: str
    tag: str = ""
    port_name: str = ""

    def __str__(self) -> str:
        tag = f" with the tag {self.tag!r}" if self.tag else ""
        port = f" {'and' if tag else 'with'} a port named {self.port_name!r}" if self.port_name else ""
        return f"service {self.service!r}{tag}{port}"


class Endpoint(NamedTuple):
    host: str
    port: int | None
    """None for the default port of the URL's scheme."""

    def __str__(self) -> str:
        return authority(self.host, self.port)


def authority(address: str, port: int | None) -> str:
    """Return an address and a port as a URL has them."""
    host = f"[{address}]" if ":" in address and not address.startswith("[") else address
    return f"{host}:{port}" if port else host


def normalize(name: str) -> str:
    return name.lower().rstrip(".")


class Names:
    """The host names that stand for services: all names in `domains`, and the bare names in `services`."""

    def __init__(self, domains: Iterable[str], services: Iterable[str]) -> None:
        """Raises: InvalidError."""
        self._domains = sorted(map(normalize, domains), key=len, reverse=True)  # one may end with another
        self.services = frozenset(map(normalize, services))
        for domain in self._domains:
            if not re.fullmatch(rf"{_LABEL}(\.{_LABEL})*", domain):
                raise InvalidError(f"invalid domain {domain!r} in domains: expected a name such as 'coord'")
        for service in self.services:
            if not re.fullmatch(_LABEL, service):
                raise InvalidError(f"invalid name {service!r} in services: expected a name such as 'stock'")

    def parse(self, host: str) -> Selector | None:
        """Return what a host name selects, or None for a name that belongs to DNS. Raises: InvalidError
        for a name in one of the domains that selects no service."""
        name = normalize(host)
        if name in self.services:
            return Selector(name)
        if (domain := self._domain_of(name)) is None:
            return None
        if len(name) > _MAX_NAME_LENGTH or not (match := _SELECTOR.fullmatch(name.removesuffix(f".{domain}"))):
            raise InvalidError(f"unsupported name: expected [TAG.]SERVICE.service[.PORT_NAME.port].{domain}")
        return Selector(**match.groupdict(""))

    def endpoints(self, instances: Iterable[HealthEntry], port_name: str, port: int | None) -> tuple[Endpoint, ...]:
        """Return the distinct endpoints of the instances that have the named port. `port` replaces their ports.
        An instance whose address is in one of the domains is left out, because that name must not reach DNS."""
        endpoints = []
        for instance in instances:
            own_port = _port_of(instance, port_name)
            host = instance.address.removeprefix("[").removesuffix("]")
            if own_port is not None and host and self._domain_of(normalize(host)) is None:
                endpoints.append(Endpoint(host, port or own_port or None))
        return tuple(dict.fromkeys(endpoints))

    def _domain_of(self, name: str) -> str | None:
        return next((domain for domain in self._domains if f".{name}".endswith(f".{domain}")), None)


def _port_of(instance: HealthEntry, name: str) -> int | None:
    if not name:
        return instance.port
    return next((number for key, number in instance.ports.items() if key.lower() == name), None)


class Balancer:
    """Chooses endpoints at random, and avoids those that have failed recently. Threads share it without
    a lock: a race can only lose the record of a failure."""

    def __init__(self) -> None:
        self._avoided_until: dict[Endpoint, float] = {}

    def choose(self, endpoints: Sequence[Endpoint], tried: Collection[Endpoint], now: float) -> Endpoint | None:
        """Return an endpoint that is not in `tried`, or None. An avoided endpoint is the last resort,
        and of several the one that failed first."""
        if not endpoints:
            return None
        avoided_until = self._avoided_until
        drawn = random.choice(endpoints)  # noqa: S311  spreads load, guards nothing
        if drawn not in tried and avoided_until.get(drawn, now) <= now:
            return drawn
        untried = [endpoint for endpoint in endpoints if endpoint not in tried]
        random.shuffle(untried)
        return min(untried, key=lambda endpoint: max(now, avoided_until.get(endpoint, now)), default=None)

    def record_failure(self, endpoint: Endpoint, now: float) -> None:
        others = [(other, until) for other, until in self._avoided_until.items() if until > now and other != endpoint]
        self._avoided_until = dict([*others, (endpoint, now + AVOID_S)][-_MAX_AVOIDED:])


def may_retry(method: str, *, has_connected: bool, is_body_consumed: bool) -> bool:
    """Return whether a request that got no response may go to another instance."""
    return not is_body_consumed and (not has_connected or method in ("GET", "HEAD"))
