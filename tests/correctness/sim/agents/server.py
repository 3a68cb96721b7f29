"""A simulated server whose clients are real: it reads their requests from a socket, and drives
`ClientHandler` in the same order as `server/daemon.py`."""

import dataclasses
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import cast

from coordd.messages import levels
from coordd.messages.client import ReplyBody
from coordd.messages.command import Command
from coordd.messages.peer import AgentHeartbeats, PeerMessage
from coordd.server.deps import Deps
from coordd.server.requests.client_handler import SocketReplies
from coordd.server.rpc.replies import Waiter
from coordd.server.runtime.tasks import Budget
from coordd.server.settings import ClientSettings, LimitSettings, ServerSettings
from coordd.state.machine import Machine
from coordd.storage.log_store import LogStore
from coordd.storage.writer import Completion, LogRead
from coordd.transport.clients import ClientSocket
from coordd.types import server_name
from tests.correctness.sim.agents.connections import Switch, VirtualClientSocket
from tests.correctness.sim.agents.loop import START
from tests.correctness.sim.agents.system import EPOCH
from tests.correctness.sim.randomness import SeededRandom
from tests.correctness.sim.virtual.clock import Clock
from tests.correctness.sim.virtual.environment import Environment
from tests.correctness.sim.virtual.server import VirtualServer


@dataclass(frozen=True, kw_only=True)
class ServerOptions:
    level: int = levels.SUPPORTED
    """The feature level to which the cluster rises."""
    limits: LimitSettings = dataclasses.field(default_factory=LimitSettings)
    clients: ClientSettings = dataclasses.field(default_factory=ClientSettings)
    budget: Budget = dataclasses.field(default_factory=Budget)
    tick_s: float = 0.1
    """The interval of periodic work, which is most of an idle server's CPU time."""


class SocketServer(VirtualServer):
    """Faults: `crash` and `start`, `pause` and `resume`, and `socket.disconnect`."""

    def __init__(
        self, env: Environment, name: str, rng: SeededRandom, switch: Switch, address: str, options: ServerOptions
    ) -> None:
        super().__init__(env, name, rng)
        self.clock = Clock(env.schedule, START, 1.0, EPOCH + START)
        self.address = address
        self.options = options
        self.socket: VirtualClientSocket
        self.on_applied: Callable[[Machine], None] = lambda machine: None
        self._switch = switch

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

    def _assemble(self, store: LogStore, machine: Machine) -> None:
        self.cluster_id = store.identity.cluster_id
        self.socket = VirtualClientSocket(self._switch, self.name, self.address, self._wake, lambda: self.paused)
        super()._assemble(store, machine)
        self.parts.levels.supported_by = lambda member: self.options.level  # type: ignore[method-assign]
        self.node.on_configuration = self._configuration_changed

    def _deps(self) -> Deps:
        deps, socket = super()._deps(), cast(ClientSocket, self.socket)
        answers = SocketReplies(socket, deps.server_metrics, deps.answer_cache)
        return dataclasses.replace(deps, requests=socket, replies=answers)

    def _budget(self) -> Budget:
        return dataclasses.replace(self.options.budget)

    def _settings(self) -> ServerSettings:
        return dataclasses.replace(
            super()._settings(),
            cluster_name="dc1",
            client_address=self.address,
            clients=self.options.clients,
            limits=self.options.limits,
        )

    def _close(self) -> None:
        self.socket.close()
        self.parts.clients.api.saving.close()
        super()._close()

    def _configuration_changed(self) -> None:
        if self.node.configuration is not None:
            self.cluster_id = self.node.configuration.cluster_id

    def _leadership_changed(self) -> None:
        self.parts.clients.leadership_changed()

    def _machine_replaced(self) -> None:
        super()._machine_replaced()
        self.parts.clients.machine_replaced()

    def _run_once(self) -> None:
        now, clients, node = self.now(), self.parts.clients, self.node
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
            self._pass_snapshots(now)
        if now >= self.maintenance.scrubbing.next_at:
            self.maintenance.run_once(now)
        if now >= self._next_tick_at:
            self._tick(now)
        is_behind = node.machine.applied < node.committed and node.behind
        if clients.awake or is_behind or clients.has_backlog or (self.socket.buffered and clients.accepts_input):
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
        self._pass_snapshots(now)
        peers = [member.id for member in self.node.members if member.id != self.id]
        self.node.check_links(frozenset(filter(self.reaches, peers)), now)
        self.node.resync.run_once(now)
        self.parts.heartbeats.run_once()
        self.maintenance.tick(now)

    def _completed(self, completion: Completion) -> None:
        if not (isinstance(completion, LogRead) and self.parts.log_reader.taken(completion)):
            super()._completed(completion)

    def _receive(self, message: PeerMessage) -> None:
        if not isinstance(message, AgentHeartbeats):
            super()._receive(message)
        elif message.receiver == self.id:
            self.parts.heartbeats.taken(message, self.now())

    def send(self, message: PeerMessage) -> bool:
        if isinstance(message, AgentHeartbeats):
            receiver = message.receiver
            return self.reaches(receiver) and self.env.network.send(self.name, server_name(receiver), message)
        return super().send(message)
