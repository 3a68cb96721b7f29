"""Tracks which servers the agent knows, and saves them for its next start.

The client reports two lists. The *servers* map addresses to public keys, and are used to connect. The
*members* also have names and roles, and are shown in DNS and by the APIs, even in an outage.
`services/identity.py` decides whether the saved lists still apply at startup.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Mapping
from typing import Protocol

import msgspec

from coordd.messages.client import ServerInfo
from coordd.types import ServerId
from coordd_agent.services.identity import InitialServers
from coordd_agent.services.persistence import Persistence

log = logging.getLogger(__name__)

FALLBACK_DELAY_S = 10.0


class _Client(Protocol):
    @property
    def connected(self) -> frozenset[str]: ...

    @property
    def cluster_members(self) -> tuple[ServerInfo, ...]: ...

    @property
    def cluster_members_index(self) -> tuple[int, int]: ...

    def also_ask(self, servers: Mapping[str, str], /) -> None: ...


class KnownServers:
    def __init__(
        self,
        configured: Mapping[str, str],
        initial: InitialServers,
        saved_members: tuple[ServerInfo, ...],
        persistence: Persistence,
        client: Callable[[], _Client],
        start: Callable[[Coroutine[None, None, None]], None],
    ) -> None:
        """`client` is a function, because the client is created with this object's callbacks. `start`
        runs the writes to disk in the background."""
        self._configured = configured
        self._initial = initial
        self._saved_members = saved_members if initial.is_same_cluster else ()
        self._saved_index = persistence.members_index()
        self._seeds = _named_by_address(initial.learned or configured)
        self._persistence = persistence
        self._client = client
        self._start = start

    @property
    def members(self) -> tuple[ServerInfo, ...]:
        """Return the client's members, or the saved ones if the client's are missing or outdated."""
        listed = () if self._has_outdated_members() else self._client().cluster_members
        return listed or self._saved_members

    @property
    def former_members(self) -> tuple[ServerInfo, ...]:
        """Return the saved members. Without them, each known address stands for a server."""
        return self._saved_members or self._seeds

    async def try_fallback_servers(self) -> None:
        await asyncio.sleep(FALLBACK_DELAY_S)
        if self._initial.fallback and not self._client().connected:
            log.warning("no configured server responds; trying previously discovered servers")
            self._client().also_ask(self._initial.fallback)

    def servers_learned(self, servers: Mapping[str, str]) -> None:
        for address, key in self._configured.items():
            if servers.get(address, key) != key:
                log.warning("%s has a different key than in [[servers]]; update the configuration", address)
        if self._initial.join_ports and not self._client().cluster_members:
            return  # no server has proved the new key yet
        if self._client().connected or not self._initial.fallback:
            self._start(self._persistence.save_servers(servers, self._configured))

    def members_changed(self, servers: tuple[ServerInfo, ...]) -> None:
        members = tuple(msgspec.structs.replace(server, leader=False) for server in servers)
        index = self._client().cluster_members_index
        if not self._has_outdated_members() and (members != self._saved_members or index != self._saved_index):
            self._saved_members, self._saved_index = members, index
            self._start(self._persistence.save_members(members, index))

    def _has_outdated_members(self) -> bool:
        """Return whether the client's list is older than the saved one, and no leader confirms it."""
        client = self._client()
        is_older = bool(self._saved_members) and client.cluster_members_index < self._saved_index
        return is_older and not any(server.leader for server in client.cluster_members)


def _named_by_address(keys: Mapping[str, str]) -> tuple[ServerInfo, ...]:
    """Return a server list for an agent that knows only the servers' addresses and public keys."""
    return tuple(
        ServerInfo(ServerId(address), "", address, key, voter=True, leader=False) for address, key in keys.items()
    )
