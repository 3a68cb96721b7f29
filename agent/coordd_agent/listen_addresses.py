"""The addresses that the agent binds, and their overlaps."""

import contextlib
import socket
from ipaddress import ip_address
from itertools import permutations

from coordd.errors import ConfigError
from coordd.settings.config import split_address
from coordd_agent.settings import AgentSettings, HttpSettings


def require_distinct_addresses(settings: AgentSettings) -> None:
    """Raise ConfigError if one listener would keep another from binding its address."""
    addresses = listen_addresses(settings)
    if settings.http is None:
        del addresses["http"]  # the agent starts without it
    listed = [(table, address) for table in addresses for address in addresses[table]]
    for (table, address), (other_table, other) in permutations(listed, 2):
        if _covers(address, other):
            raise ConfigError(
                f"{other} in [{other_table}] overlaps {address} in [{table}]; remove one, or change its port"
            )


def listen_addresses(settings: AgentSettings) -> dict[str, list[str]]:
    """Return the addresses to bind, by the name of their table."""
    http = settings.http or HttpSettings()
    return {
        "dns": _to_bind(settings.dns.address, *settings.dns.more_addresses),
        "http": _to_bind(http.address, *http.more_addresses),
        "http.tls": _to_bind(http.tls.address, *http.tls.more_addresses) if http.tls.address else [],
        "etcd": _to_bind(settings.etcd.address),
    }


def _to_bind(*addresses: str) -> list[str]:
    """Return the addresses that are set, without `0.0.0.0` where a dual-stack `[::]` serves it."""
    ipv6 = [address for address in addresses if address.startswith("[")]
    return [
        address
        for address in filter(None, addresses)
        if not (address.startswith("0.0.0.0:") and any(_covers(other, address) for other in ipv6))
    ]


def _covers(address: str, other: str) -> bool:
    """Return whether a listener on `address` accepts the connections to `other`."""
    (host, port), (other_host, other_port) = split_address(address), split_address(other)
    ip, other_ip = ip_address(host), ip_address(other_host)
    if port != other_port or not ip.is_unspecified:
        return (ip, port) == (other_ip, other_port)
    return ip.version == other_ip.version or (ip.version == 6 and _is_dual_stack())


def _is_dual_stack() -> bool:
    """Return whether a socket on `[::]` accepts IPv4 too, as it does unless net.ipv6.bindv6only is set."""
    with contextlib.suppress(OSError), socket.socket(socket.AF_INET6) as probe:
        return not probe.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY)
    return False
