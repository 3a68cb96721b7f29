"""Reports a `join` that no longer leads to the agent's cluster.

The learned servers hide such a setting until the data directory is lost. An entry may also be a
load balancer or a DNS alias, so if none names a member, a second client tries the seeds alone.
"""

import asyncio
import contextlib
import logging
from collections.abc import Iterable, Mapping, Sequence

from coordd.backoff import Backoff
from coordd.client.cluster_connection import ClusterConnection
from coordd.client.connections.links import Connector
from coordd.errors import CoorddError
from coordd.messages.client import ServerInfo, Servers, ServersRequest

log = logging.getLogger(__name__)

_TIMEOUT_S = 5.0
_MIN_RETRY_S, _MAX_RETRY_S = 5.0, 600.0


class JoinCheck:
    def __init__(self, client: ClusterConnection, seeds: Mapping[str, str], connector: Connector) -> None:
        self.problem = ""
        self._client = client
        self._seeds = seeds
        self._connector = connector
        self._members: set[str] = set()
        self._changed = asyncio.Event()

    def members_changed(self, members: Sequence[ServerInfo]) -> None:
        if (addresses := {member.client_address for member in members}) != self._members:
            self._members = addresses
            self._changed.set()

    async def run(self) -> None:
        """Check after each change of the members, and then with backoff: a removed server responds until it stops."""
        backoff = Backoff(_MIN_RETRY_S, _MAX_RETRY_S)
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(backoff.next_with_jitter()):
                    await self._changed.wait()
                backoff.reset()
            self._changed.clear()
            before, self.problem = self.problem, await self._find_problem()
            if self.problem not in ("", before):
                log.warning("%s", self.problem)

    async def _find_problem(self) -> str:
        members = self._client.cluster_members
        addresses = (address for member in members for address in (member.client_address, member.client_name))
        if not members or _hosts(self._seeds) & _hosts(addresses):
            return ""
        with contextlib.closing(ClusterConnection(self._seeds.items(), connector=self._connector)) as probe:
            reached = await _cluster_id(probe)
        own = self._client.cluster_id
        if reached == own:
            return ""
        if await _cluster_id(self._client) != own:
            return self.problem  # an outage says nothing about the seeds
        hosts = ", ".join(sorted(_hosts(member.client_name or member.client_address for member in members)))
        if reached:
            return (
                f"`join` leads to another cluster ({reached}) than the one that this agent uses ({own}); to move the "
                "agent there, stop it, delete servers.json and cluster.json in its data_dir, and start it; to stay, "
                f"set `join` and `cluster_key` for the current servers ({hosts}), and restart the agent"
            )
        return (
            "`join` is outdated: none of its addresses leads to a server of this cluster; "
            f"set it to the current servers ({hosts}), and restart the agent"
        )


async def _cluster_id(client: ClusterConnection) -> str | None:
    """Return the id of the cluster that the client reaches, or None if no server responds."""
    try:
        reply = await client.request(ServersRequest(), timeout=_TIMEOUT_S)
    except CoorddError:
        return None
    return reply.cluster_id if isinstance(reply, Servers) else None


def _hosts(addresses: Iterable[str]) -> set[str]:
    return {address.rpartition(":")[0] for address in addresses if address}
