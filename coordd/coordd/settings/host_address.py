"""Finds the addresses of this host: the one to listen at, and the one at which others reach it."""

import functools
import socket
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

from coordd.errors import ConfigError
from coordd.processes.log_output import Log
from coordd.resolver.hosts import LookUp, is_numeric, look_up, means_all
from coordd.settings.formats import split_address, with_port

_PAUSE_SECONDS = 1.0
_ROUTE_UP = 1


def await_own(address: str, log: Log, *, look_up: LookUp = look_up, pause: Callable[[float], None] = time.sleep) -> str:
    """Return the numeric address to listen at. If `address` has a name, that must mean this host.
    Name servers may learn a new address later than the host, so this waits for them, and logs
    that."""
    told = ""
    while True:
        try:
            found = _find_own(address, look_up)
        except ConfigError as error:
            if (reason := str(error)) != told:
                told = reason
                log.warning("can't listen yet", reason=reason, advice="correct the name, or listen at 0.0.0.0")
            pause(_PAUSE_SECONDS)
            continue
        if found != address and _is_loopback(found) and not address.startswith("localhost"):
            log.warning("listens for this host alone", name=address, address=found, advice="listen at 0.0.0.0")
        return found


def _find_own(address: str, look_up: LookUp) -> str:
    """Return the numeric address. Raises: ConfigError if the name does not mean this host."""
    if is_numeric(address):
        return address
    found = look_up(address)
    interfaces = _interface_addresses()
    own = [one for one in found if split_address(one)[0] in interfaces or _is_loopback(one)]
    if not own:
        raise ConfigError(f"{address} means {', '.join(found)}, which is not this host")
    return min(own, key=_is_loopback)


def reached_at(address: str) -> str:
    """Return where others reach a server that listens at `address`. For 0.0.0.0 and [::] this is
    the host's own address."""
    return with_port(find_host_address(), split_address(address)[1]) if means_all(address) else address


def seen_from_outside(address: str, named: Iterable[str]) -> str:
    """Return where others most likely reach a server of this host whose address was `address`.

    `named` are the hosts that the settings name for it. If one of them is an address of this host,
    it is better than that of the default interface, which may lead nowhere. An address that is
    still this host's stays, unless it is a loopback address or that of the default interface.
    """
    if not is_numeric(address):
        return address
    host, port = split_address(address)
    own, default = _interface_addresses(), outside_address()
    if host in own and is_reachable(host) and host != default:
        return address
    better = next((one for one in named if one in own and is_reachable(one)), default)
    if not better and host not in own:
        better = present_host_address()
    return with_port(better, port) if better and is_reachable(better) else address


@functools.cache
def find_host_address() -> str:
    """Do the same as `present_host_address`, but only once. Peers that see this host under another
    address use that one (`server/peers/addresses.py`)."""
    return present_host_address()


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
    return not number.is_loopback and not number.is_link_local


def present_host_address() -> str:
    """Return the IP address at which others most likely reach this host: that of the interface with
    the default route, or else of the first one, or 127.0.0.1."""
    by_interface = _addresses_by_interface()
    names = [*_default_interfaces(), *by_interface]
    found = [address for name in names for address in by_interface.get(name, ())]
    return next(filter(is_reachable, found), "127.0.0.1")


def outside_address() -> str:
    """Return the address of the interface with the default route, or "" if there is none."""
    by_interface = _addresses_by_interface()
    found = [address for name in _default_interfaces() for address in by_interface.get(name, ())]
    return next(filter(is_reachable, found), "")


def _default_interfaces(directory: Path = Path("/proc/self/net")) -> list[str]:
    """Return the interfaces with a default route, those for IPv4 and the preferred ones first."""
    found: list[tuple[int, int, str]] = []
    with suppress(OSError):
        for line in (directory / "route").read_text().splitlines()[1:]:
            name, to, _, flags, _, _, metric, mask = line.split()[:8]
            if int(to, 16) == int(mask, 16) == 0 and int(flags, 16) & _ROUTE_UP:
                found.append((4, int(metric), name))
    with suppress(OSError):
        for line in (directory / "ipv6_route").read_text().splitlines():
            to, length, _, _, _, metric, _, _, flags, name = line.split()
            if int(to, 16) == int(length, 16) == 0 and int(flags, 16) & _ROUTE_UP and name != "lo":
                found.append((6, int(metric, 16), name))
    return [name for _, _, name in sorted(found)]


def _is_loopback(address: str) -> bool:
    return ip_address(split_address(address)[0]).is_loopback


def _interface_addresses() -> set[str]:
    return {address for several in _addresses_by_interface().values() for address in several}


def _addresses_by_interface() -> dict[str, list[str]]:
    """Return the addresses of each interface, those of IPv4 first."""
    import psutil  # slow to load, and rarely needed

    families = (socket.AF_INET, socket.AF_INET6)
    return {
        name: [one.address for family in families for one in several if one.family == family]
        for name, several in psutil.net_if_addrs().items()
    }
