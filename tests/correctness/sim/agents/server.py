"""A simulated server whose clients are real: it reads requests and peer messages from virtual sockets."""

import dataclasses
import hashlib
import math
from collections import Counter
from collections.abc import Callable, Sequence, Sized
from dataclasses import dataclass
from typing import Any, cast

from zmq.utils import z85

from coordd.messages import levels
from coordd.messages.client import ReplyBody
from coordd.messages.command import Command
from coordd.messages.peer import PeerMessage
from coordd.server.deps import Deps
from coordd.server.members.handshake import Handshake, introduction
from coordd.server.peers.links import PeerLinks
from coordd.server.peers.roster import Contact, Roster
from coordd.server.requests.client_handler import SocketReplies
from coordd.server.rpc.replies import Waiter
from coordd.server.runtime.tasks import Budget
from coordd.server.settings import ClientSettings, LimitSettings, ServerSettings
from coordd.state.machine import Machine
from coordd.storage.log_store import LogStore
from coordd.transport.clients import ClientSocket
from coordd.types import Member
from tests.correctness.sim.agents.connections import VirtualClientSocket
from tests.correctness.sim.agents.loop import START
from tests.correctness.sim.agents.peers import VirtualPeerSockets
from tests.correctness.sim.agents.switch import CLIENT_PORT, PEER_PORT, Switch
from tests.correctness.sim.agents.system import EPOCH
from tests.correctness.sim.randomness import SeededRandom
from tests.correctness.sim.virtual.clock import Clock
from tests.correctness.sim.virtual.environment import Environment
from tests.correctness.sim.virtual.server import VirtualServer
from tests.support.server.harness import IDLE


def contact_of(name: str, client_address: str) -> Contact:
    """Return a server's addresses and public key."""
    raft_address = client_address.removesuffix(CLIENT_PORT) + PEER_PORT
    return Contact(name, raft_address, client_address, z85.encode(hashlib.sha256(name.encode()).digest()).decode())


@dataclass(frozen=True, kw_only=True)
class ServerOptions:
    initial_level: int = levels.SUPPORTED
    """The feature level of a new cluster. Leaders that raise an old level may crash."""
    limits: LimitSettings = dataclasses.field(default_factory=LimitSettings)
    clients: ClientSettings = dataclasses.field(default_factory=ClientSettings)
    budget: Budget = dataclasses.field(default_factory=Budget)
    tick_s: float = 0.1
    """The interval of periodic work, which is most of an idle server's CPU time."""


class _WatchedLinks(PeerLinks):
    """The product's links, whose messages are traced and checked."""

    env: Environment
    name: str

    def send(self, message: PeerMessage) -> bool:
        self.env.record(self.name, "send", message)
        self.env.invariants.sending(message.sender, message)
        return super().send(message)

    def address_of(self, member: Member, now: float) -> str:
        return ""  # the product would look at the real host's interfaces


class SocketServer(VirtualServer):
    """Faults: `crash` and `start`, `pause` and `resume`, and `socket.disconnect`."""

    def __init__(
        self,
        env: Environment,
        contact: Contact,
        rng: SeededRandom,
        switch: Switch,
        listed: Sequence[Contact],
        options: ServerOptions,
    ) -> None:
        """`listed` are the servers in its configuration file."""
        super().__init__(env, contact.name, rng)
        self.clock = Clock(env.schedule, START, 1.0, EPOCH + START)
        self.contact = contact
        self.address = contact.client_address
        self.options = options
        self.socket: VirtualClientSocket
        self.logged: Counter[str] = Counter()
        self.tick_s = options.tick_s
        self._switch = switch
        self._listed = listed

    @property
    def cluster_id(self) -> str:
        return self._links.cluster_id

    @property
    def machine(self) -> Machine:
        return self.node.machine

    def propose(self, command: Command, on_reply: Callable[[ReplyBody], None]) -> None:
        """Propose a command without authorization, as the leader does with its own."""
        self.parts.clients.writes.propose_for(command, Waiter(b"", 0, math.inf, then=on_reply), self.now())
        self.parts.clients.awake = True
        self._wake()

    def discard(self) -> None:
        """Exit permanently. That is cheaper than `crash`, which copies the disk."""
        for thread in (self.writer, self.worker, self.flusher):
            thread.end()
        self.writer.log.close()
        self._end()

    def _start(self, store: LogStore) -> None:
        super()._start(store)
        self._links.follow_roster()

    def _set_up_membership(self, deps: Deps) -> Handshake:
        if self.options.initial_level == levels.SUPPORTED:  # otherwise the rise must wait for real hellos
            self.parts.levels.supported_by = lambda member: levels.SUPPORTED
        return Handshake(self.node, deps, self.parts.levels, IDLE)

    def _deps(self) -> Deps:
        deps, contact, rng = super()._deps(), self.contact, self._rng.branch(f"peers-{self.incarnation}")
        self.socket = VirtualClientSocket(self._switch, self.name, self.address, self._wake, lambda: self.paused)
        self._peer_sockets = VirtualPeerSockets(
            self._switch, self.name, contact.raft_address, contact.public_key, rng, self._wake, lambda: self.paused
        )
        socket = cast(ClientSocket, self.socket)
        roster, sockets = Roster(self.contact.public_key, self._listed), cast(Any, self._peer_sockets)
        self._links = _WatchedLinks(
            sockets, sockets, roster, deps.resolver, deps.server_metrics, deps.log, cluster_id=self._identity.cluster_id
        )
        self._links.env, self._links.name = self.env, self.name
        return dataclasses.replace(
            deps,
            hello=introduction(deps.settings, self.id, self._identity.boot),
            links=self._links,
            roster=roster,
            requests=socket,
            replies=SocketReplies(socket, deps.server_metrics, deps.answer_cache),
        )

    def _budget(self) -> Budget:
        return dataclasses.replace(self.options.budget)

    def _settings(self) -> ServerSettings:
        return dataclasses.replace(
            super()._settings(),
            cluster_name="dc1",
            raft_address=self.contact.raft_address,
            client_address=self.address,
            clients=self.options.clients,
            limits=self.options.limits,
        )

    def _close(self) -> None:
        self.socket.close()
        self._peer_sockets.close()
        self.parts.clients.api.saving.close()
        super()._close()

    def _unread(self) -> tuple[Sized, Sized]:
        return self._peer_sockets.buffered, self.socket.buffered
