"""One server: the daemon's parts on virtual time, network and disk.

Core, node, API, proposals, reads, watches, the leader's duties, snapshots, upkeep, stores and state are shipped; this file is
what `server/daemon.py` is to them: it gives them ports of its own and turns their loop. What comes in waits until the loop, which
has a latency of its own, takes it up. A crash takes everything in a life but the disk.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Any, NamedTuple, cast

import msgspec

from coordd.errors import DamagedError, DiskFullError, StorageError, invariant
from coordd.messages import levels
from coordd.messages.bootstrap import JoinRequest
from coordd.messages.client import ReadResult, ReplyBody, Request
from coordd.messages.codec import decode_peer, encode_peer, encode_request
from coordd.messages.peer import Hello, Message, PeerMessage, SnapshotChunk, SnapshotCredit, StateDigest, StateWanted
from coordd.messages.reports import ServerReport
from coordd.processes.log_output import Log
from coordd.raft.core import Raft
from coordd.raft.events import Bootstrapped, Event, ReadRequested, SnapshotReceived, SnapshotSent
from coordd.raft.output import LogEvent, Output, Role
from coordd.raft.replica import Rng
from coordd.raft.settings import RaftSettings
from coordd.resolver.hosts import Resolver
from coordd.server.assembly import Parts
from coordd.server.consensus.node import Node
from coordd.server.deps import Deps
from coordd.server.peers.links import PeerLinks
from coordd.server.peers.roster import Roster
from coordd.server.rpc.replies import Waiter
from coordd.server.runtime.metrics import ServerMetrics
from coordd.server.runtime.tasks import Budget
from coordd.server.runtime.worker_thread import WorkerThread
from coordd.server.settings import ClientSettings, LimitSettings, ServerSettings, StorageSettings
from coordd.server.settings import RaftSettings as LogSettings
from coordd.server.snapshots.transfer import Snapshots
from coordd.state.machine import Applied, Machine
from coordd.state.topics import Topic
from coordd.storage.log_store import LogStore
from coordd.storage.recovery import Recovered
from coordd.storage.reserve import Reserve
from coordd.storage.writer import ChainFound, Completion, LogCompacted
from coordd.types import Configuration, Index, Member, ServerId, Term, server_name
from tests.correctness.sim.checkers.ledger import TermLog
from tests.correctness.sim.checkers.look import look
from tests.correctness.sim.checkers.violation import Violation, check
from tests.correctness.sim.randomness import Chance
from tests.correctness.sim.virtual.clock import Clock
from tests.correctness.sim.virtual.disk import Disk
from tests.correctness.sim.virtual.environment import Surroundings
from tests.correctness.sim.virtual.helper import VirtualHelper
from tests.correctness.sim.virtual.machine import WatchedMachine
from tests.correctness.sim.virtual.writer import VirtualWriter

__all__ = ["Answered", "Asked", "Server"]

ALL = 1 << 40
"""More bytes than any log here has."""
ROUNDING = 1e-7
"""Seconds added to a deadline, so that the server's own clock, whose rate is not 1, has certainly passed it."""
_SLICE_SECONDS = 0.002
OFTEN = 0.25


class Asked(NamedTuple):
    """A client's request on its way."""

    client: str
    request: Request
    committed: Index = 0
    """A linearizable read must see at least this: all that was committed when it was asked."""


class Answered(NamedTuple):
    """And its answer."""

    request: int
    body: ReplyBody
    by: str
    at: float


class _WatchedRaft(Raft):
    """The shipped core; the judge sees every output before it is acted on."""

    def __init__(self, settings: RaftSettings, rng: Rng, server: "Server") -> None:
        super().__init__(settings, rng)
        self._server = server

    def step(self, event: Event, now: float) -> Output:
        server, around = self._server, self._server.around
        if isinstance(event, ReadRequested):
            around.invariants.read_asked(server.id, event.read)
        around.say(server.name, "step", event)
        output = super().step(event, now)
        around.counts["steps"] += 1
        for fact in output.log_events:
            around.say(server.name, "fact", fact)
            around.counts[f"fact {fact.name}"] += 1
        around.invariants.stepped(server.id, output, look(self))
        around.oracle.committed()
        if output.leadership_changed and self.role is Role.LEADER:
            server.on_office(server)
        return output


class _Log:
    """What the care for the state says."""

    def __init__(self, server: "Server") -> None:
        self._server = server

    def info(self, event: str, detail: str = "") -> None:
        self._server._reported(event, detail)

    warning = info

    def error(self, event: str, **values: object) -> None:
        self._server._reported(event, str(values))


class _NoSocket:
    """Requests come in as calls."""

    def iter_messages(self, max_messages: int, max_bytes: int) -> Iterator[tuple[bytes, bytes]]:
        yield from ()

    def sender(self) -> str:
        return ""

    def is_connected(self, connection: bytes) -> bool:
        return True

    def decongested(self) -> list[bytes]:
        return []


class Server:
    """One host by name. `up` while a process lives on it; each life is one `start` to one `crash` or `stop`."""

    cluster_id = "sim"

    def __init__(self, around: Surroundings, name: str, chance: Chance) -> None:
        self.around = around
        self.name = name
        self._chance = chance
        self.clock = Clock(
            around.schedule,
            chance.uniform(10, 1000),
            chance.uniform(0.99, 1.01),
            1.7e9 + chance.uniform(-5, 5),
            chance.uniform(0.9, 1.1),
        )
        self.disk = Disk(around, name, chance.branch("disk"))
        self._connections = chance.branch("connections")
        self.is_up: Callable[[str], bool] = lambda name: True
        self.id = ServerId("")
        self.up = False
        self.life = 0
        self.paused = False
        self.refused = False
        """Its process does not start: the log is damaged."""
        self.on_death: Callable[[Server], None] = lambda server: None
        """The process ended by itself, as its disk failed."""
        self.on_office: Callable[[Server], None] = lambda server: None
        """It has been elected."""
        self._state_synced: Index = 0
        """What the disk surely holds of the state."""
        self.node: Node
        self.writer: VirtualWriter
        self.worker: VirtualHelper
        self.flusher: VirtualHelper
        self.snapshots: Snapshots

    # --- lives -------------------------------------------------------------------------------------------------------

    def format(self) -> ServerId:
        """Use the empty data folder for the first time."""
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
            if not self.disk.condition.faulty:
                raise
            if store is not None:
                store.abandon()
                self.around.invariants.ended(self.id)
            self.refused = True
            self.around.counts["starts refused"] += 1
            self.around.say(self.name, "refused", str(error))

    def _start(self, store: LogStore) -> None:
        around = self.around
        self.id = store.identity.server
        recovered = self._recover(store)
        self._report(store, recovered)
        files, base = self.disk.files, recovered.base
        if self.disk.state_damage:
            around.counts["states damaged"] += 1
            files.quarantine(base.state_file)
        files.remove_all_but({base.state_file})
        machine = self._open_state(files.state_path(base), examined=True, verified=self.disk.verified)
        around.invariants.restored(self.id, machine.applied)
        if machine.applied:
            around.invariants.resembles(self.id, machine.applied, machine.digest)
        self.life += 1
        self._assemble(store, machine)
        around.counts["starts"] += 1
        around.say(self.name, "start", recovered)
        try:
            self.node.start(self.id, store.identity.boot, recovered, self.now())
        except DamagedError:
            self._close()
            raise
        self.up, self.paused = True, False
        self._set_timer()

    def _recover(self, store: LogStore) -> Recovered:
        """What the storage remembers; a new server's state file gets its name first."""
        recovered = store.recover()
        if recovered.base.state_file:
            return recovered
        named = msgspec.structs.replace(recovered.base, state_file=self.disk.files.new_name(0))
        return msgspec.structs.replace(recovered, base=store.set_base(named))

    def _open_state(
        self, path: str, *, examined: bool = False, verified: WatchedMachine | None = None
    ) -> WatchedMachine:
        name = Path(path).name
        if self.disk.condition.full and not examined:
            raise DiskFullError(f"no space left for {path}: the simulated disk is full")

        def synced(applied: Index) -> None:
            self.disk.state_synced(name)
            self._state_synced = applied

        machine = verified or WatchedMachine.open(path, examined=examined)
        assert isinstance(machine, WatchedMachine)
        return machine.watched(self._applied, synced, self.disk.condition)

    def _assemble(self, store: LogStore, machine: Machine) -> None:
        around, life = self.around, self.life
        self._inbox: list[tuple[Callable[..., object], tuple[Any, ...]]] = []
        self._awake = False
        self._timer = self._due = float("inf")
        self._changes: set[Topic] = set()
        self._was_leading = self._was_led = False
        self._floors: dict[tuple[str, int], Index] = {}
        """Requests that wait for an answer."""
        self._often_at = self.now()
        self._apply_at = 0.0
        self.writer = VirtualWriter(
            around,
            store,
            self.disk.condition,
            self._chance.branch(f"writer-{life}"),
            self.now,
            lambda done: self.act(life, self._completed, done),
        )
        self.worker, self.flusher = (
            VirtualHelper(
                around,
                self.disk.condition,
                self._chance.branch(f"{name}-{life}"),
                on_sync,
                lambda done: self.act(life, done),
            )
            for name, on_sync in {
                "helper": self._state_moved,
                # What is written out early is no more durable than before.
                "flusher": lambda: self._state_moved() if self.node.holding else None,
            }.items()
        )
        self.writer.space_changed()
        self._continues = False
        """Whether a turn is scheduled for unfinished reads."""
        parts = self.parts = Parts(self._ports(), machine)
        self.node, self.snapshots, self.care, self._duties = parts.node, parts.snapshots, parts.care, parts.duties
        # No server greets others here, and all run this version.
        parts.levels.supported_by = lambda member: levels.SUPPORTED  # type: ignore[method-assign]
        clients, self._operator, self._levels = parts.clients, parts.operator, parts.levels
        self._proposals, self._watches, self._reads, self._api = (
            clients.proposals,
            clients.watches,
            clients.reads,
            clients.api,
        )
        self.node.on_leadership = self._leadership_changed
        self.node.on_machine = self._machine_replaced

    def _state_moved(self) -> None:
        self.disk.state_synced(self.node.state_file)
        moved = self.disk.applied_without_wal(self.node.state_file)
        self._state_synced = self._state_synced if moved is None else moved

    def _ports(self) -> Deps:
        tuning = self.around.tuning
        self._files = self.disk.files
        return Deps(
            settings=self._settings(),
            hello=Hello(self.name, self.id, 0, "sim", "", 0),
            raft=_WatchedRaft(self._core_settings(), self._chance.branch(f"core-{self.life}"), self),
            writer=self.writer,
            links=cast(PeerLinks, self),
            roster=Roster("", ()),
            resolver=Resolver(look_up=lambda address: (address,), start=lambda work: work()),
            requests=_NoSocket(),
            answers=self,
            files=self._files,
            reserve=Reserve(self.disk.directory, 0),
            worker=cast(WorkerThread, self.worker),
            flusher=cast(WorkerThread, self.flusher),
            server_metrics=ServerMetrics(),
            log=cast(Log, _Log(self)),
            clock=self.now,
            wall=self.clock.wall,
            open_state=self._open_state,
            start_gateway=cast(Any, None),  # nothing lies elsewhere
            watch=lambda thing, begins: None,
            on_event=self._told,
            budget=self._budget(),
            snapshot_idle_seconds=tuning.idle_seconds,
            snapshot_keep_seconds=tuning.keep_seconds,
        )

    def _budget(self) -> Budget:
        if not self.around.options.budgets:
            return Budget()
        chance = self._chance.branch(f"budget-{self.life}")
        return Budget(
            query=chance.choice([0, 10, 60]), entry=chance.choice([20, 40, 80]), slice=chance.choice([15, 50])
        )

    def _core_settings(self) -> RaftSettings:
        """The same in each life; servers may differ, as while an operator changes them one by one."""
        tuning, chance = self.around.tuning, self._chance.branch("settings")
        floor = tuning.raft.election_timeout * chance.choice(tuning.floors)
        return msgspec.structs.replace(
            tuning.raft,
            election_timeout=floor,
            max_election_timeout=max(floor, tuning.raft.max_election_timeout),
            lease_duration=0.8 * floor,
            priority=chance.choice(tuning.priorities),
        )

    def _settings(self) -> ServerSettings:
        tuning = self.around.tuning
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
            admit=self.around.options.admit,
            clients=ClientSettings(expiry_s=600, reap_after_s=600),
            limits=LimitSettings(
                pending_writes=1000, pending_reads=1000, watches=1000, watch_idle_ms=5_000, watch_wait_ms=10_000
            ),
        )

    def _reported(self, event: str, text: str) -> None:
        self.around.counts[event] += 1
        self.around.say(self.name, event, text)

    def _report(self, store: LogStore, recovered: Recovered) -> None:
        """Tell the judge what the disk holds, from the files."""
        found = store.read(store.base.index + 1, ALL)
        assert found is not None
        log = TermLog(store.base.index, store.base.term, list(found[1].terms()) if found[1].entries else [])
        hard = store._hard_state
        faulty, boot = self.disk.condition.faulty, store.identity.boot
        if self.around.invariants.booted(self.id, boot, log, hard.term, hard.vote, recovered.promised, faulty):
            self.around.counts["logs shortened"] += 1

    def crash(self) -> str:
        moves, rests = (self.flusher, self.worker) if self.node.holding else (self.worker, self.flusher)
        rests.end()
        fate = self.disk.cut(self.writer, moves, self.node.state_file)
        self._end()
        self.around.say(self.name, "crash", fate)
        return fate

    def stop(self) -> None:
        """A clean end: what was submitted is lost, as nobody heard of it."""
        self.writer.end()
        self.worker.end()
        self.flusher.end()
        self.node.cancel_tasks()
        failed = False
        try:
            with self.disk.condition.writing():
                self.writer.log.close()
                self.node.machine.checkpoint()
        except StorageError:
            failed = True
            if not self.disk.condition.faulty:
                raise
        self._end()
        if failed:
            self.disk.leave()
        self.disk.condition.writable = None
        self.around.say(self.name, "stop")

    def discard(self) -> None:
        """The run is over."""
        self.writer.end()
        self.worker.end()
        self.flusher.end()
        self.disk.cut(self.writer)
        self._close()

    def _end(self) -> None:
        self.up = self.paused = False
        self.life += 1
        self._close()
        self.around.invariants.ended(self.id)

    def _close(self) -> None:
        counts, observed = self.around.counts, self.node.observed
        counts["checkpoints"] += self.care.compaction.checkpoints
        counts["scrubs"] += observed.scrubs
        counts["digests compared"] += observed.digests_compared
        counts["digests differed"] += observed.digests_differed
        counts["states lost"] += observed.states_lost
        if self.around.options.budgets:  # otherwise they never occur, which a long series reports
            counts["long entries"] += observed.long_entries
            counts["long queries"] += observed.long_queries
        self.node.cancel_tasks()
        self.care.scrubbing.close()
        self.snapshots.close()
        self.node.machine.close()
        self._files.close()

    def wipe(self) -> ServerId:
        """A new disk: a new identity."""
        self.disk.wipe()
        self.refused = False
        return self.format()

    def pause(self) -> None:
        """The process stands still, the machine around it does not."""
        self.paused = True

    def resume(self) -> None:
        self.paused = False
        self._wake()

    # --- time --------------------------------------------------------------------------------------------------------

    def now(self) -> float:
        return self.clock.now()

    def act(self, life: int, action: Callable[..., object], *arguments: Any) -> None:
        """In the next turn of this life's loop."""
        if life == self.life:
            self._inbox.append((action, arguments))
            self._wake()

    def later(self, delay: float, action: Callable[..., object], *arguments: Any) -> None:
        self.around.schedule.after(delay, self.act, self.life, action, *arguments)

    def _wake(self) -> None:
        if not self._awake and not self.paused:
            self._awake = True
            latency = self.around.tuning.loop_latency
            delay = self._chance.expovariate(1.0) * latency if latency else 0.0
            self.around.schedule.after(delay, self._turn_if, self.life)

    def _set_timer(self) -> None:
        reading = min(self.node.next_deadline, self._often_at)
        self._due = self.clock.virtual(reading) + ROUNDING
        if self._due < self._timer:
            self._timer = self._due
            self.around.schedule.at(self._due, self._ring, self.life, self._due)

    def _ring(self, life: int, at: float) -> None:
        if life != self.life or at != self._timer:
            return
        self._timer = float("inf")
        if self._due > self.around.schedule.now:
            self._set_timer()
        else:
            self._wake()

    # --- the loop ----------------------------------------------------------------------------------------------------

    def _turn_if(self, life: int) -> None:
        if life == self.life:
            self._awake = False
            if not self.paused:
                try:
                    self._turn()
                except StorageError as error:
                    if not self.disk.condition.faulty:
                        raise
                    self._die(error)

    def _die(self, error: StorageError) -> None:
        self.around.counts["processes ended by their disk"] += 1
        self.around.say(self.name, "ends", str(error))
        self.crash()
        self.disk.condition.writable = None
        self.on_death(self)

    def set_full(self, full: bool) -> None:
        self.disk.condition.full = full
        if self.up:
            self.writer.space_changed()
            if isinstance(self.node.machine, WatchedMachine):
                self.node.machine.space_changed()

    def _turn(self) -> None:
        """As the daemon's: what came in, one proposal, the tick, a slice of applying, answers."""
        now = self.now()
        inbox, self._inbox = self._inbox, []
        for action, arguments in inbox:
            action(*arguments)
        self._propose(now)
        self._reads.turn(self.now)
        if now >= self.node.next_deadline:
            self.node.tick(now)
        if self.node.committed > self.node.machine.applied:
            self._apply(now)
        self._duties.turn(self._changes, now, self.clock.wall())
        if self._changes:
            self._watches.changed(sorted(self._changes))
            self._changes = set()
        self._reads.turn(self.now)
        self._pass_snapshots(now)
        self.care.turn(now)
        if now >= self._often_at:
            self._tick(now)
        if self.around.options.budgets and self._reads.unfinished and not self._continues:
            self._continues = True
            self.later(self._chance.expovariate(1.0) * _SLICE_SECONDS, self._continue)
        self._set_timer()

    def _continue(self) -> None:
        self._continues = False

    def _propose(self, now: float) -> None:
        entries = self._proposals.take_batch(now)
        if entries:
            answer = self.node.propose(entries, now)
            self._proposals.proposed(answer, self._operator.overview.leader_address())

    def _apply(self, now: float) -> None:
        schedule, tuning = self.around.schedule, self.around.tuning
        if schedule.now < self._apply_at:
            return
        is_long = self.node.is_applying_long_entry
        with self.disk.condition.writing() if is_long else nullcontext():
            batch = self.node.apply_some(self.care.entries_at_once(tuning.apply_entries), now)
        if is_long and isinstance(self.node.machine, WatchedMachine):  # the disk may have changed meanwhile
            self.node.machine.space_changed()
        if batch is not None:
            self._changes |= self.node.machine.changes
            self.care.applied(batch, now)
            self._proposals.applied(batch, now)
        if self.node.behind:
            delay = self._chance.expovariate(1.0) * tuning.apply_latency
            self._apply_at = schedule.now + delay
            schedule.after(delay, self.act, self.life, _nothing)

    def _applied(self, first: Index, entries: Any, results: Sequence[Applied], digest: int) -> None:
        self.around.say(self.name, "applied", first + len(entries) - 1)
        self.around.counts["applied"] += len(entries)
        self.around.invariants.applied(self.id, first, entries, digest)
        self.around.oracle.applied(first, entries, results)

    def _pass_snapshots(self, now: float) -> None:
        """As `PeerHandler.pass_snapshots`."""
        self.snapshots.turn(now)
        for outcome in self.snapshots.take_outcomes():
            if isinstance(outcome, SnapshotReceived):
                self.node.snapshot_received(outcome, now)
                self.snapshots.discard_unwanted(self.node.taking_state)
            else:
                self.around.counts["snapshots sent" if isinstance(outcome, SnapshotSent) else "transfers given up"] += 1
                self.node.snapshot_sent(outcome, now)

    def _tick(self, now: float) -> None:
        self._often_at = now + OFTEN
        self._duties.tick(now, self.clock.wall())
        self._propose(now)
        self._proposals.expire(now)
        self._reads.expire(now)
        self._watches.tick(now)
        configuration = self.node.configuration
        members = [m for m in configuration.members if m.id != self.id] if configuration else []
        connected = self.around.network.connected
        self.node.check_links(frozenset(m.id for m in members if connected(self.name, m.name)), now)
        self.node.resync.turn(now)
        self.care.tick(now)
        if self.around.options.admit:
            self._operator.turn(now)
        else:
            self._operator.reports.tick(now)
            self._operator.placer.tick(now)

    def greeted(self, here: JoinRequest, hello: Hello) -> None:
        """A server says that it hears no leader, and says hello if this one has asked for it."""
        self._operator.admissions.greeted(here)
        self._levels.heard(here.member.public_key, hello)
        self._operator._roster.greeted(here.member.id, here.member.public_key)

    def _told(self, fact: LogEvent) -> None:
        """A server answers the request that has met a fault of the program, and lives on. Here it is a finding."""
        if fact.name == "request failed":
            raise Violation(0, "a request met a fault of the program", **fact.values)

    # --- what comes in -----------------------------------------------------------------------------------------------

    def deliver(self, travelled: object) -> None:
        """Something arrives at this host; it may be meant for a server that is no more."""
        if not self.up:
            return
        if isinstance(travelled, Asked):
            self.act(self.life, self._ask, travelled)
        else:
            message = decode_peer(travelled).message if isinstance(travelled, bytes) else travelled
            self.act(self.life, self._receive, message)

    def _ask(self, asked: Asked) -> None:
        self._floors[asked.client, asked.request.id] = asked.committed
        self._api.handle(asked.client.encode(), encode_request(asked.request), self.now())

    def _receive(self, message: PeerMessage) -> None:
        if isinstance(message, ServerReport):
            self._operator.reports.receive(message, self.now())
            return
        assert isinstance(message, Message | SnapshotChunk | SnapshotCredit | StateWanted | StateDigest)
        if message.receiver != self.id:
            return
        if isinstance(message, SnapshotChunk):
            self.snapshots.chunk(message)
        elif isinstance(message, SnapshotCredit):
            self.snapshots.credited(message, self.now())
        elif isinstance(message, StateDigest):
            self.care.heard(message, self.now())
            self.around.invariants.compared(message, self.node.configuration)
        elif isinstance(message, StateWanted):
            self.node.resync.wanted(message, self.now())
        else:
            self.node.receive(message, self.now())

    def _completed(self, completion: Completion) -> None:
        if isinstance(completion, LogCompacted) and completion.base.state_file == self.node.state_file:
            base, synced = completion.base.index, self._state_synced
            check(base <= synced, 9, "the log is cut beyond the state on the disk", base=base, synced=synced)
        if isinstance(completion, ChainFound):
            self.snapshots.builder.chain_found(completion)
        else:
            self.node.completed(completion, self.now())

    def _leadership_changed(self) -> None:
        """As `ClientHandler.leadership_changed`."""
        leading, led = self.node.leading, self.node.raft.replica.leader is not None
        if self._was_leading and not leading:
            self._proposals.leadership_lost()
        if (self._was_leading and not leading) or (self._was_led and not led):
            self._watches.wake_blocked()
        self._was_leading, self._was_led = leading, led

    def _machine_replaced(self) -> None:
        self._reads.forget()
        self._watches.wake_all()
        self._changes.clear()
        machine, judge = self.node.machine, self.around.invariants
        if not self.node.has_state:
            judge.lost(self.id)
            return
        self.around.counts["states refilled"] += judge.ledger.records[self.id].stateless
        judge.restored(self.id, machine.applied)
        judge.resembles(self.id, machine.applied, machine.digest)

    # --- what goes out -----------------------------------------------------------------------------------------------

    def send(self, message: PeerMessage) -> bool:
        """As all that follows up to `answer`, a method of `PeerLinks`."""
        around = self.around
        if isinstance(message, ServerReport):
            return around.options.reports and around.network.send(self.name, server_name(message.receiver), message)
        assert isinstance(message, Message | SnapshotChunk | SnapshotCredit | StateWanted | StateDigest)
        around.say(self.name, "send", message)
        around.invariants.sending(self.id, message)
        travels: object = encode_peer("sim", message) if around.options.paranoid else message
        return around.network.send(self.name, server_name(message.receiver), travels)

    def reaches(self, server: ServerId) -> bool:
        """As a socket knows it; in some runs connections to servers that live are broken too."""
        name = server_name(server)
        there = self.is_up(name) and self.around.network.connected(self.name, name)
        return there and not self._connections.happens(self.around.tuning.broken)

    def follow_roster(self) -> None:
        pass

    def address_of(self, member: Member, now: float) -> str:
        return ""

    def answer(self, waiter: Waiter, body: ReplyBody) -> bool:
        """The API's `Answers`."""
        if waiter.then is not None:
            waiter.then(body)
            return True
        client = waiter.connection.decode()
        answered = Answered(waiter.request, body, self.name, self.around.schedule.now)
        floor = self._floors.pop((client, waiter.request), 0)
        if isinstance(body, ReadResult):
            self.around.invariants.read_answered(self.id, floor, self.node.machine.applied)
        return self.around.network.send(self.name, client, answered, once=True, surely=client.startswith("w"))

    # --- damage ------------------------------------------------------------------------------------------------------

    def spoil_digest(self) -> bool:
        """A bit of the state's digest turns round in memory. Its rows stay right, so clients may notice nothing."""
        if not self.up or not self.node.has_state or self.node.is_applying_long_entry:
            return False
        table = self._chance.choice(self.node.machine._rows.tables)
        table.digest ^= 1 << self._chance.randrange(128)
        self.around.invariants.doubted(self.id)
        return True

    def damage(self) -> str:
        """What is wrong with the state file in use; "" for nothing, or while there is no state."""
        if not self.up or not self.node.has_state:
            return ""
        return self.disk.damage(self.node.state_file)

    # --- for the operator --------------------------------------------------------------------------------------------

    def found(self, configuration: Configuration) -> None:
        self.act(self.life, lambda: self.node.bootstrap(Bootstrapped(configuration), self.now()))

    @property
    def leads(self) -> bool:
        return self.up and self.node.leading

    @property
    def term(self) -> Term:
        return self.node.raft.replica.term


def _nothing() -> None:
    """Only wakes the loop."""
