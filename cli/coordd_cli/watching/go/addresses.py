"""Find this host's addresses for Consul's settings and templates, which may have expressions:

    {{ GetPrivateInterfaces | include "type" "IPv4" | attr "address" }}

Each of the `_functions` takes the list of interfaces that comes out of the one before.
"""

import ipaddress
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, TypeAlias

from coordd.expressions.patterns import compile_pattern
from coordd.resolver.host_address import interface_of, ipv4_default_interfaces
from coordd.settings.config import is_ip
from coordd_cli.watching.go.go_evaluation import Evaluation
from coordd_cli.watching.go.go_template import TemplateError, parse

_LOCAL_ONLY = "loopback|link-local unicast"

_Network: TypeAlias = ipaddress.IPv4Network | ipaddress.IPv6Network


def _networks(text: str) -> list[_Network]:
    return [ipaddress.ip_network(cidr) for cidr in text.split()]


_NOT_FORWARDED = _networks(
    "0.0.0.0/8 127.0.0.0/8 169.254.0.0/16 192.0.0.0/24 192.0.2.0/24 198.51.100.0/24 203.0.113.0/24 240.0.0.0/4 "
    "::1/128 ::/128 ::ffff:0:0/96 2001:db8::/32 2001:10::/28 fe80::/10"
)
_PRIVATE = _networks(
    "10.0.0.0/8 100.64.0.0/10 172.16.0.0/12 192.88.99.0/24 192.168.0.0/16 198.18.0.0/15 64:ff9b::/96 100::/64 2001::/23 "
    "2002::/16 fc00::/7"
)
"""Networks of RFC 6890 that routers forward, such as private ones."""


class Interface(NamedTuple):
    name: str
    address: str
    mask: str = ""
    """Empty if only the address is known."""
    is_default: bool = False
    """Whether the default route leads to this interface."""
    is_up: bool = True

    @property
    def network(self) -> ipaddress.IPv4Interface | ipaddress.IPv6Interface:
        mask = self.mask if ":" not in self.mask else str(int(ipaddress.ip_address(self.mask)).bit_count())
        return ipaddress.ip_interface(f"{self.address}/{mask}" if mask else self.address)

    def is_in(self, networks: Iterable[_Network]) -> bool:
        return any(self.network.ip in network for network in networks)


def interfaces() -> Iterator[Interface]:
    """Yield the interfaces of this host, those with IPv4 addresses first."""
    import psutil

    default, states = ipv4_default_interfaces()[:1], psutil.net_if_stats()
    addresses = [(interface_of(label), entry) for label, several in psutil.net_if_addrs().items() for entry in several]
    for family in (socket.AF_INET, socket.AF_INET6):
        for name, entry in addresses:
            if entry.family == family:
                # psutil's `isup` also requires a carrier, which a bridge without containers lacks.
                is_up = name not in states or "up" in states[name].flags.split(",")
                yield Interface(name, entry.address.partition("%")[0], entry.netmask or "", name in default, is_up)


def find_address(text: str, known: list[Interface]) -> str:
    """Return the address that a setting means: the setting itself, or what its template finds. An
    empty setting means the first private IPv4 address, as in Consul. Raises: ValueError if there is
    no such address."""
    address = text.strip()
    if not address:
        private = [nic for nic in known if nic.network.version == 4 and nic.network.ip.is_private]
        address = _attribute("address", _sorted("default", _chosen("flags", _LOCAL_ONLY, private, wanted=False)))
    else:
        address = render(address, known).strip()
    if not address:
        raise ValueError("no interface of this host has such an address; give one with --address")
    if not all(is_ip(word.strip("[]")) for word in address.split()):
        raise ValueError("it is not an IP address")
    if len(address.split()) > 1:
        raise ValueError("it has several addresses; give one with --address")
    return address.strip("[]")


def render(text: str, known: Sequence[Interface]) -> str:
    """Return a setting with its templates rendered. Raises: ValueError."""
    try:
        return fill_in(text, known) if "{{" in text else text
    except TemplateError as error:
        raise ValueError(f"invalid template, {error}; pass the address with --address") from error


def fill_in(template: str, known: Sequence[Interface]) -> str:
    """Render the template for these interfaces. Raises: TemplateError."""
    return Evaluation(parse(template), _functions(known)).text()


# --- the functions --------------------------------------------------------------------------------------------------------


def _functions(known: Sequence[Interface]) -> Mapping[str, Callable[..., Any]]:
    in_order = sorted(known, key=lambda nic: (not nic.is_default, *_order(nic)))
    usable = [nic for nic in in_order if nic.is_up and not nic.is_in(_NOT_FORWARDED)]
    private = [nic for nic in usable if nic.is_in(_PRIVATE)]
    public = [nic for nic in usable if nic not in private]

    def named(pattern: str) -> list[Interface]:
        return sorted(_chosen("name", pattern, known), key=_order)

    def forwardable_first(nics: list[Interface]) -> list[Interface]:
        return sorted(nics, key=lambda nic: nic.is_in(_NOT_FORWARDED))

    return {
        "GetAllInterfaces": lambda: list(known),
        "GetDefaultInterfaces": lambda: [nic for nic in known if nic.is_default],
        "GetPrivateInterfaces": lambda: private,
        "GetPublicInterfaces": lambda: public,
        "GetPrivateIP": lambda: _attribute("address", private),
        "GetPrivateIPs": lambda: _joined("address", " ", private),
        "GetPublicIP": lambda: _attribute("address", public),
        "GetPublicIPs": lambda: _joined("address", " ", public),
        "GetInterfaceIP": lambda pattern: _attribute("address", forwardable_first(named(pattern))),
        "GetInterfaceIPs": lambda pattern: _joined("address", " ", named(pattern)),
        "include": _chosen,
        "exclude": partial(_chosen, wanted=False),
        "sort": _sorted,
        "unique": lambda name, nics: list({_attribute(name, nic): nic for nic in reversed(nics)}.values())[::-1],
        "limit": lambda most, nics: nics[:most],
        "offset": lambda first, nics: nics[first:],
        "attr": _attribute,
        "Attr": _attribute,
        "join": _joined,
    }


def _order(nic: Interface) -> tuple[int, int]:
    """Return the key by which IPv4 comes before IPv6, and large networks before small ones."""
    return nic.network.version, nic.network.network.prefixlen


_SORTED: Mapping[str, Callable[[Interface], Any]] = {
    "address": lambda nic: (nic.network.version, nic.network.ip),
    "default": lambda nic: not nic.is_default,
    "name": lambda nic: nic.name,
    "private": lambda nic: not nic.is_in(_PRIVATE),
    "size": lambda nic: nic.network.network.prefixlen,
    "type": lambda nic: nic.network.version,
}


def _sorted(by: str, nics: list[Interface]) -> list[Interface]:
    for clause in reversed(by.lower().split(",")):
        name = clause.strip()
        nics = sorted(nics, key=_SORTED[name.lstrip("+-")], reverse=name.startswith("-"))
    return nics


_FLAGS: Mapping[str, Callable[[Interface], bool]] = {
    "up": lambda nic: nic.is_up,
    "down": lambda nic: not nic.is_up,
    "forwardable": lambda nic: not nic.is_in(_NOT_FORWARDED),
    "loopback": lambda nic: nic.network.ip.is_loopback,
    "multicast": lambda nic: nic.network.ip.is_multicast,
    "link-local unicast": lambda nic: nic.network.ip.is_link_local,
    "unspecified": lambda nic: nic.network.ip.is_unspecified,
    "global unicast": lambda nic: (
        not (nic.network.ip.is_loopback or nic.network.ip.is_link_local or nic.network.ip.is_multicast)
    ),
}
_CHOICES: Mapping[str, Callable[[str, Interface], bool]] = {
    "name": lambda pattern, nic: compile_pattern(pattern).matches(nic.name),
    "address": lambda pattern, nic: compile_pattern(pattern).matches(nic.address),
    "network": lambda network, nic: nic.is_in([ipaddress.ip_network(network, strict=False)]),
    "size": lambda bits, nic: nic.network.network.prefixlen == int(bits),
    "type": lambda kind, nic: kind.lower() in ("ip", f"ipv{nic.network.version}"),
    **dict.fromkeys(("flag", "flags"), lambda flag, nic: _FLAGS[flag.lower()](nic)),
    **dict.fromkeys(("rfc", "rfcs"), lambda number, nic: nic.is_in(_RFCS[number])),
}
_RFCS: Mapping[str, list[_Network]] = {
    "1918": _networks("10.0.0.0/8 172.16.0.0/12 192.168.0.0/16"),
    "4193": _networks("fc00::/7"),
    "6598": _networks("100.64.0.0/10"),
    "6890": [*_PRIVATE, *_NOT_FORWARDED],
}


def _chosen(by: str, values: str, nics: Iterable[Interface], *, wanted: bool = True) -> list[Interface]:
    matches = _CHOICES[by.lower()]
    parts = [values] if by.lower() in ("name", "address") else values.split("|")
    return [nic for nic in nics if any(matches(part, nic) for part in parts) == wanted]


_ATTRIBUTES: Mapping[str, Callable[[Interface], Any]] = {
    "address": lambda nic: nic.address,
    "name": lambda nic: nic.name,
    "network": lambda nic: nic.network.network.network_address,
    "netmask": lambda nic: nic.network.netmask,
    "mask_bits": lambda nic: nic.network.network.prefixlen,
    "broadcast": lambda nic: nic.network.network.broadcast_address,
    "size": lambda nic: nic.network.network.num_addresses,
    "type": lambda nic: f"IPv{nic.network.version}",
    "string": lambda nic: str(nic.network) if nic.mask else nic.address,
}


def _attribute(name: str, nics: Interface | Sequence[Interface]) -> str:
    """Return an attribute of an interface, or of the first one in a list. Raises: KeyError."""
    nic = nics if isinstance(nics, Interface) else next(iter(nics), None)
    return "" if nic is None else str(_ATTRIBUTES[name.lower()](nic))


def _joined(name: str, between: str, nics: Iterable[Interface]) -> str:
    return between.join(_attribute(name, nic) for nic in nics)
