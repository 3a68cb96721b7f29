"""Decides at which address and port a container's port is reached.

1. With the label `network`, it is the container's address on that network.
2. On the host's network, it is the host's address.
3. A published port is reached at the host's address, if other hosts can connect to it there.
4. Otherwise it is the container's address on its first network by name, internal ones last.

If no rule applies, the container can't be reached. It never gets the host's address by default.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

import msgspec

from coordd.messages.validation import is_unspecified
from coordd_agent.containers.replies import Binding, Container, Network

HOST = ""
"""A service without an address has its node's."""
_HOST_NETWORK = "host"
_USER_MODE_NETWORKS = ("slirp4netns", "pasta")
"""Rootless Podman's networks. They publish ports, and give a container no reachable address."""
_DIRECT_DRIVERS = ("macvlan", "ipvlan")
"""Their containers are on the host's LAN, and no port is forwarded to them."""
_SWARM_INGRESS = "ingress"
"""The network through which Docker Swarm publishes ports. Containers are not reachable on it."""


class Endpoint(NamedTuple):
    address: str
    port: int


class Attachment(msgspec.Struct, frozen=True):
    """How a container is connected. Containers that share a network have equal attachments."""

    on_host: bool = False
    addresses: tuple[tuple[str, str], ...] = ()
    """Each network's name and the container's address there, the preferred one first."""
    published: dict[int, dict[str, Endpoint]] = {}
    """Where other hosts reach the container's ports, by port and protocol."""
    problem: str = "the container is connected to no network"
    """What to report if there is no address."""

    def endpoint(self, port: int, protocol: str, network: str) -> Endpoint | None:
        """Return where a port is reached, or None. An empty `protocol` or `network` allows any."""
        if self.on_host and network in ("", _HOST_NETWORK):
            return Endpoint(HOST, port)
        if not network:
            for published, endpoint in self.published.get(port, {}).items():
                if protocol in ("", published):
                    return endpoint
        return next((Endpoint(address, port) for name, address in self.addresses if network in ("", name)), None)

    def why_unreachable(self, port: int, network: str) -> str:
        if network and (self.on_host or self.addresses):
            names = ", ".join(name for name, _ in self.addresses) or _HOST_NETWORK
            return f"network = {network!r}: the container is only connected to {names}"
        return f"port {port} can't be reached: {self.problem}" if port else self.problem


def can_publish(network: Network) -> bool:
    return not network.is_internal and network.driver not in _DIRECT_DRIVERS


def attachment_of(container: Container, networks: Mapping[str, Network], host_ipv6: str | None) -> Attachment:
    """Return the attachment of a container that uses no other container's network.

    `networks` must include those that can't publish ports. `host_ipv6` is the host's IPv6 address:
    `HOST` if that is its main address, and None if it has none.
    """
    mode = container.network_mode.partition(":")[0]
    if mode == _HOST_NETWORK:
        return Attachment(on_host=True)
    if mode in _USER_MODE_NETWORKS:
        problem = f"with {mode}, other hosts reach only the ports that are published for them"
        return Attachment(published=_published(container.bindings, host_ipv6), problem=problem)
    internal = {name for name in container.addresses if name in networks and networks[name].is_internal}
    names = sorted(container.addresses, key=lambda name: (name == _SWARM_INGRESS, name in internal, name))
    # Podman also reports the bindings that no network carries.
    is_published = any(name not in networks or can_publish(networks[name]) for name in names)
    return Attachment(
        addresses=tuple((name, container.addresses[name]) for name in names),
        published=_published(container.bindings, host_ipv6) if is_published else {},
    )


def _published(bindings: Iterable[Binding], host_ipv6: str | None) -> dict[int, dict[str, Endpoint]]:
    """Return the best binding of each port and protocol. Docker may choose different ports for IPv4
    and IPv6, so the family of the host's main address comes first."""
    published: dict[int, dict[str, Endpoint]] = {}
    for binding in sorted(bindings, key=lambda binding: (":" in binding.host_ip) != (host_ipv6 == HOST)):
        if (address := _external_address(binding, host_ipv6)) is not None:
            by_protocol = published.setdefault(binding.port.number, {})
            by_protocol.setdefault(binding.port.protocol, Endpoint(address, binding.host_port))
    return published


def _external_address(binding: Binding, host_ipv6: str | None) -> str | None:
    """Return the address at which other hosts reach a binding, or None if they can't."""
    if not binding.host_ip or is_unspecified(binding.host_ip):
        return host_ipv6 if ":" in binding.host_ip else HOST
    return None if binding.is_loopback else binding.host_ip
