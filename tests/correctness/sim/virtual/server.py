"""One simulated server: the production components on virtual time, network and disk.

This module replaces `server/daemon.py`: it opens the files, injects simulated dependencies, and runs the product's
`Loop` as events of the schedule. Input waits until the next iteration, which has a random latency. A crash loses
everything but the disk.
"""

from collections.abc import Callable, Iterator, Sequence, Sized
from contextlib import nullcontext
from itertools import compress
from pathlib import Path
from typing import Any, NamedTuple, cast

import msgspec

from coordd.errors import DamagedError, DiskFullError, StorageError, invariant
from coordd.messages import levels
from coordd.messages.bootstrap import JoinRequest
from coordd.messages.client import ReadResult, ReplyBody, Request
from coordd.messages.codec import decode_peer, encode_peer, encode_request
from coordd.messages.peer import (
    AgentHeartbeats,
    Hello,
    PeerMessage,
    StateDigest,
)
from coordd.messages.reports import ServerReport
from coordd.processes.log_output import Log
from coordd.raft.core import Raft
from coordd.raft.events import Bootstrapped, Event, ReadRequested, SnapshotFailed, SnapshotSent
from coordd.raft.output import LogEvent, Output, Role
from coordd.raft.replica import Rng
from coordd.raft.settings import RaftSettings
from coordd.resolver.hosts import Resolver
from coordd.server.assembly import Parts
from coordd.server.bootstrap.participant import initial_entries
from coordd.server.consensus.node import Node
from coordd.server.deps import AppliedBatch, Deps
from coordd.server.loop import Loop, ProcessHooks
from coordd.server.members.feature_levels import Levels
from coordd.server.members.handshake import Handshake
from coordd.server.peer_handler import PeerHandler
from coordd.server.peers.links import PeerLinks
from coordd.server.peers.roster import Roster
from coordd.server.rpc.replies import Waiter
from coordd.server.runtime.metrics import ServerMetrics
from coordd.server.runtime.small_writes import SmallWrites
from coordd.server.runtime.tasks import Budget
from coordd.server.runtime.worker_thread import WorkerThread
from coordd.server.settings import ClientSettings, LimitSettings, ServerSettings, StorageSettings
from coordd.server.settings import RaftSettings as LogSettings
from coordd.server.snapshots.transfer import Snapshots
from coordd.state.machine import Applied, Machine
from coordd.storage.log_store import LogStore
from coordd.storage.recovery import Recovered
from coordd.storage.reserve import Reserve
from coordd.storage.writer import Completion, LogCompacted
from coordd.types import Configuration, Index, Member, ServerId, Term, server_name
from tests.correctness.sim.checkers.core_view import view_of
from tests.correctness.sim.checkers.ledger import TermLog
from tests.correctness.sim.checkers.violation import Violation, check
from tests.correctness.sim.randomness import SeededRandom
from tests.correctness.sim.virtual.clock import Clock
from tests.correctness.sim.virtual.disk import Disk
from tests.correctness.sim.virtual.environment import Environment
from tests.correctness.sim.virtual.machine import WatchedMachine
from tests.correctness.sim.virtual.worker import VirtualWorker
from tests.correctness.sim.virtual.writer import VirtualWriter
from tests.support.server.harness import IDLE, FakeInbox

ALL_BYTES = 1 << 40
"""More bytes than any log here has."""
ROUNDING = 1e-7
"""Seconds added to a deadline, so that the server's own clock, whose rate is not 1, has certainly passed it."""
_SLICE_S = 0.002
_PEERS, _WAKEUP = "peers", "wakeup"


class ClientRequest(NamedTuple):
    """A client's request on the network."""

    client: str
    request: Request
    committed: Index = 0
    """The commit index when the request was sent. A linearizable read must reflect it."""


class ClientReply(NamedTuple):
    """A server's reply on the network."""

    request: int
    body: ReplyBody
    by: str
    at: float


class _WatchedRaft(Raft):
    """The production core, whose output is checked before the server acts on it."""

    def __init__(self, settings: RaftSettings, rng: Rng, server: VirtualServer) -> None:
        super().__init__(settings, rng)
        self._server = server

    def step(self, event: Event, now: float) -> Output:
        server, env = self._server, self._server.env
        if isinstance(event, ReadRequested):
            env.invariants.read_requested(server.id, event.read)
        elif isinstance(event, SnapshotSent | SnapshotFailed):
            env.counts["snapshots sent" if isinstance(event, SnapshotSent) else "transfers given up"] += 1
        env.record(server.name, "step", event)
        output = super().step(event, now)
        env.counts["steps"] += 1
        for fact in output.log_events:
            env.record(server.name, "fact", fact)
            env.counts[f"fact {fact.name}"] += 1
        env.invariants.stepped(server.id, output, view_of(self))
        env.oracle.committed()
        if output.leadership_changed and self.role is Role.LEADER:
            server.on_elected(server)
        return output


class _Log:
    """Counts and traces the server's log messages."""

    def __init__(self, server: VirtualServer) -> None:
        self._server = server

    def info(self, event: str, **values: object) -> None:
        self._server.logged[event] += 1
        self._server.env.record(self._server.name, f"log: {event}", values)

    debug = warning = error = info


class _Links:
    """Replaces `PeerLinks` for one incarnation, on a network that loses, duplicates and reorders messages."""

    def __init__(self, server: VirtualServer, rng: SeededRandom, cluster_id: str) -> None:
        self.cluster_id = cluster_id
        self.buffered: list[PeerMessage] = []
        self._server = server
        self._env = server.env
        self._rng = rng

    def send(self, message: PeerMessage) -> bool:
        env, name = self._env, self._server.name
        if isinstance(message, ServerReport):
            return env.options.reports and env.network.send(name, server_name(message.receiver), message)
        if isinstance(message, AgentHeartbeats):  # there are no agents
            return True
        env.record(name, "send", message)
        env.invariants.sending(self._server.id, message)
        payload: object = encode_peer("sim", message) if env.options.paranoid else message
        return env.network.send(name, server_name(message.receiver), payload)

    def receive(self, max_messages: int, max_bytes: int) -> Iterator[tuple[str, str, PeerMessage]]:
        checker = self._env.invariants
        cluster_id = next(iter(checker.ledger.configurations.values())).cluster_id  # a run has only one cluster
        messages, self.buffered = self.buffered[:max_messages], self.buffered[max_messages:]
        for message in messages:
            yield "", cluster_id, message
            if isinstance(message, StateDigest) and message.receiver == self._server.id:
                checker.compared(message, self._server.node.configuration)

    def connected(self, servers: list[ServerId]) -> frozenset[ServerId]:
        return frozenset(peer for peer in servers if self._env.network.connected(self._server.name, server_name(peer)))

    def reaches(self, server: ServerId) -> bool:
        """Return whether the connection to a server is up. In some runs this is wrong for live servers."""
        is_reachable = self._server.is_up(server_name(server)) and bool(self.connected([server]))
        return is_reachable and not self._rng.happens(self._env.tuning.broken)

    def address_of(self, member: Member, now: float) -> str:
        return ""

    def run_once(self, now: float = 0.0) -> None:
        pass

    follow_roster = run_once


class VirtualServer:
    """A named host. Each incarnation of its process lasts from `start` to `crash` or `stop`."""

    def __init__(self, env: Environment, name: str, rng: SeededRandom) -> None:
        self.env = env
        self.name = name
        self._rng = rng
        self.clock = Clock(
            env.schedule,
            rng.uniform(10, 1000),
            rng.uniform(0.99, 1.01),
            1.7e9 + rng.uniform(-5, 5),
            rng.uniform(0.9, 1.1),
        )
        self.disk = Disk(env, name, rng.branch("disk"))
        self._connections = rng.branch("connections")
        self.is_up: Callable[[str], bool] = lambda name: True
        self.id = ServerId("")
        self.up = False
        self.incarnation = 0
        self.paused = False
        self.refused = False
        """The process refuses to start, because its log is corrupt."""
        self.on_exit: Callable[[VirtualServer], None] = lambda server: None
        """Called when the process has exited on a disk error."""
        self.on_elected: Callable[[VirtualServer], None] = lambda server: None
        self.on_rise: Callable[[VirtualServer], None] = lambda server: None
        """Called when this leader has proposed the oldest served feature level."""
        self.on_applied: Callable[[Machine], None] = lambda machine: None
        self.logged = env.counts
        """How often each event was logged."""
        self.tick_s = 0.25
        self._state_synced: Index = 0
        """The applied index up to which the state is durable."""
        self.node: Node
        self.writer: VirtualWriter
        self.worker: VirtualWorker
        self.flusher: VirtualWorker
        self.snapshots: Snapshots

    # --- starting and stopping ---

    def format(self) -> ServerId:
        """Initialize the empty data directory, and return the new server ID."""
        store = self.disk.open()
        self.id = store.identity.server
        store.close()
        return self.id

    def start(self) -> None:
        invariant(not self.up, "a server is started twice")
        self.refused = False
        store: LogStore | None = None
        try:
            store = self.disk.open()
            self._start(store)
        except DamagedError as error:
            if not self.disk.health.faulty:
                raise
            if store is not None:
                store.abandon()
                self.env.invariants.stopped(self.id)
            self.refused = True
            self.env.counts["starts refused"] += 1
            self.env.record(self.name, "refused", str(error))

    def _start(self, store: LogStore) -> None:
        env = self.env
        self.id = store.identity.server
        recovered = self._recover(store)
        self._check_recovery(store, recovered)
        files, base = self.disk.files, recovered.base
        if self.disk.state_damage:
            env.counts["states damaged"] += 1
            files.quarantine(base.state_file)
        files.remove_all_but({base.state_file})
        machine = self._open_state(files.state_path(base), examined=True, verified=self.disk.verified)
        env.invariants.restored(self.id, machine.applied)
        if machine.applied:
            env.invariants.check_digest(self.id, machine.applied, machine.digest)
        self.incarnation += 1
        self._assemble(store, machine)
        env.counts["starts"] += 1
        env.record(self.name, "start", recovered)
        try:
            self.node.start(self.id, store.identity.boot, recovered, self.now())
        except DamagedError:
            self._close()
            raise
        self.up, self.paused = True, False
        self._set_timer()

    def _recover(self, store: LogStore) -> Recovered:
        """Recover the log store. On a new server, first give the state file a name."""
        recovered = store.recover()
        if recovered.base.state_file:
            return recovered
        named = msgspec.structs.replace(recovered.base, state_file=self.disk.files.new_name(0))
        return msgspec.structs.replace(recovered, base=store.set_base(named))

    def _open_state(
        self, path: str, *, examined: bool = False, verified: WatchedMachine | None = None
    ) -> WatchedMachine:
        name = Path(path).name
        if self.disk.health.full and not examined:
            raise DiskFullError(f"no space left for {path}: the simulated disk is full")

        def synced(applied: Index) -> None:
            self.disk.state_synced(name)
            self._state_synced = applied

        machine = verified or WatchedMachine.open(path, examined=examined)
        assert isinstance(machine, WatchedMachine)
        return machine.watched(self._applied, synced, self.disk.health)

    def _assemble(self, store: LogStore, machine: Machine) -> None:
        env, incarnation = self.env, self.incarnation
        self._identity = store.identity
        self._actions: list[tuple[Callable[..., object], tuple[Any, ...]]] = []
        self._awake = self._is_signalled = False
        self._timer = self._due = float("inf")
        self._floors: dict[tuple[str, int], Index] = {}
        """For each pending request, the commit index that a read must reflect."""
        self.writer = VirtualWriter(
            env, store, self.disk.health, self._rng.branch(f"writer-{incarnation}"), self.now, self._completed
        )
        self.worker, self.flusher = (
            VirtualWorker(env, self.disk.health, self._rng.branch(f"{name}-{incarnation}"), on_sync, self._signal)
            for name, on_sync in {
                "helper": self._on_state_checkpoint,
                # An early flush makes nothing durable.
                "flusher": lambda: self._on_state_checkpoint() if self.node.holding else None,
            }.items()
        )
        self.writer.space_changed()
        deps = self._deps()
        parts = self.parts = Parts(deps, machine)
        self.parts.duties.admits_in_any_term = True  # a fault may depose the first leader before it applies `admit`
        self.node, self.snapshots, self.maintenance = parts.node, parts.snapshots, parts.maintenance
        self.node.on_machine, self.node.apply_some = self._machine_replaced, self._apply_some
        parts.levels.raise_to_oldest_served = self._raise_to_oldest_served
        peers = PeerHandler(parts, deps, store, self._set_up_membership(deps), IDLE)
        hooks = ProcessHooks(peer_sockets=_PEERS, wakeup=_WAKEUP, on_wakeup=self._run_actions)
        self.loop = Loop(parts, deps, peers, hooks)
        self.loop.tick_s, self.loop.max_apply_entries = self.tick_s, env.tuning.apply_entries

    def _set_up_membership(self, deps: Deps) -> Handshake:
        """Return no handshake: all servers run this version."""
        self.parts.levels.supported_by = lambda member: levels.SUPPORTED
        if not self.env.options.admit:  # only the operator's changes keep a quorum of healthy disks
            self.parts.autopilot._change_automatically = lambda now: None
        return IDLE

    def _raise_to_oldest_served(self, now: float) -> None:
        last = self.node.raft.replica.log.last
        Levels.raise_to_oldest_served(self.parts.levels, now)
        if self.node.raft.replica.log.last > last:
            self.on_rise(self)

    def _on_state_checkpoint(self) -> None:
        self.disk.state_synced(self.node.state_file)
        moved = self.disk.applied_without_wal(self.node.state_file)
        self._state_synced = self._state_synced if moved is None else moved

    def _deps(self) -> Deps:
        tuning = self.env.tuning
        self._files = self.disk.files
        self._links, self.socket = _Links(self, self._connections, self._identity.cluster_id), FakeInbox()
        return Deps(
            settings=self._settings(),
            hello=Hello(self.name, self.id, 0, "sim", "", 0),
            raft=_WatchedRaft(self._core_settings(), self._rng.branch(f"core-{self.incarnation}"), self),
            writer=SmallWrites(cast(Any, self.writer)),
            links=cast(PeerLinks, self._links),
            roster=Roster("", ()),
            resolver=Resolver(look_up=lambda address: (address,), start=lambda work: work()),
            requests=self.socket,
            replies=self,
            files=self._files,
            reserve=Reserve(self.disk.directory, 0),
            worker=cast(WorkerThread, self.worker),
            flusher=cast(WorkerThread, self.flusher),
            server_metrics=ServerMetrics(),
            log=cast(Log, _Log(self)),
            clock=self.now,
            wall=self.clock.wall,
            open_state=self._open_state,
            start_gateway=cast(Any, None),  # there are no remote datacenters
            watch=lambda thing, begins: None,
            on_event=self._on_log_event,
            budget=self._budget(),
            snapshot_idle_seconds=tuning.idle_seconds,
            snapshot_keep_seconds=tuning.keep_seconds,
        )

    def _budget(self) -> Budget:
        if not self.env.options.budgets:
            return Budget()
        rng = self._rng.branch(f"budget-{self.incarnation}")
        return Budget(query=rng.choice([0, 10, 60]), entry=rng.choice([20, 40, 80]), slice=rng.choice([15, 50]))

    def _core_settings(self) -> RaftSettings:
        """Return this server's Raft settings. They survive restarts, but may differ between servers."""
        tuning, rng = self.env.tuning, self._rng.branch("settings")
        floor = tuning.raft.election_timeout * rng.choice(tuning.floors)
        return msgspec.structs.replace(
            tuning.raft,
            election_timeout=floor,
            max_election_timeout=max(floor, tuning.raft.max_election_timeout),
            lease_duration=0.8 * floor,
            priority=rng.choice(tuning.priorities),
        )

    def _settings(self) -> ServerSettings:
        tuning = self.env.tuning
        return ServerSettings(
            name=self.name,
            cluster_name="sim",
            data_dir=self.disk.directory,
            key_file=self.disk.directory,
            raft_address=f"{self.name}:1",
            client_address=f"{self.name}:2",
            raft=LogSettings(
                trailing_entries=tuning.trailing_entries,
                compact_after_entries=tuning.compact_after_entries,
                snapshot_chunk_bytes=tuning.chunk_bytes,
                snapshot_credits=tuning.credits,
                snapshot_receivers=tuning.receivers,
            ),
            storage=StorageSettings(
                state_checkpoint_ms=tuning.checkpoint_ms,
                state_checkpoint_entries=tuning.checkpoint_entries,
                scrub_interval_s=tuning.scrub_seconds,
                compare_every_entries=tuning.compare_entries,
            ),
            admit=self.env.options.admit,
            upgrade_hold=False,
            clients=ClientSettings(expiry_s=600, reap_after_s=600),
            limits=LimitSettings(
                pending_writes=1000, pending_reads=1000, watches=1000, watch_idle_ms=5_000, watch_wait_ms=10_000
            ),
        )

    def _check_recovery(self, store: LogStore, recovered: Recovered) -> None:
        """Pass the recovered log and hard state to the checker."""
        stored = store.read(store.base.index + 1, ALL_BYTES)
        assert stored is not None
        log = TermLog(store.base.index, store.base.term, list(stored[1].terms()) if stored[1].entries else [])
        hard = store._hard_state
        faulty, boot = self.disk.health.faulty, store.identity.boot
        if self.env.invariants.booted(self.id, boot, log, hard.term, hard.vote, recovered.promised, faulty):
            self.env.counts["logs shortened"] += 1

    def crash(self) -> str:
        checkpointer, other = (self.flusher, self.worker) if self.node.holding else (self.worker, self.flusher)
        other.end()
        fate = self.disk.power_off(self.writer, checkpointer, self.node.state_file)
        self._end()
        self.env.record(self.name, "crash", fate)
        return fate

    def stop(self) -> None:
        """Stop cleanly. Writes that are still queued are dropped, which is safe because none was acknowledged."""
        self.writer.end()
        self.worker.end()
        self.flusher.end()
        self.node.cancel_tasks()
        failed = False
        try:
            with self.disk.health.writing():
                self.writer.log.close()
                if self.node.has_state:
                    self.node.writable.checkpoint()
        except StorageError:
            failed = True
            if not self.disk.health.faulty:
                raise
        self._end()
        if failed:
            self.disk.leave()
        self.disk.health.writable = None
        self.env.record(self.name, "stop")

    def discard(self) -> None:
        """Release the server's resources at the end of the run."""
        self.writer.end()
        self.worker.end()
        self.flusher.end()
        self.disk.power_off(self.writer)
        self._close()

    def _end(self) -> None:
        self.up = self.paused = False
        self.incarnation += 1
        self._close()
        self.env.invariants.stopped(self.id)

    def _close(self) -> None:
        counts, observed = self.env.counts, self.node.observed
        counts["checkpoints"] += self.maintenance.compaction.checkpoints
        counts["scrubs"] += observed.scrubs
        counts["digests compared"] += observed.digests_compared
        counts["digests differed"] += observed.digests_differed
        counts["states lost"] += observed.states_lost
        if self.env.options.budgets:  # otherwise they never occur, which a long series reports
            counts["long entries"] += observed.long_entries
            counts["long queries"] += observed.long_queries
        self.node.cancel_tasks()
        self.maintenance.scrubbing.close()
        self.snapshots.close()
        self.node.machine.close()
        self._files.close()

    def wipe(self) -> ServerId:
        """Replace the disk, and return the new server ID."""
        self.disk.wipe()
        self.refused = False
        return self.format()

    def pause(self) -> None:
        """Freeze the process, as SIGSTOP does. Its disk keeps working."""
        self.paused = True

    def resume(self) -> None:
        self.paused = False
        self._wake()

    # --- time --------------------------------------------------------------------------------------------------------

    def now(self) -> float:
        return self.clock.now()

    def act(self, incarnation: int, action: Callable[..., object], *arguments: Any) -> None:
        """Run an action in the next loop iteration, unless the incarnation has ended."""
        if incarnation == self.incarnation:
            self._actions.append((action, arguments))
            self._signal()

    def _run_actions(self) -> None:
        actions, self._actions, self._is_signalled = self._actions, [], False
        for action, arguments in actions:
            action(*arguments)
            self.parts.clients.awake = True

    def _signal(self) -> None:
        """Wake the loop as another thread does."""
        self._is_signalled = True
        self._wake()

    def _wake(self) -> None:
        if not self._awake and not self.paused:
            self._awake = True
            latency = self.env.tuning.loop_latency
            delay = self._rng.expovariate(1.0) * latency if latency else 0.0
            self.env.schedule.after(delay, self._run_if_current, self.incarnation)

    def _set_timer(self) -> None:
        now = self.now()
        due = self.loop.next_deadline(now)
        if due <= now:  # Unfinished work takes time, in which other events may occur.
            is_long = self.env.options.budgets and self.parts.clients.reads.unfinished
            mean = _SLICE_S if is_long else self.env.tuning.apply_latency if self.node.behind else 0.0
            if not mean:
                self._wake()
                return
            due = now + self._rng.expovariate(1.0) * mean
        self._due = self.clock.virtual(due) + ROUNDING
        if self._due < self._timer:
            self._timer = self._due
            self.env.schedule.at(self._due, self._on_timer, self.incarnation, self._due)

    def _on_timer(self, incarnation: int, at: float) -> None:
        if incarnation != self.incarnation or at != self._timer:
            return
        self._timer = float("inf")
        if self._due > self.env.schedule.now:
            self._set_timer()
        else:
            self._wake()

    # --- the loop ----------------------------------------------------------------------------------------------------

    def _run_if_current(self, incarnation: int) -> None:
        if incarnation == self.incarnation:
            self._awake = False
            if not self.paused:
                try:
                    self._run_once()
                except StorageError as error:
                    if not self.disk.health.faulty:
                        raise
                    self._die(error)

    def _die(self, error: StorageError) -> None:
        self.env.counts["exits on disk errors"] += 1
        self.env.record(self.name, "ends", str(error))
        self.crash()
        self.disk.health.writable = None
        self.on_exit(self)

    def set_full(self, full: bool) -> None:
        self.disk.health.full = full
        if self.up:
            self.writer.space_changed()
            if isinstance(self.node.machine, WatchedMachine):
                self.node.machine.space_changed()

    def _run_once(self) -> None:
        self.loop.run_once(self._poll())
        self.loop.update_backpressure()
        if self._poll():
            self._wake()
        self._set_timer()

    def _poll(self) -> list[object]:
        messages, requests = self._unread()
        sources = (_PEERS, _WAKEUP, self.socket)
        return list(compress(sources, (messages, self._is_signalled, requests and self.loop.polls_clients)))

    def _unread(self) -> tuple[Sized, Sized]:
        """Return the buffered messages of peers, and of clients."""
        return self._links.buffered, self.socket.frames

    def _apply_some(self, max_entries: int, now: float) -> AppliedBatch | None:
        """Call the node's method, with the disk's faults also in force for a slice of a long entry."""
        is_long = self.node.is_applying_long_entry
        with self.disk.health.writing() if is_long else nullcontext():
            batch = Node.apply_some(self.node, max_entries, now)
        if is_long and isinstance(self.node.machine, WatchedMachine):  # the disk may have changed meanwhile
            self.node.machine.space_changed()
        if batch is not None:
            self.on_applied(self.node.writable)
        return batch

    def _applied(self, first: Index, entries: Any, results: Sequence[Applied], digest: int) -> None:
        self.env.record(self.name, "applied", first + len(entries) - 1)
        self.env.counts["applied"] += len(entries)
        self.env.invariants.applied(self.id, first, entries, digest)
        self.env.oracle.applied(first, entries, results)

    def greeted(self, request: JoinRequest, hello: Hello) -> None:
        """Handle the join request and the Hello of a server that has no leader."""
        self.parts.autopilot.admissions.greeted(request)
        self.parts.levels.heard(request.member.public_key, hello)
        self.parts.operator.membership._roster.greeted(request.member.id, request.member.public_key)

    def _on_log_event(self, event: LogEvent) -> None:
        """Fail the run on an internal error, which a real server would only report to the client."""
        if event.name == "request failed":
            raise Violation(0, "a request caused an internal error", **event.values)

    # --- input ---

    def deliver(self, payload: object) -> None:
        """Accept a message from the network. It may be addressed to an earlier server ID of this host."""
        if not self.up:
            return
        if isinstance(payload, ClientRequest):
            self._floors[payload.client, payload.request.id] = payload.committed
            self.socket.frames.append((payload.client.encode(), encode_request(payload.request)))
        else:
            self._links.buffered.append(decode_peer(payload).message if isinstance(payload, bytes) else payload)
        self._wake()

    def _completed(self, completion: Completion) -> None:
        if isinstance(completion, LogCompacted) and completion.base.state_file == self.node.state_file:
            base, synced = completion.base.index, self._state_synced
            check(base <= synced, 9, "the log is compacted beyond the durable state", base=base, synced=synced)
        self._signal()

    def _machine_replaced(self) -> None:
        self.parts.clients.machine_replaced()
        machine, checker = self.node.machine, self.env.invariants
        if not self.node.has_state:
            checker.state_discarded(self.id)
            return
        self.env.counts["states resynced"] += checker.ledger.records[self.id].stateless
        checker.restored(self.id, machine.applied)
        checker.check_digest(self.id, machine.applied, machine.digest)

    # --- output ---

    def send_to(self, waiter: Waiter, body: ReplyBody) -> bool:
        if waiter.then is not None:
            waiter.then(body)
            return True
        client = waiter.connection.decode()
        answered = ClientReply(waiter.request, body, self.name, self.env.schedule.now)
        floor = self._floors.pop((client, waiter.request), 0)
        if isinstance(body, ReadResult):
            self.env.invariants.read_answered(self.id, floor, self.node.machine.applied)
        return self.env.network.send(self.name, client, answered, once=True, reliable=client.startswith("w"))

    # --- corruption ---

    def corrupt_digest(self) -> bool:
        """Flip a bit of the state's digest in memory. The rows stay correct, so clients must notice nothing."""
        if not self.up or not self.node.has_state or self.node.is_applying_long_entry:
            return False
        table = self._rng.choice(self.node.machine._rows.tables)
        table.digest ^= 1 << self._rng.randrange(128)
        self.env.invariants.digest_corrupted(self.id)
        return True

    def damage(self) -> str:
        """Return the corruption in the current state file, or "" if there is none or the server has no state."""
        if not self.up or not self.node.has_state:
            return ""
        return self.disk.damage(self.node.state_file)

    # --- for the operator --------------------------------------------------------------------------------------------

    def bootstrap(self, configuration: Configuration, level: int = levels.SUPPORTED) -> None:
        event = Bootstrapped(configuration, entries=initial_entries(level, None))
        self.act(self.incarnation, lambda: self.node.bootstrap(event, self.now()))

    @property
    def leads(self) -> bool:
        return self.up and self.node.leading

    @property
    def term(self) -> Term:
        return self.node.raft.replica.term
