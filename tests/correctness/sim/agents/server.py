"""A simulated server whose clients are real: it reads requests and peer messages from virtual sockets,
and drives `ClientHandler` and `PeerHandler` in the same order as `server/daemon.py`."""

import dataclasses
import hashlib
import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, cast

import msgspec
from zmq.utils import z85

from coordd.messages import levels
from coordd.messages.client import ReplyBody
from coordd.messages.command import Command
from coordd.messages.peer import PeerMessage
from coordd.processes.log_output import Log
from coordd.server.deps import Deps
from coordd.server.members.handshake import Handshake, introduction
from coordd.server.peer_handler import PeerHandler
from coordd.server.peers.links import PeerLinks
from coordd.server.peers.roster import Contact, Roster
from coordd.server.requests.client_handler import SocketReplies
from coordd.server.rpc.replies import Waiter
from coordd.server.runtime.tasks import Budget
from coordd.server.settings import ClientSettings, LimitSettings, ServerSettings
from coordd.state.machine import Machine
from coordd.storage.log_store import LogStore
from coordd.storage.writer import Completion, LogRead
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


def contact_of(name: str, client_address: str) -> Contact:
    """Return a server's addresses and public key."""
    raft_address = client_address.removesuffix(CLIENT_PORT) + PEER_PORT
    return Contact(name, raft_address, client_address, z85.encode(hashlib.sha256(name.encode()).digest()).decode())


@dataclass(frozen=True, kw_only=True)
class ServerOptions:
    level: int = levels.SUPPORTED
    """The feature level to which the cluster rises."""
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


class _TracedLog:
    def __init__(self, server: "SocketServer") -> None:
        self._server = server

    def info(self, event: str, **values: object) -> None:
        self._server.logged[event] += 1
        self._server.env.record(self._server.name, f"log: {event}", values)

    debug = warning = error = info


class _Idle:
    """Replaces the bootstrap protocol and the discovery of servers, which open sockets of their own."""

    def run_once(self, now: float) -> None:
        pass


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
        """How often each event was logged."""
        self.on_applied: Callable[[Machine], None] = lambda machine: None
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

    def _assemble(self, store: LogStore, machine: Machine) -> None:
        contact, rng = self.contact, self._rng.branch(f"peers-{self.incarnation}")
        self._identity = store.identity
        self.socket = VirtualClientSocket(self._switch, self.name, self.address, self._wake, lambda: self.paused)
        self._peer_sockets = VirtualPeerSockets(
            self._switch, self.name, contact.raft_address, contact.public_key, rng, self._wake, lambda: self.paused
        )
        super()._assemble(store, machine)
        parts, deps, idle = self.parts, self._last_deps, cast(Any, _Idle())
        parts.levels.supported_by = lambda member: self.options.level
        self._peers = PeerHandler(parts, deps, store, Handshake(parts.node, deps, parts.levels, idle), idle)

    def _deps(self) -> Deps:
        deps, socket, log = super()._deps(), cast(ClientSocket, self.socket), cast(Log, _TracedLog(self))
        roster, sockets = Roster(self.contact.public_key, self._listed), cast(Any, self._peer_sockets)
        self._links = _WatchedLinks(
            sockets, sockets, roster, deps.resolver, deps.server_metrics, log, cluster_id=self._identity.cluster_id
        )
        self._links.env, self._links.name = self.env, self.name
        hello = introduction(deps.settings, self.id, self._identity.boot)
        self._last_deps = dataclasses.replace(
            deps,
            hello=msgspec.structs.replace(hello, level=self.options.level),
            links=self._links,
            roster=roster,
            log=log,
            requests=socket,
            replies=SocketReplies(socket, deps.server_metrics, deps.answer_cache),
        )
        return self._last_deps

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

    def _leadership_changed(self) -> None:
        self.parts.clients.leadership_changed()

    def _machine_replaced(self) -> None:
        super()._machine_replaced()
        self.parts.clients.machine_replaced()

    def _run_once(self) -> None:
        now, clients, node = self.now(), self.parts.clients, self.node
        if self._peer_sockets.buffered:
            self._peers.receive(self.now)
        inbox, self._inbox = self._inbox, []
        for action, arguments in inbox:
            action(*arguments)
        if self.socket.buffered or clients.has_backlog:
            clients.receive(self.now)
        elif clients.accepts_input:
            clients.caught_up = True
        if now >= node.next_deadline:
            node.tick(now)
        if node.machine.applied < node.committed:
            self._apply(now)
        if clients.awake:
            clients.publish(self.now)
        if self.snapshots.active:
            self._peers.advance_snapshots(now)
        if now >= self.maintenance.next_at:
            self.maintenance.run_once(now)
        if now >= self._next_tick_at:
            self._tick(now)
        is_behind = node.machine.applied < node.committed and node.behind
        has_input = self._peer_sockets.buffered or (self.socket.buffered and clients.accepts_input)
        if clients.awake or is_behind or clients.has_backlog or has_input:
            self._wake()
        self._set_timer()

    def _apply(self, now: float) -> None:
        batch = self.node.apply_some(self.maintenance.max_batch_entries(self.env.tuning.apply_entries), now)
        if batch is not None:
            self.on_applied(self.machine)
            self.parts.clients.applied(batch, self.now)
            self.maintenance.applied(batch, now)

    def _tick(self, now: float) -> None:
        self._next_tick_at = now + self.options.tick_s
        self.parts.clients.tick(now)
        self._peers.advance_snapshots(now)
        self._peers.tick(now)
        self.maintenance.tick(now)

    def _completed(self, completion: Completion) -> None:
        if not (isinstance(completion, LogRead) and self.parts.log_reader.taken(completion)):
            super()._completed(completion)
