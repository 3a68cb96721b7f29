"""Builds DNS records, and defines the protocol's constants with their RFC names.

A `Name` is a domain name in uncompressed wire format. Nodes and services have no records if DNS
can't represent their names, as with `a..b` or a label of 64 characters.
"""

import ipaddress
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from ipaddress import IPv4Address, IPv6Address
from struct import Struct
from typing import NamedTuple, TypeAlias

from coordd.settings.config import is_host
from coordd_agent.settings import SoaSettings

A, NS, CNAME, SOA, PTR, TXT, AAAA, SRV, OPT = 1, 2, 5, 6, 12, 16, 28, 33, 41
AXFR, ANY = 252, 255
QUERY, NOTIFY = 0, 4
RCODES = ("NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED")
NOERROR, FORMERR, SERVFAIL, NXDOMAIN, NOTIMP, REFUSED = range(len(RCODES))
CLIENT_SUBNET = 8

RECORD_FIELDS = Struct("!HHIH")
"""Type, class, TTL and length of the data. They follow a record's name."""
OPTION_FIELDS = Struct("!HH")
"""Code and length of an option in an OPT record."""

MAX_NAME = 255

_SRV = Struct("!HHH")
_SOA = Struct("!IIIII")

_MAX_MEMO_BYTES = 8 * 1024 * 1024
"""For each memoized function. It holds about 30,000 ordinary names or addresses."""
_MEMO_ENTRY_BYTES = 128

Name: TypeAlias = bytes


class ResourceRecord(NamedTuple):
    owner: Name
    type: int
    ttl: int
    data: bytes
    target: Name = b""
    """The name at the end of the data, if there is one. It is stored separately because it may be compressed."""


class _Memo[T](dict[str, T]):
    """A function's results, which are cleared once they exceed `_MAX_MEMO_BYTES`. Unlike with `LruCache`, a hit
    runs no Python code, and an answer may need thousands."""

    def __init__(self, function: Callable[[str], T]) -> None:
        self._function = function
        self._bytes = 0

    def __missing__(self, text: str) -> T:
        if self._bytes > _MAX_MEMO_BYTES:
            self.clear()
            self._bytes = 0
        result = self[text] = self._function(text)
        self._bytes += sys.getsizeof(text) + sys.getsizeof(result) + _MEMO_ENTRY_BYTES
        return result


def _memoized[T](function: Callable[[str], T]) -> Callable[[str], T]:
    return _Memo(function).__getitem__


@_memoized
def ip_of(address: str) -> IPv4Address | IPv6Address | None:
    try:
        return numeric_address(address)
    except ValueError:
        return None


def numeric_address(text: str) -> IPv4Address | IPv6Address:
    """Parse an IP address. An IPv4-mapped address from a dual-stack socket (`::ffff:10.0.0.1`)
    becomes IPv4. Raises: ValueError."""
    address = ipaddress.ip_address(text)
    return getattr(address, "ipv4_mapped", None) or address


@_memoized
def domain_name(text: str) -> Name | None:
    """Encode a name such as `web.service.coord`, or return None if DNS can't represent it."""
    if not text.isascii():
        return None
    labels = text.encode().removesuffix(b".").split(b".")
    if any(not 1 <= len(label) <= 63 for label in labels):
        return None
    name = b"".join(bytes((len(label),)) + label for label in labels) + b"\0"
    return name if len(name) <= MAX_NAME else None


@_memoized
def host_name(text: str) -> Name | None:
    """Encode the host name in an address field, or return None if it is invalid. Registrations that
    predate validation may have invalid names."""
    return domain_name(text) if is_host(text) else None


def address_record(owner: Name, ip: IPv4Address | IPv6Address, ttl: int) -> ResourceRecord:
    return ResourceRecord(owner, A if ip.version == 4 else AAAA, ttl, ip.packed)


def cname_record(owner: Name, target: Name, ttl: int) -> ResourceRecord:
    return ResourceRecord(owner, CNAME, ttl, b"", target)


def srv_record(owner: Name, weight: int, port: int, target: Name, ttl: int) -> ResourceRecord:
    return ResourceRecord(owner, SRV, ttl, _SRV.pack(1, weight, port), target)


def ns_record(owner: Name, target: Name, ttl: int) -> ResourceRecord:
    return ResourceRecord(owner, NS, ttl, b"", target)


def ptr_record(owner: Name, target: Name) -> ResourceRecord:
    return ResourceRecord(owner, PTR, ttl=0, data=b"", target=target)


def soa_record(owner: Name, soa: SoaSettings, serial: int) -> ResourceRecord:
    times = _SOA.pack(serial & 0xFFFFFFFF, soa.refresh_s, soa.retry_s, soa.expire_s, soa.minimum_ttl_s)
    return ResourceRecord(owner, SOA, soa.minimum_ttl_s, b"\2ns" + owner + b"\x0ahostmaster" + owner + times)


def txt_records(owner: Name, meta: Mapping[str, str], ttl: int) -> Iterator[ResourceRecord]:
    """Yield a TXT record for each entry of a node's metadata: `key=value` as in RFC 1464, or the
    value alone if the key begins with `rfc1035-`."""
    for key, value in sorted(meta.items()):
        text = value if key.lower().startswith("rfc1035-") else _rfc1464(key, value)
        data = text.encode()
        parts = [data[start : start + 255] for start in range(0, len(data), 255)] or [b""]
        yield ResourceRecord(owner, TXT, ttl, b"".join(bytes((len(part),)) + part for part in parts))


def _rfc1464(key: str, value: str) -> str:
    # Quote blanks only at both ends of the key, where a reader would strip them.
    quoted = re.sub(r"[`=]|^[ \t]+|[ \t]+$", lambda match: "".join("`" + char for char in match[0]), key)
    return f"{quoted}={value.replace('`', '``')}"
