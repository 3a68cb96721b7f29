"""One server without sockets and threads: real core, log store and state; time, disk and peers move when a test says so.

`World` is the node; `RequestHarness` adds the side that faces clients, so that requests go in as frames and replies are collected.
The other servers are a script: they grant every vote and acknowledge everything, while `answering` is true.
"""

import random
from collections import deque
from collections.abc import Callable, Iterator
from functools import partialmethod
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import msgspec

from coordd.errors import CoorddError, DiskFullError
from coordd.messages import command as c
from coordd.messages import levels
from coordd.messages import query as q
from coordd.messages.client import (
    PROTOCOL_VERSION,
    Body,
    Error,
    Ok,
    Read,
    ReadResult,
    ReplyBody,
    Request,
    View,
    Written,
)
from coordd.messages.codec import encode_request
from coordd.messages.command import Command
from coordd.messages.peer import (
    AgentHeartbeats,
    AppendEntries,
    AppendResponse,
    Heartbeat,
    HeartbeatResponse,
    Hello,
    PeerMessage,
    RaftMessage,
    RequestVote,
    SnapshotChunk,
    SnapshotCredit,
    StateDigest,
    StateWanted,
    VoteResponse,
)
from coordd.messages.query import KvGet, KvPairs
from coordd.messages.reports import ServerReport
from coordd.raft.core import Raft
from coordd.raft.events import Bootstrapped
from coordd.raft.output import SendSnapshot
from coordd.raft.settings import RaftSettings
from coordd.server.assembly import Parts
from coordd.server.deps import AppliedBatch, Deps
from coordd.server.peers.links import PeerLinks
from coordd.server.peers.roster import Contact, Roster
from coordd.server.rpc.replies import Waiter
from coordd.server.runtime.metrics import ServerMetrics
from coordd.server.runtime.tasks import Budget
from coordd.server.settings import ClientSettings, LimitSettings
from coordd.state.machine import Machine
from coordd.storage.log_store import LogStore
from coordd.storage.reserve import Reserve
from coordd.storage.snapshot_store import SnapshotStore
from coordd.storage.writer import (
    BaseInstalled,
    ChainFound,
    CompactLog,
    Completion,
    FindChain,
    InstallBase,
    Job,
    LogCompacted,
    LogRead,
    ReadLog,
    WritesDone,
)
from coordd.types import (
    Configuration,
    Index,
    LogWrite,
    Member,
    ServerId,
    SnapshotMeta,
    Term,
    make_server_id,
    server_name,
)
from tests.unit.server import builders

KEY = builders.key


class Told:
    """`server.waiting.Answers`: what was answered, in order. Connections in `deaf` take nothing."""

    def __init__(self) -> None:
        self.bodies: list[tuple[Waiter, ReplyBody]] = []
        self.deaf: set[bytes] = set()

    def answer(self, waiter: Waiter, body: ReplyBody) -> bool:
        if waiter.then is not None:
            waiter.then(body)
            return True
        if waiter.audit is not None:
            waiter.audit(body)
        if waiter.connection in self.deaf:
            return False
        self.bodies.append((waiter, body))
        return True

    def to(self, request: int) -> list[ReplyBody]:
        """All that was answered to this request."""
        return [body for waiter, body in self.bodies if waiter.request == request]

    def codes(self) -> list[tuple[int, str]]:
        """(request, code or name of the body) of everything, in order."""
        return [(w.request, b.code if isinstance(b, Error) else type(b).__name__) for w, b in self.bodies]


class SlowDisk:
    """`server.node.Writer` on a real store: a job is done when the test performs it."""

    def __init__(self, store: LogStore) -> None:
        self.store = store
        self.jobs: deque[Job] = deque()
        self.seen: list[Job] = []
        self.pending_since: float | None = None

    def submit(self, job: Job) -> None:
        self.jobs.append(job)
        self.seen.append(job)

    def perform(self, count: int = 1000) -> list[Completion]:
        done: list[Completion] = []
        while self.jobs and len(done) < count:
            done.append(self._do(self.jobs.popleft()))
        return done

    def _do(self, job: Job) -> Completion:
        match job:
            case LogWrite(sequence=sequence):
                self.store.write([job])
                return WritesDone(sequence, 0.001)
            case ReadLog(peer, session, first, max_bytes):
                previous_term, entries = self.store.read(first, max_bytes) or (0, None)
                return LogRead(peer, session, previous_term, entries)
            case FindChain(index):
                return ChainFound(index, self.store.chain_at(index))
            case CompactLog(base):
                return LogCompacted(self.store.set_base(base))
            case InstallBase(base):
                self.store.install(base)
                return BaseInstalled(base)


class Wire:
    """`PeerLinks`: what was sent. Nothing reaches those in `cut`."""

    def __init__(self) -> None:
        self.cluster_id = ""
        self.followed = 0
        """How often the roster has changed."""
        self.sent: list[RaftMessage] = []
        self.wanted: list[StateWanted] = []
        self.heartbeats: list[AgentHeartbeats] = []
        self.reports: list[ServerReport] = []
        self.cut: set[ServerId] = set()

    def send(self, message: PeerMessage) -> bool:
        if isinstance(message, AgentHeartbeats):
            self.heartbeats.append(message)
            return True
        if isinstance(message, ServerReport):
            self.reports.append(message)
            return True
        assert not isinstance(message, Hello | SnapshotChunk | SnapshotCredit | StateDigest)
        if message.receiver in self.cut:
            return False
        if isinstance(message, StateWanted):
            self.wanted.append(message)
        else:
            self.sent.append(message)
        return True

    def reaches(self, server: ServerId) -> bool:
        return server not in self.cut

    def connected(self, servers: list[ServerId]) -> frozenset[ServerId]:
        return frozenset(servers) - self.cut

    def follow_roster(self) -> None:
        self.followed += 1

    def address_of(self, member: Member, now: float) -> str:
        return ""


class Log:
    def __init__(self) -> None:
        self.events: list[str] = []
        self.lines: list[tuple[str, str]] = []
        """The level and event of each line."""

    def _log(self, level: str, event: str, **_: object) -> None:
        self.events.append(event)
        self.lines.append((level, event))

    debug, info, warning, error = (
        partialmethod(_log, "debug"),
        partialmethod(_log, "info"),
        partialmethod(_log, "warning"),
        partialmethod(_log, "error"),
    )


def ports(**given: Any) -> Deps:
    """Those of a part that needs no others."""
    return cast(Deps, SimpleNamespace(**given))


class Shelf:
    """`Snapshots`: what was ordered; the file that was "received" is put there by the test."""

    def __init__(self, files: SnapshotStore) -> None:
        self.files = files
        self.orders: list[object] = []
        self.arrived = ""
        self.slow = False
        """A state takes its time to be opened: until the test calls what is in `opening`."""
        self.opening: list[Callable[[], None]] = []
        self.full: Callable[[DiskFullError], None] = lambda error: None
        """To be called if there is no space to open one."""

    def send(self, order: SendSnapshot, now: float) -> None:
        self.orders.append(order)

    def stop(self, peer: ServerId) -> None:
        self.orders.append(("stop", peer))

    def expect(self, leader: ServerId, session: int, term: Term, snapshot: SnapshotMeta, now: float) -> None:
        self.orders.append(("expect", leader, session, term, snapshot))

    def adopt(self, snapshot: SnapshotMeta) -> str:
        return self.arrived

    def quarantine(self, state_file: str) -> None:
        self.files.quarantine(state_file)

    def open(self, state_file: str, then: Callable[[Machine], None], full: Callable[[DiskFullError], None]) -> None:
        self.full = full
        self.opening.append(lambda: then(Machine.open(str(self.files.path(state_file)))))
        if not self.slow:
            self.opening.pop()()


def member(server: ServerId, voter: bool = True) -> Member:
    name, number = server.partition("#")[0], int(server.partition("#")[0][1:])
    return Member(server, f"10.0.0.{number}:8310", f"10.0.0.{number}:8311", KEY(name), voter)


class World:
    """The node of server s1. It leads after `lead`; `settle` does what disk and peers have to do until nothing is left."""

    def __init__(
        self,
        directory: Path,
        servers: int = 1,
        *,
        bootstrapped: bool = True,
        seed: int = 1,
        limits: LimitSettings | None = None,
    ) -> None:
        self.now = 1000.0
        self.directory = directory
        self.files = SnapshotStore(directory)
        self.answering = True
        self.round = 0
        """Of the heartbeats that were heard."""
        self.peers = [make_server_id(f"s{n}", f"{n:032x}") for n in range(2, servers + 1)]
        self.batches: list[AppliedBatch] = []
        self.seed = seed
        self.wall = 2e9
        self.told = Told()
        self.mailbox = Mailbox()
        self.log = Log()
        self.watched: list[bool] = []
        """Whether the loop was told to watch something, or to stop."""
        self.start_gateway: Callable[[], Any] = lambda: None
        self.settings = builders.settings(
            directory, clients=ClientSettings(expiry_s=60, reap_after_s=100), limits=limits or LimitSettings()
        )
        listed = [Contact(f"s{n}", f"10.0.0.{n}:8310", f"10.0.0.{n}:8311", KEY(f"s{n}")) for n in (1, 2, 3)]
        self.roster = Roster(KEY("s1"), listed)
        self.resolver = builders.literal()
        self.open()
        if bootstrapped:
            members = (member(self.me), *map(member, self.peers))
            self.configuration = Configuration("c1", "test", tuple(sorted(members, key=lambda m: m.id)))
            self.node.bootstrap(Bootstrapped(self.configuration), self.now)
            self.settle()

    def open(self) -> None:
        """Start on what the folder holds."""
        self.store = LogStore.open(self.directory, "s1")
        self.me = self.store.identity.server
        recovered = self.store.recover()
        if not recovered.base.state_file:
            named = msgspec.structs.replace(recovered.base, state_file=self.files.new_name(0))
            recovered = msgspec.structs.replace(recovered, base=self.store.set_base(named))
        self.disk = SlowDisk(self.store)
        self.wire = Wire()
        self.shelf = Shelf(self.files)
        self.observed = ServerMetrics()
        self.budget = Budget()
        self.ports = self._ports()
        self.parts = Parts(
            self.ports, Machine.open(str(self.files.path(recovered.base.state_file))), cast(Any, self.shelf)
        )
        self.node = self.parts.node
        self.node.on_configuration = self._configured
        self.node.start(self.me, self.store.identity.boot, recovered, self.now)

    def _ports(self) -> Deps:
        return Deps(
            settings=self.settings,
            hello=builders.hello(self.me),
            raft=Raft(RaftSettings(), random.Random(self.seed)),
            writer=self.disk,
            links=cast(PeerLinks, self.wire),
            roster=self.roster,
            resolver=self.resolver,
            requests=self.mailbox,
            answers=self.told,
            files=self.files,
            reserve=Reserve(self.directory, 0),
            worker=cast(Any, None),  # nobody turns what has work for them
            flusher=cast(Any, None),
            server_metrics=self.observed,
            log=cast(Any, self.log),
            clock=lambda: self.now,
            wall=lambda: self.wall,
            open_state=Machine.open,
            start_gateway=lambda: self.start_gateway(),
            watch=lambda thing, begins: self.watched.append(begins),
            metrics=lambda: {"extra": 1},
            budget=self.budget,
        )

    def _configured(self) -> None:
        self.wire.cluster_id = "c1" if self.node.configuration else ""

    def close(self) -> None:
        self.node.cancel_tasks()
        self.node.machine.close()
        self.store.close()

    def restart(self) -> None:
        """Lose what is in memory, keep what is on disk."""
        self.close()
        self.now += 10.0
        self.open()

    # --- what moves ---------------------------------------------------------------------------------------------------

    def persist(self, count: int = 1000) -> None:
        for completion in self.disk.perform(count):
            self.node.completed(completion, self.now)

    def apply(self, maximum: int = 512) -> AppliedBatch | None:
        batch = self.node.apply_some(maximum, self.now)
        if batch is not None:
            self.batches.append(batch)
        return batch

    def settle(self) -> None:
        for _ in range(1000):
            moved = bool(self.disk.jobs)
            self.persist()
            moved |= self.let_peers_answer()
            while self.apply() is not None:
                moved = True
            if not (moved or self.disk.jobs or self.node.behind):
                self.node.commit_state(self.now)
                return
        raise AssertionError("it never settles")

    def let_peers_answer(self) -> bool:
        """Each other server does what a healthy one would do with what it was sent."""
        if not self.answering:
            return False
        sent, self.wire.sent = self.wire.sent, []
        answers = [answer for message in sent if (answer := healthy(message)) is not None]
        for answer in answers:
            self.node.receive(answer, self.now)
        return bool(answers)

    def pass_time(self, seconds: float) -> None:
        """Tick whenever it is due, and settle."""
        end = self.now + seconds
        while self.node.next_deadline <= end:
            self.now = max(self.now, self.node.next_deadline)
            self.node.tick(self.now)
            self.settle()
        self.now = end

    def lead(self) -> None:
        for _ in range(100):
            if self.node.ready and self.node.raft.lease_valid(self.now):
                return
            self.pass_time(0.1)
        raise AssertionError("it does not come to lead")

    def hear(self, leader_commit: Index, commit: Index = 0, *, session: int = 1) -> None:
        """Two heartbeats of a leader of term 5: the second proves by what it has heard that it is not old."""
        for number in (1, 2):
            self.round += 1
            heartbeat = Heartbeat(
                5,
                self.peers[0],
                self.me,
                session,
                commit,
                self.round,
                leader_commit,
                0.0,
                self.round - 1 if number == 2 else 0,
                heard_in=self.node.raft.replica.boot,
            )
            self.node.receive(heartbeat, self.now)

    def depose(self, term: Term | None = None) -> None:
        """Another server leads now, in a later term."""
        leader = self.peers[0]
        self.node.receive(Heartbeat(term or self.node.raft.replica.term + 1, leader, self.me, 1, 0, 1), self.now)


def healthy(message: RaftMessage) -> RaftMessage | None:
    """The answer of a server that agrees with everything."""
    term, me, sender = message.term, message.receiver, message.sender
    match message:
        case RequestVote(pre=pre):
            return VoteResponse(term, me, sender, True, pre)
        case Heartbeat(session=session, round=round_number):
            return HeartbeatResponse(term, me, sender, session, 1, round_number, 0.3)
        case AppendEntries(session=session, previous_index=previous, slice=piece):
            return AppendResponse(term, me, sender, session, 1, piece.last if piece.entries else previous)
    return None


class Mailbox:
    """Stands for the client socket: frames that were put in."""

    def __init__(self) -> None:
        self.frames: list[tuple[bytes, bytes]] = []
        self.lost: set[bytes] = set()
        self.relief: list[bytes] = []
        """Connections that have room again."""

    def iter_messages(self, max_messages: int, max_bytes: int) -> Iterator[tuple[bytes, bytes]]:
        for _ in self.frames[:max_messages]:
            connection, frame = self.frames.pop(0)
            yield connection, frame
            if (max_bytes := max_bytes - len(frame)) <= 0:
                break

    @property
    def drained(self) -> bool:
        return not self.frames

    def decongested(self) -> list[bytes]:
        relieved, self.relief = self.relief, []
        return relieved

    def sender(self) -> str:
        return "10.9.9.9"

    def is_connected(self, connection: bytes) -> bool:
        return connection not in self.lost


class RequestHarness:
    """A world whose clients ask: requests go in as frames, and replies are collected."""

    def __init__(
        self, directory: Path, servers: int = 1, *, bootstrapped: bool = True, limits: LimitSettings | None = None
    ) -> None:
        self.world = world = World(directory, servers, bootstrapped=bootstrapped, limits=limits)
        self.told, self.mailbox, self.heartbeats, self.roster = (
            world.told,
            world.mailbox,
            world.wire.heartbeats,
            world.roster,
        )
        parts = world.parts
        self.levels, self.duties, self.relay = parts.levels, parts.duties, parts.heartbeats
        self.log_reader, self.operator, self.side = parts.log_reader, parts.operator, parts.clients
        self._number = 0

    @property
    def now(self) -> float:
        return self.world.now

    def clock(self) -> float:
        return self.world.now

    @property
    def wall(self) -> float:
        return self.world.wall

    @wall.setter
    def wall(self, now: float) -> None:
        self.world.wall = now

    # --- asking -------------------------------------------------------------------------------------------------------

    def put_in(self, body: Body, *, token: str = "", budget_ms: int = 10_000, connection: bytes = b"c") -> int:
        """A request waits at the socket."""
        self._number += 1
        frame = encode_request(Request(PROTOCOL_VERSION, self._number, token, budget_ms, body))
        self.mailbox.frames.append((connection, frame))
        return self._number

    def ask(self, body: Body, *, token: str = "", budget_ms: int = 10_000, connection: bytes = b"c") -> int:
        """Put a request in and let everything run."""
        number = self.put_in(body, token=token, budget_ms=budget_ms, connection=connection)
        self.run()
        return number

    def answer(self, body: Body, *, token: str = "", budget_ms: int = 10_000, connection: bytes = b"c") -> ReplyBody:
        """The one answer to this request."""
        number = self.ask(body, token=token, budget_ms=budget_ms, connection=connection)
        bodies = self.told.to(number)
        assert len(bodies) == 1, bodies
        return bodies[0]

    def write(self, command: Command, **numbers: Any) -> int:
        return self.ask(builders.write(command, **numbers))

    # --- the daemon's turn ----------------------------------------------------------------------------------------------

    def turn(self) -> None:
        """One turn of the loop, without the disk and the peers."""
        side, world = self.side, self.world
        side.take_in(self.clock)
        if world.node.next_deadline <= world.now:
            world.node.tick(world.now)
        batch = world.apply()
        if batch is not None:
            side.applied(batch, self.clock)
        side.publish(self.clock)

    def run(self) -> None:
        """Turns, with disk and peers in between, until nothing moves."""
        for _ in range(1000):
            self.turn()
            jobs = bool(self.world.disk.jobs)
            for completion in self.world.disk.perform():
                if not (isinstance(completion, LogRead) and self.log_reader.taken(completion)):
                    self.world.node.completed(completion, self.world.now)
            answered = self.world.let_peers_answer()
            has_requests = self.mailbox.frames or self.side.has_backlog or self.side.api.renewals.unfinished
            if not (jobs or answered or self.world.node.behind or self.side.reads.unfinished or has_requests):
                self.side.publish(self.clock)
                return
        raise AssertionError("it never settles")

    def pass_time(self, seconds: float) -> None:
        """In steps of the daemon's `often`."""
        end = self.world.now + seconds
        while self.world.now < end:
            self.world.now = min(end, self.world.now + 0.05)
            self.run()
            self.side.tick(self.world.now)
            self.run()

    def lead(self) -> None:
        for _ in range(100):
            if self.world.node.ready and self.world.node.raft.lease_valid(self.world.now):
                return
            self.pass_time(0.1)
        raise AssertionError("it does not come to lead")

    def close(self) -> None:
        self.world.close()


def until(desk: RequestHarness, condition: Callable[[], bool], seconds: float = 10.0) -> None:
    """Let time pass until it is so."""
    for _ in range(int(seconds * 10)):
        if condition():
            return
        desk.pass_time(0.1)
    raise AssertionError("it does not happen")


def finished(desk: RequestHarness, body: Body) -> ReplyBody:
    """Ask, and return the answer, for which time must pass."""
    number = desk.ask(body)
    until(desk, lambda: bool(desk.told.to(number)))
    (answer,) = desk.told.to(number)
    return answer


def upgrade(desk: RequestHarness, level: int = levels.SUPPORTED) -> None:
    """Let the other servers say that they support this feature level, and the leader raise it."""
    for server in desk.world.peers:
        desk.levels.heard(
            builders.key(server_name(server)), msgspec.structs.replace(builders.hello(server), level=level)
        )
    until(desk, lambda: desk.world.node.machine.feature_level >= level)


MakeDesk = Callable[..., RequestHarness]
MakeWorld = Callable[..., World]


def raise_level(desk: RequestHarness) -> None:
    """As the leader does once all servers support it."""
    desk.side.writes.propose(c.RaiseFeatureLevel(desk.world.node.raft.replica.term, levels.SUPPORTED), desk.now)
    desk.run()


def code(body: ReplyBody) -> str:
    if isinstance(body, Written) and isinstance(body.result, q.Transacted) and body.result.errors:
        return body.result.errors[0].code
    return body.code if isinstance(body, Error) else type(body).__name__


def text(body: ReplyBody) -> str:
    assert isinstance(body, Error | Ok)
    return body.text


def value(body: ReplyBody) -> bytes | None:
    assert isinstance(body, ReadResult | View), body
    assert isinstance(body.value, KvPairs)
    return body.value.pairs[0].value if body.value.pairs else None


def get(desk: RequestHarness, **given: object) -> ReplyBody:
    return desk.answer(Read(KvGet("a"), **given))  # type: ignore[arg-type]


class Socket:
    def __init__(self, room: int = 1 << 30) -> None:
        self.frames: list[bytes] = []
        self._room = room

    def send(self, connection: bytes, frame: bytes) -> bool:
        if len(frame) > self._room:
            return False
        self.frames.append(frame)
        return True

    send_soon = send


class Bench:
    """Stands for the helper thread: work is done when the test turns it."""

    def __init__(self) -> None:
        self.jobs: list[tuple[Callable[[], Any], Callable[[Any], None], Callable[[Exception], None]]] = []

    def run(self, work: Callable[[], Any], then: Callable[[Any], None], failed: Callable[[Exception], None]) -> None:
        self.jobs.append((work, then, failed))

    def turn(self) -> None:
        jobs, self.jobs = self.jobs, []
        for work, then, failed in jobs:
            try:
                result = work()
            except CoorddError as error:
                failed(error)
            else:
                then(result)
