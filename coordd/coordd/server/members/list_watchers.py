"""Sends the server list to the clients that watch it, whenever the members, their statuses or the
leader change.

A client that only polled could miss a whole replacement of the servers, and then know none that runs.
"""

import math
from collections import OrderedDict
from collections.abc import Callable

import msgspec

from coordd.messages.client import PUSHED, Reply, Servers
from coordd.messages.codec import encode_reply
from coordd.server.consensus.node import Node
from coordd.transport.clients import ClientSocket

_SENDS_PER_TICK = 1024
_COMPARE_S = 1.0
"""Addresses and statuses change without a new configuration, so the whole list is compared at this interval."""
_UNCHECKED, _CHECKS_PER_WATCH = 1024, 2
"""Beyond this many watchers, each new one has that many others checked for a closed connection."""
_DELIVERY_S, _MAX_DELIVERY_S = 0.5, 10.0
"""How long after a change the clients count as informed: at least, and even if one does not read."""


class ListWatchers:
    def __init__(self, node: Node, socket: ClientSocket, servers: Callable[[], Servers]) -> None:
        self._node = node
        self._socket = socket
        self._servers = servers
        self._watchers: OrderedDict[bytes, None] = OrderedDict()
        self._owed: OrderedDict[bytes, None] = OrderedDict()
        """The watchers that have not been sent `_list` yet."""
        self._list = Servers(cluster_id="", cluster_name="", servers=())
        self._version: object = None
        self._compare_at = 0.0
        self._changed_at = self._sent_at = -math.inf

    def add(self, connection: bytes) -> None:
        for _ in range(_CHECKS_PER_WATCH if len(self._watchers) > _UNCHECKED else 0):
            if self._socket.is_connected(oldest := next(iter(self._watchers))):
                self._watchers.move_to_end(oldest)
            else:
                self._remove(oldest)
        self._watchers[connection] = None

    def are_informed(self, now: float) -> bool:
        """Return whether the watchers have had time to receive the present members."""
        replica = self._node.raft.replica
        if self._list.index < replica.configuration_at(replica.log.commit)[0] == replica.configuration_index:
            return False
        return (not self._owed and now >= self._sent_at + _DELIVERY_S) or now >= self._changed_at + _MAX_DELIVERY_S

    def tick(self, now: float) -> None:
        replica = self._node.raft.replica
        version = replica.configuration_index, replica.leader, replica.term
        # A client never goes back to an older list, so a configuration that may be truncated is not sent.
        if (version != self._version or now >= self._compare_at) and replica.configuration_index <= replica.log.commit:
            self._version, self._compare_at = version, now + _COMPARE_S
            if _is_news(servers := self._servers(), self._list):
                self._list, self._owed, self._changed_at = servers, self._watchers.copy(), now
        if self._owed:
            self._send_some(now)

    def _send_some(self, now: float) -> None:
        frame = encode_reply(Reply(PUSHED, self._list))
        for _ in range(min(len(self._owed), _SENDS_PER_TICK)):
            connection, _ = self._owed.popitem(last=False)
            if self._socket.send(connection, frame):
                self._sent_at = now
            elif self._socket.is_connected(connection):
                self._owed[connection] = None
            else:
                self._remove(connection)

    def _remove(self, connection: bytes) -> None:
        del self._watchers[connection]
        self._owed.pop(connection, None)


def _is_news(servers: Servers, sent: Servers) -> bool:
    """Return whether clients need a list. The mere loss of a leader gives them nothing to act on."""
    if servers.term:
        return servers != sent
    leaderless = tuple(msgspec.structs.replace(server, leader=False) for server in sent.servers)
    return servers != msgspec.structs.replace(sent, servers=leaderless, term=0)
