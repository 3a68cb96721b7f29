"""This host's node in the catalog, with an advertise address that tracks the host's.

If no address is configured, the agent advertises the local address of its connection to the
servers. The default route's network may be unreachable for others, as in every Vagrant VM. If the
connected server is on this host, the route to the other servers is used, or else the default route.
"""

import asyncio
import contextlib
import ipaddress
import logging
from collections.abc import Collection, Iterable

import msgspec

from coordd import limits
from coordd.access.host_proofs import FIELD, mark_of
from coordd.errors import CoorddError
from coordd.messages.query import Catalog, ListNodes, NodeCatalog, Nodes
from coordd.resolver.host_address import current_host_address, is_reachable, source_towards
from coordd.services.check_kinds import NODE_CHECK
from coordd.services.server_instances import CONSUL_VERSION
from coordd.version import version
from coordd_agent.catalog.diff import LocalNode
from coordd_agent.catalog.etcd_endpoint import etcd_endpoint
from coordd_agent.catalog.locality import inherited
from coordd_agent.cluster_client import ClusterClient
from coordd_agent.settings import AgentSettings

log = logging.getLogger(__name__)

_DUPLICATE_CHECK_S = 600.0
_MAX_DUPLICATES = 4
SAME_ADDRESS = (
    "%s has the address %s too, so others reach only one of these hosts: "
    "set `address` in the agents' files to a unique address for each host"
)


class Host:
    def __init__(
        self, settings: AgentSettings, node_id: str, servers: Iterable[str], proofs: Iterable[str] = ()
    ) -> None:
        """`servers` are candidate server addresses. Until one is connected, the route to them
        determines the address, because local services are served over DNS even before that."""
        self._settings = settings
        self._node_id = node_id
        self._marks = " ".join(map(mark_of, proofs))
        self.node = self._described(settings.address or current_host_address())
        self._look_now = asyncio.Event()
        self.update_address((), servers)

    def update_address(self, connected: Collection[str], listed: Iterable[str]) -> bool:
        """Update the advertise address, and return whether it changed. `connected` and `listed` are
        the numeric addresses of the connected servers and of all servers."""
        if self._settings.address:
            return False
        address = _address_now(self.node.address, connected, listed)
        if address == self.node.address:
            return False
        log.info("this host's advertised address is %s", address)
        self.node = self._described(address)
        self.check_duplicates_soon()
        return True

    def _described(self, address: str) -> LocalNode:
        node = describe_node(self._settings, address, self._node_id)
        return msgspec.structs.replace(node, later={**node.later, FIELD: self._marks}) if self._marks else node

    def check_duplicates_soon(self) -> None:
        self._look_now.set()

    async def watch_duplicates(self, cluster: ClusterClient, former_id: str = "") -> None:
        """Log a warning whenever another host advertises the same address, until cancelled. The node
        with `former_id` is this host's from before a rename."""
        duplicates: list[str] = []
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_DUPLICATE_CHECK_S):
                    await self._look_now.wait()
            self._look_now.clear()
            with contextlib.suppress(CoorddError):
                before, duplicates = duplicates, await _duplicates(cluster, self.node, former_id)
                if duplicates and duplicates != before:
                    log.warning(SAME_ADDRESS, " and ".join(duplicates), self.node.address)


def _address_now(before: str, connected: Iterable[str], listed: Iterable[str]) -> str:
    sources = [source for source in map(source_towards, sorted(connected)) if source]
    outside = list(filter(is_reachable, sources)) or [
        source for source in map(source_towards, listed) if source and is_reachable(source)
    ]
    if outside:
        return before if before in outside else outside[0]
    return current_host_address() if sources else before


async def _duplicates(cluster: ClusterClient, node: LocalNode, former_id: str) -> list[str]:
    """Return a few other nodes that have a live agent and the same address. Raises: CoorddError."""
    if not is_reachable(node.address):
        return []
    value = (await cluster.read(ListNodes(address=node.address))).value
    nodes = value.nodes if isinstance(value, Nodes) else ()
    ignored = ("", node.node_id, former_id)
    same = [other.node for other in nodes if other.node_id not in ignored and other.address == node.address]
    return [name for name in same[:_MAX_DUPLICATES] if await _is_alive(cluster, name)]


async def _is_alive(cluster: ClusterClient, node: str) -> bool:
    value = (await cluster.read(NodeCatalog(node, brief_checks=True, without_services=True))).value
    checks = value.entries[0].checks if isinstance(value, Catalog) and value.entries else ()
    return any((info.check.id, info.check.status) == (NODE_CHECK, "passing") for info in checks)


def describe_node(settings: AgentSettings, address: str, node_id: str) -> LocalNode:
    """Return the description of this host. With a table [http] in the settings, it includes the
    tagged addresses and the metadata that Consul's clients expect."""
    tagged = settings.tagged_addresses
    meta = settings.meta
    if settings.http is not None:
        meta = {"consul-network-segment": "", **meta}
        if len(meta) < limits.METADATA.size:  # or the servers would refuse the node
            meta.setdefault("consul-version", CONSUL_VERSION)
        tagged = {**_tagged(address), **tagged}
    later = {**inherited(settings), "agent_version": version(), **etcd_endpoint(settings, address).node_fields()}
    return LocalNode(settings.node, address, node_id, meta, tagged, later)


def _tagged(address: str) -> dict[str, str]:
    tagged = dict.fromkeys(("lan", "wan"), address)
    try:
        version = ipaddress.ip_address(address).version
    except ValueError:
        return tagged
    return tagged | dict.fromkeys((f"lan_ipv{version}", f"wan_ipv{version}"), address)
