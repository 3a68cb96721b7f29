"""A client's server list: which servers to connect to, and which to send a request to. No I/O.

**Seeds and the list.** The client starts with the configured addresses, the seeds. The first server
it reaches sends the list of all servers with their public keys. The list is trusted because that
server was authenticated. From then on the client connects to the listed servers.

It falls back to the seeds if no listed server responds, or if the leader is unreachable at its
listed address. A client behind port forwarding may reach only the seeds, and after a move the
leader may not yet be at the address that the others know.

**Another cluster's list** is ignored, unless the client's cluster was bootstrapped again (`ClusterSwitch`),
as happens when servers lose their disks but keep their secret or keys. The client should then
switch, but not because of one stray server, such as one that bootstrapped alone or has an old disk.
It switches only if, for five seconds:

- no server claims to belong to the client's cluster,
- more than half of the seeds lead to the other cluster,
- the other cluster has a leader, and more than half as many voters as the old one.

**Names.** `links.py` resolves host names, and reports their addresses with `resolved`.

**Key rotation.** A server may have its old or its new key. If it rejects one, the client tries the
other.
"""

import random
from collections.abc import Callable, Collection, Mapping, Set
from types import MappingProxyType

from coordd.messages.client import ServerInfo, Servers

MAX_SERVERS = 32
"""More than a cluster ever has, including some servers that were replaced."""

_SUSPICION_S = 5.0
_REFUSALS_BEFORE_SILENT = 3
"""A search for the leader leaves out silent servers at first. A blocking read would wait seconds at a frozen one."""


class ServerList:
    """`seeds` maps addresses to public keys, or the path of an agent's socket to "". `other_keys`
    has a second key that the server at an address may have. The first list from a server replaces
    `other_keys`."""

    def __init__(
        self, seeds: Mapping[str, str], rng: random.Random, other_keys: Mapping[str, str] = MappingProxyType({})
    ) -> None:
        self.names: dict[str, str] = {}
        """Seeds with a host name, which must be resolved first, with their public keys."""
        self._resolved: dict[str, str] = {}
        self.fault = ""
        """Why none of the names could be resolved, or why the agent's socket can't be opened."""
        self._seeds = dict(seeds)
        self._remembered: dict[str, str] = {}
        self._listed: dict[str, str] = {}
        self.members: tuple[ServerInfo, ...] = ()
        """The cluster's servers, from the last list."""
        self.ask_all = False
        """Whether to connect to all known addresses, because the cluster may have been bootstrapped
        again."""
        self._other_keys = dict(other_keys)
        self._list_index = -1
        self._rng = rng
        self.up: set[str] = set()
        """Connected servers. Other modules only read it."""
        self.silent: set[str] = set()
        """Servers whose last answer did not come in time. The connection may still be up, for
        example to a port forwarder that has lost the server."""
        self._suspect: dict[str, float] = {}
        self._rejecting: set[str] = set()
        self._sticky = ""
        self.cluster_id = ""
        self.leader = ""
        """Address of the server that is believed to lead, or ""."""
        self.named = ""
        """Address of the leader according to the servers, or "". It may be unreachable from here."""

    def remember(self, servers: Mapping[str, str]) -> None:
        """Add servers from an earlier list, which are used like seeds. Seeds keep their keys."""
        self._remembered = {**servers, **self._remembered}

    @property
    def _initial(self) -> dict[str, str]:
        return {**self._resolved, **self._remembered, **self._seeds}

    @property
    def given(self) -> tuple[Set[str], int]:
        """The seed addresses, and their count including unresolved names."""
        return {*self._resolved, *self._seeds}, len(self._seeds) + max(len(self._resolved), len(self.names))

    def resolve(self, is_name: Callable[[str], bool]) -> None:
        """Move the seeds whose address has a host name to `names`."""
        self.names |= {address: key for address, key in self._seeds.items() if key and is_name(address)}
        self._seeds = {address: key for address, key in self._seeds.items() if address not in self.names}

    def resolved(self, seeds: Mapping[str, str], fault: str) -> None:
        """Replace the addresses that were resolved from names. Each address has the key that was
        given with the name. If several servers share a name, only the one with that key accepts the
        client."""
        self._resolved, self.fault = dict(seeds), fault

    @property
    def agent(self) -> bool:
        """Whether the client is connected to an agent instead of servers. An agent has no key."""
        return "" in self._seeds.values()

    @property
    def targets(self) -> Mapping[str, str]:
        if not self._listed:
            return self._initial if self._resolved or self._remembered else self._seeds
        answering = self.up - self.silent
        enough = answering & self._listed.keys() and self.named in ("", *answering) and not self.ask_all
        return self._listed if enough else {**self._initial, **self._listed}

    @property
    def leaving(self) -> Mapping[str, str]:
        """Connected servers that are no longer targets, such as seeds once listed servers
        respond."""
        gone = self.up - self.targets.keys()
        return {address: key for address, key in self._initial.items() if address in gone}

    @property
    def reaches_listed(self) -> bool:
        """Whether a listed server is connected. If not, the servers may have moved."""
        return not self.up.isdisjoint(self._listed)

    @property
    def known(self) -> Mapping[str, str]:
        """Servers that are worth storing for the next start."""
        return self._listed or self._initial

    def connected(self, address: str) -> None:
        self.up.add(address)
        self._suspect.pop(address, None)
        self._rejecting.discard(address)

    def lost(self, address: str) -> None:
        self.up.discard(address)
        self.silent.discard(address)
        self._forget(address)

    def rejected(self, address: str) -> None:
        """Note a failed handshake. If the server may have a second key, that is tried next."""
        self._rejecting.add(address)
        if (other := self._other_keys.get(address)) is None or address not in self.targets:
            return
        self._other_keys[address] = self.targets[address]
        for known in (self._seeds, self._remembered):
            if address in known:
                known[address] = other
        if address in self._listed:
            self._listed = {**self._listed, address: other}

    @property
    def rejecting(self) -> list[str]:
        """Targets whose handshake failed, so that the key known for them may be wrong."""
        return [address for address, key in self.targets.items() if key and address in self._rejecting]

    def suspect(self, address: str, now: float) -> None:
        """Prefer other servers for 5 s: this one did not answer in time, or refused a request."""
        self._suspect[address] = now + _SUSPICION_S
        self._forget(address)

    def is_foreign(self, servers: Servers) -> bool:
        """Return whether a list is from another cluster, or from a server without one."""
        return self.cluster_id not in ("", servers.cluster_id)

    def move_to(self, servers: Servers) -> None:
        """Switch to another cluster's list, because the client's cluster was bootstrapped again."""
        self.cluster_id, self._list_index = "", -1
        self.leader = self.named = self._sticky = ""
        self.follow(servers)

    def follow(self, servers: Servers) -> None:
        """Replace the list, unless the new one is empty, older, or from another cluster."""
        if self.cluster_id and servers.cluster_id != self.cluster_id:
            return
        if not servers.servers or servers.index < self._list_index:
            return
        self.cluster_id, self._list_index, self.members = servers.cluster_id, servers.index, servers.servers
        used, self._listed, self._other_keys = self.targets, {}, {}
        for server in servers.servers[:MAX_SERVERS]:
            address, key, other = server.client_address, server.public_key, server.next_key
            if other and used.get(address) == other:
                key, other = other, key  # the connection has shown that the server uses the other key
            self._listed[address] = key
            if other:
                self._other_keys[address] = other
        self.named = next((server.client_address for server in servers.servers if server.leader), "")
        self.up &= self.targets.keys()
        self.leader = self.leader or self.named
        for gone in {self.leader, self._sticky} - self.targets.keys():
            self._forget(gone)

    def choose(self, now: float, *, leading: bool, avoid: str = "", refusals: int = 0) -> str | None:
        """Return a connected server, or None. With `leading`, that is the leader if it is known,
        and any server if not. Without `leading`, the same server is chosen each time while it
        works. `avoid` is chosen only if there is no other. `refusals` counts those that the request has had."""
        if leading and self.leader in self.up and self.leader != avoid:
            return self.leader
        if leading:
            return self._pick(now, avoid, self.silent if refusals < _REFUSALS_BEFORE_SILENT else ())
        if self._sticky not in self.up or self._sticky == avoid:
            self._sticky = self._pick(now, avoid) or ""
        return self._sticky or None

    @property
    def preferred(self) -> str:
        """Return the server for requests that any server can answer, or "" if none is chosen."""
        return self._sticky

    def switch(self, now: float) -> None:
        """Prefer another connected server, if there is one."""
        self._sticky = self._pick(now, self._sticky) or ""

    def _pick(self, now: float, avoid: str, silent: Collection[str] = ()) -> str | None:
        usable = sorted(self.up & self.targets.keys())
        trusted = [address for address in usable if address != avoid and self._suspect.get(address, 0.0) <= now]
        others = [address for address in usable if address != avoid]
        candidates = [address for address in trusted if address not in silent] or trusted or others or usable
        return self._rng.choice(candidates) if candidates else None

    def _forget(self, address: str) -> None:
        if self.leader == address:
            self.leader = ""
        if self._sticky == address:
            self._sticky = ""


ASK_S = 1.0
"""Interval at which all connected servers are polled while the cluster's identity is in doubt."""
_SWITCH_AFTER_S = 5.0


class ClusterSwitch:
    """The lists received from other clusters since a server of the client's own cluster last
    responded."""

    def __init__(self) -> None:
        self._since: float | None = None
        self._lists: dict[str, Servers] = {}
        self._reported = False

    def __bool__(self) -> bool:
        return self._since is not None

    def begin(self, now: float) -> None:
        self._since = now if self._since is None else self._since

    def close(self) -> None:
        self._since, self._reported = None, False
        self._lists.clear()

    def heard(self, address: str, servers: Servers) -> None:
        self._lists[address] = servers

    def decide(self, given: Collection[str], count: int, known: Collection[ServerInfo], now: float) -> Servers | None:
        """Return the newest list of the cluster to switch to, or None. `count` is the number of
        seeds (`given`), including unresolved names. `known` are the servers of the client's
        cluster."""
        if self._since is None or now - self._since < _SWITCH_AFTER_S:
            return None
        voters = sum(entry.voter for entry in known)
        for newest in sorted(self._lists.values(), key=lambda entry: entry.index, reverse=True):
            votes = sum(
                address in given and entry.cluster_id == newest.cluster_id for address, entry in self._lists.items()
            )
            is_led = any(entry.leader for entry in newest.servers)
            if is_led and 2 * votes > count and 2 * sum(entry.voter for entry in newest.servers) > voters:
                return newest
        return None

    def report(self, now: float) -> str:
        """Return a log message, once, if only servers of another cluster have responded for a long
        time."""
        if self._reported or self._since is None or now - self._since < 2 * _SWITCH_AFTER_S or not self._lists:
            return ""
        self._reported = True
        return (
            f"only servers of another cluster respond ({', '.join(sorted(self._lists))}): "
            "start this cluster's servers, or configure only the other cluster's servers and restart this program"
        )
