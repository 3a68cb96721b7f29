"""Parses DNS names into lookups, without consulting the catalog.

`parse` follows Consul's grammar. The rightmost keyword (`service`, `node`, `addr` …) decides. The
labels before it name the thing, and those after it the datacenter, in upper or lower case:

    web.service.coord               ServiceLookup: the service web
    v2.web.service.dc1.coord        ServiceLookup: its instances in dc1 with the tag v2
    _web._v2.service.coord          the same, in the form of SRV names (RFC 2782)
    web.service.http.port.coord     ServiceLookup: its instances that have a port named http
    host1.node.coord                NodeLookup
    nearest-db.query.coord          QueryLookup: a prepared query
    0a000001.addr.coord             AddressLookup: 10.0.0.1
    1.0.0.10.in-addr.arpa           ReverseLookup: 10.0.0.1
    service.coord                   InnerName: has no records, but there are names below it
    www.example.com                 Outside
"""

import ipaddress
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address
from typing import NamedTuple, TypeAlias

from coordd_agent.dns.records import SRV, Name

# `virtual` is a keyword although such names are not answered. As in Consul, `web.service.virtual.coord` is not the
# service `web` in a datacenter called `virtual`.
_KINDS = frozenset({"service", "connect", "virtual", "ingress", "node", "query", "addr"})
_UNSUPPORTED_KINDS = frozenset({"virtual", "ingress"})
_PORT = "port"


class ServiceLookup(NamedTuple):
    service: str
    tag: str
    """The tag that instances must have, or "" for all instances."""
    domain: str
    mesh: bool = False
    """Whether to return the instances that represent the service in a service mesh: its proxies, or
    the service itself if it needs none."""
    datacenter: str = ""
    """A remote datacenter, or "" for the local one."""
    port: str = ""
    """The named port that instances must have, or "" for their main port."""


class NodeLookup(NamedTuple):
    node: str
    domain: str
    datacenter: str = ""


class QueryLookup(NamedTuple):
    query: str
    """Name or id of a prepared query."""
    domain: str
    datacenter: str = ""


class AddressLookup(NamedTuple):
    address: IPv4Address | IPv6Address | None
    """None if the hex label has an invalid length."""
    domain: str


class ReverseLookup(NamedTuple):
    address: IPv4Address | IPv6Address | None
    """None if the name below `arpa` is malformed."""
    domain: str


class InnerName(NamedTuple):
    """An empty non-terminal (RFC 8020), such as `service.coord`: it has subdomains but no records."""

    domain: str


class Unknown(NamedTuple):
    """A name in our domains that can't exist."""

    domain: str


class Outside(NamedTuple):
    """A name in none of our domains."""


Lookup: TypeAlias = (
    ServiceLookup | NodeLookup | QueryLookup | AddressLookup | ReverseLookup | InnerName | Unknown | Outside
)


def split_name(domain: str) -> tuple[str, ...]:
    """Split a name into its labels: `Service.Example.` becomes ("service", "example")."""
    return tuple(domain.lower().rstrip(".").split("."))


def labels_of(name: Name) -> list[bytes]:
    labels, position = [], 0
    while length := name[position]:
        labels.append(name[position + 1 : position + 1 + length])
        position += 1 + length
    return labels


def parse(
    name: Sequence[bytes],
    qtype: int,
    domains: Sequence[str],
    datacenter: str,
    joined_name: Callable[[str], str | None] = lambda _: "",
) -> Lookup:
    """Parse a name's labels into a lookup. `domains` lists the primary domain first, without trailing dots.

    `joined_name` is `Views.joined_name`. It is only called for an ambiguous name: `web.service.node.port`
    means a port named `node`, unless there is a datacenter named `port`.
    """
    try:
        labels = tuple(label.decode("ascii").lower() for label in name)
    except UnicodeDecodeError:
        # No registered name is non-ASCII, but the domain still determines the response.
        labels = tuple(label.decode("latin-1").lower() for label in name)
    is_arpa = labels[-1:] == ("arpa",)
    if is_arpa and labels[-2:-1] in (("in-addr",), ("ip6",)):
        return ReverseLookup(_reverse_address(labels), domains[0])
    for domain, suffix in _suffixes(tuple(domains)):
        if labels[-len(suffix) :] == suffix:
            return _parse_in_domain(labels[: -len(suffix)], qtype, domain, datacenter.lower(), joined_name)
    return ReverseLookup(None, domains[0]) if is_arpa else Outside()


@lru_cache(maxsize=4)
def names_of_node(node: str, node_id: str, address: str, domains: tuple[str, ...], datacenter: str) -> frozenset[str]:
    """Return the lower-case names that always resolve to this node. Service names may resolve to any host."""
    prefixes = [f"{name.lower()}.node" for name in (node, node_id) if name]
    with suppress(ValueError):
        prefixes.append(f"{ipaddress.ip_address(address).packed.hex()}.addr")
    suffixes = "", f".{datacenter.lower()}", f".{datacenter.lower()}.dc"
    return frozenset(f"{prefix}{suffix}.{domain}" for prefix in prefixes for suffix in suffixes for domain in domains)


@lru_cache
def _suffixes(domains: tuple[str, ...]) -> list[tuple[str, tuple[str, ...]]]:
    """Return each domain with its labels, longer ones first, because one may end with another."""
    return [(domain, split_name(domain)) for domain in sorted(domains, key=len, reverse=True)]


def _parse_in_domain(
    labels: tuple[str, ...], qtype: int, domain: str, datacenter: str, joined_name: Callable[[str], str | None]
) -> Lookup:
    if not all(label.isascii() and label.isprintable() and "." not in label for label in labels):
        return Unknown(domain)
    if labels in ((), (datacenter,), ("dc",), (datacenter, "dc")):
        return InnerName(domain)
    lookup = _parse_keyword(labels, qtype, domain, datacenter)
    if _PORT not in labels or (of_port := _parse_port(labels, qtype, domain, datacenter)) is None:
        return lookup
    if isinstance(lookup, ServiceLookup | QueryLookup | NodeLookup) and lookup.datacenter == _PORT:
        return of_port if joined_name(_PORT) == "" else lookup
    return of_port if isinstance(lookup, Unknown) else lookup


def _parse_port(labels: tuple[str, ...], qtype: int, domain: str, datacenter: str) -> Lookup | None:
    """Parse `….service.NAME.port[.DC[.dc]]` or one of its empty non-terminals. Return None for other names.

    `DC.dc` may precede the port instead, and SRV questions may omit `service`.
    """
    for index in reversed(range(len(labels))[-3:]):
        left, right = labels[:index], labels[index + 1 :]
        if labels[index] != _PORT:
            continue
        if len(left) < 2 and _datacenter(right) in ("", datacenter):
            return InnerName(domain)
        if left[-2:-1] == ("service",):
            lookup = _parse_kind("service", left[:-2], right, domain, datacenter)
        elif left[-4:-1:2] == ("service", "dc") and not right:
            lookup = _parse_kind("service", left[:-4], left[-3:-1], domain, datacenter)
        elif qtype == SRV and len(left) == 3 and left[0].startswith("_") and left[1].startswith("_"):
            lookup = _parse_kind("service", left[:-1], right, domain, datacenter)
        else:
            continue
        return lookup._replace(port=left[-1]) if isinstance(lookup, ServiceLookup) else lookup
    return None


def _parse_keyword(labels: tuple[str, ...], qtype: int, domain: str, datacenter: str) -> Lookup:
    for index in range(len(labels) - 1, -1, -1):
        if labels[index] in _KINDS:
            return _parse_kind(labels[index], labels[:index], labels[index + 1 :], domain, datacenter)
        if qtype == SRV and labels[index].startswith("_") and index:
            # SRV questions may omit the keyword: `_web._tcp.coord`.
            return _parse_kind("service", labels[: index + 1], labels[index + 1 :], domain, datacenter)
    return Unknown(domain)


def _parse_kind(kind: str, left: tuple[str, ...], right: tuple[str, ...], domain: str, datacenter: str) -> Lookup:
    if kind in _UNSUPPORTED_KINDS:
        return Unknown(domain)
    if kind == "addr" and left:
        return _address(left, domain)
    remote = _datacenter(right)
    if remote == datacenter:
        remote = ""
    if kind == "node" and left and remote is not None:
        return NodeLookup(".".join(left), domain, remote)
    if remote is None or (kind == "query" and len(right) > 1):
        return Unknown(domain)
    if not left or (kind in ("service", "query") and left == ("_tcp",)):
        return InnerName(domain) if not remote else Unknown(domain)
    return _service(kind, left, domain)._replace(datacenter=remote)


def _datacenter(right: tuple[str, ...]) -> str | None:
    """Parse the labels after the keyword: return DC for `DC` or `DC.dc`, and "" for no labels.

    Return None for anything else. The caller must not ignore such labels.
    """
    if len(right) == 2 and right[1] == "dc":
        return right[0]
    if len(right) <= 1:
        return "".join(right)
    return None


def _service(kind: str, left: tuple[str, ...], domain: str) -> ServiceLookup | QueryLookup:
    if kind == "connect":
        return ServiceLookup(left[-1], "", domain, mesh=True)  # tags are ignored
    if kind == "query":
        in_srv_form = len(left) > 1 and left[0].startswith("_") and left[-1] == "_tcp"
        return QueryLookup(".".join(left[:-1])[1:] if in_srv_form else ".".join(left), domain)
    if len(left) == 2 and left[0].startswith("_") and left[1].startswith("_"):
        tag = left[1][1:]
        return ServiceLookup(left[0][1:], "" if tag == "tcp" else tag, domain)
    # All labels before the service name form one tag. Tags may contain dots, but service names
    # can't.
    return ServiceLookup(left[-1], ".".join(left[:-1]), domain)


def _address(left: tuple[str, ...], domain: str) -> Lookup:
    digits = left[0]
    if len(left) != 1:
        return Unknown(domain)
    if len(digits) // 2 not in (4, 16):
        return AddressLookup(None, domain)
    try:
        packed = bytes.fromhex(digits)
    except ValueError:
        return Unknown(domain)
    if len(packed) * 2 != len(digits):  # `fromhex` ignores blanks
        return Unknown(domain)
    return AddressLookup(ipaddress.ip_address(packed), domain)


def _reverse_address(labels: tuple[str, ...]) -> IPv4Address | IPv6Address | None:
    try:
        if labels[-2:-1] == ("in-addr",) and len(labels) == 6:
            return IPv4Address(".".join(reversed(labels[:4])))
        if labels[-2:-1] == ("ip6",) and len(labels) == 34 and all(len(label) == 1 for label in labels[:32]):
            return IPv6Address(bytes.fromhex("".join(reversed(labels[:32]))))
    except ValueError:
        pass
    return None
