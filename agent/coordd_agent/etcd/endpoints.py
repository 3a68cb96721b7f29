"""Finds the etcd endpoints of other agents in the catalog (`catalog/etcd_endpoint.py`).

Clients with `AutoSyncInterval` replace their endpoints by the URLs in the member list, and send their
passwords there. Any agent can advertise any URL. So with access control, a URL without TLS is listed
only if it leads to a server's host or to this host. With TLS the client verifies the certificate.
"""

from collections.abc import Callable, Collection, Iterable
from ipaddress import ip_address
from typing import NamedTuple
from urllib.parse import urlsplit

from coordd.client.request_types import expect
from coordd.errors import CoorddError, DeniedError
from coordd.messages.client import Read, ReadResult
from coordd.messages.query import ListNodes, NodeInfo, Nodes
from coordd_agent.catalog.etcd_endpoint import SCOPE_FIELD, URL_FIELD, EtcdEndpoint, is_local_only
from coordd_agent.requests.dispatch import Requests

MAX_ENDPOINTS = 16
"""Limit for a member list. A client opens a connection to each endpoint."""
_MAX_URL_LENGTH = 300
_READ_S = 2.0


class Peer(NamedTuple):
    """The endpoint of another agent."""

    node: str
    url: str
    host: str


class Endpoints:
    def __init__(self, requests: Requests, agent_token: Callable[[], str], own: Callable[[], EtcdEndpoint]) -> None:
        self.own = own
        self._requests = requests
        self._agent_token = agent_token
        self._last_known: list[Peer] | None = None

    async def peers(self) -> list[Peer]:
        """Return the endpoints in this agent's scopes, or the last known ones if no server responds.
        Raises: CoorddError if none are known; a client then keeps its endpoints."""
        own = self.own()
        query = ListNodes(later=((SCOPE_FIELD, own.transport), (SCOPE_FIELD, own.loopback_scope)))
        try:
            reply = await self._requests.ask(Read(query, "stale"), self._agent_token(), _READ_S)
            nodes = expect(expect(reply, ReadResult).value, Nodes).nodes
            self._last_known = [peer for node in nodes if (peer := _peer(node, own))]
        except DeniedError:
            return self._last_known or []
        except CoorddError:
            if self._last_known is None:
                raise
        return self._last_known


def _peer(node: NodeInfo, own: EtcdEndpoint) -> Peer | None:
    """Return the endpoint of a node, or None if it is invalid, out of scope, or this agent's own."""
    url = node.later.get(URL_FIELD)
    if not isinstance(url, str) or url == own.url or len(url) > _MAX_URL_LENGTH:
        return None
    try:
        parts = urlsplit(url)
        host, port = parts.hostname, parts.port
    except ValueError:
        return None
    if not host or not port or url != f"{urlsplit(own.url).scheme}://{parts.netloc}" or "@" in url:
        return None
    scope = own.loopback_scope if is_local_only(host) else own.transport
    return Peer(node.node, url, host) if node.later.get(SCOPE_FIELD) == scope else None


def usable_peers(
    peers: Iterable[Peer], server_hosts: Collection[str], *, is_local_client: bool, has_access_control: bool
) -> list[Peer]:
    """Return the endpoints that a client can reach and trust. Those on servers' hosts come first."""

    def is_usable(peer: Peer) -> bool:
        if is_local_only(peer.host) and not is_local_client:
            return False
        is_trusted_host = peer.host in server_hosts or _is_loopback(peer.host)
        return not has_access_control or peer.url.startswith("https:") or is_trusted_host

    return sorted(filter(is_usable, peers), key=lambda peer: (peer.host not in server_hosts, peer.node))


def _is_loopback(host: str) -> bool:
    """Return whether this is certainly the client's own host. A link-local address may be a neighbor's."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
