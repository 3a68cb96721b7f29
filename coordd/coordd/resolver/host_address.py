"""Determines this host's bind address and advertise address."""

import errno
import functools
import socket
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING

from coordd.errors import ConfigError
from coordd.resolver.hosts import LookUp, is_numeric, is_wildcard, look_up
from coordd.settings.formats import split_address, with_port

if TYPE_CHECKING:  # `coordctl members` needs no structlog
    from coordd.processes.log_output import Log

IP_FREEBIND = 15
"""Linux's option to bind an address that the host lacks. It needs no privilege, and applies to IPv6 sockets too."""
_RETRY_S = 1.0
_TABLES = Path("/proc/self/net")
_ROUTE_UP = 1


def await_bind_address(
    address: str, log: Log, *, look_up: LookUp = look_up, pause: Callable[[float], None] = time.sleep
) -> str:
    """Resolve `address` to a local IP address to listen on. At boot, DHCP or a VPN may assign the
    address late, and DNS may lag behind it. So this logs a warning and retries until the host has the
    address."""
    logged_reason = ""
    while True:
        try:
            resolved = _resolve_local(address, look_up)
            if not is_assigned(split_address(resolved)[0]):
                raise ConfigError(f"this host does not have the address {split_address(resolved)[0]}")
        except ConfigError as error:
            if (reason := str(error)) != logged_reason:
                logged_reason = reason
                log.warning(
                    "can't listen yet",
                    reason=reason,
                    advice="wait, correct the setting, or listen on 0.0.0.0",
                )
            pause(_RETRY_S)
            continue
        if resolved != address and _is_loopback(resolved) and not address.startswith("localhost"):
            log.warning("listening on loopback only", name=address, address=resolved, advice="listen on 0.0.0.0")
        return resolved


def _resolve_local(address: str, look_up: LookUp) -> str:
    """Return the numeric address. Raises: ConfigError if the name does not resolve to this host."""
    if is_numeric(address):
        return address
    resolved = look_up(address)
    interfaces = _interface_addresses()
    local = [
        candidate for candidate in resolved if split_address(candidate)[0] in interfaces or _is_loopback(candidate)
    ]
    if not local:
        raise ConfigError(f"{address} resolves to {', '.join(resolved)}, which is not this host")
    return min(local, key=_is_loopback)


def is_assigned(host: str) -> bool:
    """Return whether a socket can be bound to this IP address. The list of interfaces can't tell: it
    includes IPv6 addresses that are still tentative, and omits those that `ip_nonlocal_bind` allows."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0))
    except OSError as error:
        return error.errno != errno.EADDRNOTAVAIL  # the real socket reports other errors
    return True


def advertise_address(address: str) -> str:
    """Return the address to advertise for a bind address. 0.0.0.0 and [::] become this host's
    address."""
    return with_port(find_host_address(), split_address(address)[1]) if is_wildcard(address) else address


def readvertise_address(address: str, named: Iterable[str]) -> str:
    """Return the best address to advertise for a local server that used to advertise `address`.

    An address that still belongs to this host is kept, unless it is a loopback address or the
    default interface's. Otherwise a local address among `named`, the hosts configured for the
    server, is preferred to the default interface, which other servers may be unable to reach.
    """
    if not is_numeric(address):
        return address
    host, port = split_address(address)
    own, default = _interface_addresses(), default_route_address()
    if host in own and is_reachable(host) and host != default:
        return address
    better = next((candidate for candidate in named if candidate in own and is_reachable(candidate)), default)
    if not better and host not in own:
        better = current_host_address()
    return with_port(better, port) if better and is_reachable(better) else address


@functools.cache
def find_host_address() -> str:
    """Return `current_host_address()`, cached. Peers that see this host under another address use
    that one instead (`server/peers/addresses.py`)."""
    return current_host_address()


def source_towards(address: str) -> str:
    """Return the local address of a connection to this numeric address, or "". Nothing is sent."""
    if not is_numeric(address):
        return ""
    host, port = split_address(address)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((host, port))
        return str(probe.getsockname()[0])
    return ""


def is_reachable(address: str) -> bool:
    """Return whether other hosts may reach this address."""
    try:
        number = ip_address(address.partition("%")[0])
    except ValueError:  # a name
        return True
    number = getattr(number, "ipv4_mapped", None) or number
    return not number.is_loopback and not number.is_link_local


def current_host_address() -> str:
    """Return the IP address at which other hosts most likely reach this one. Prefer the interface
    with the default route, then the first interface, then 127.0.0.1."""
    by_interface = _addresses_by_interface()
    names = [*_default_interfaces(), *by_interface]
    addresses = [address for name in names for address in by_interface.get(name, ())]
    return next(filter(is_reachable, addresses), "127.0.0.1")


def default_route_address() -> str:
    """Return the address of the interface with the default route, or "" if there is none."""
    by_interface = _addresses_by_interface()
    addresses = [address for name in _default_interfaces() for address in by_interface.get(name, ())]
    return next(filter(is_reachable, addresses), "")


def _default_interfaces(directory: Path = _TABLES) -> list[str]:
    """Return the interfaces that have a default route, IPv4 first, then by metric."""
    routes: list[tuple[int, str]] = []
    with suppress(OSError):
        for line in (directory / "ipv6_route").read_text().splitlines():
            to, length, _, _, _, metric, _, _, flags, name = line.split()
            if int(to, 16) == int(length, 16) == 0 and int(flags, 16) & _ROUTE_UP and name != "lo":
                routes.append((int(metric, 16), name))
    return ipv4_default_interfaces(directory) + _by_metric(routes)


def ipv4_default_interfaces(directory: Path = _TABLES) -> list[str]:
    """Return the interfaces that have a default route for IPv4, by metric."""
    routes: list[tuple[int, str]] = []
    with suppress(OSError):
        for line in (directory / "route").read_text().splitlines()[1:]:
            name, to, _, flags, _, _, metric, mask = line.split()[:8]
            # An unreachable or blackhole route has the interface "*".
            if int(to, 16) == int(mask, 16) == 0 and int(flags, 16) & _ROUTE_UP and name != "*":
                routes.append((int(metric), name))
    return _by_metric(routes)


def _by_metric(routes: list[tuple[int, str]]) -> list[str]:
    """Keep the table's order among equal metrics, because the kernel uses the first route."""
    return [name for _, name in sorted(routes, key=lambda route: route[0])]


def interface_of(label: str) -> str:
    """Return the interface of an address label. psutil lists `eth0:1` as if it were an interface."""
    return label.partition(":")[0]


def _is_loopback(address: str) -> bool:
    return ip_address(split_address(address)[0]).is_loopback


def _interface_addresses() -> set[str]:
    return {address for addresses in _addresses_by_interface().values() for address in addresses}


def _addresses_by_interface() -> dict[str, list[str]]:
    """Return the addresses of each interface, IPv4 first."""
    import psutil  # slow to load, and rarely needed

    by_interface: dict[str, list[str]] = {}
    by_label = psutil.net_if_addrs()
    for family in (socket.AF_INET, socket.AF_INET6):
        for label, entries in by_label.items():
            addresses = by_interface.setdefault(interface_of(label), [])
            addresses += [entry.address for entry in entries if entry.family == family]
    return by_interface
