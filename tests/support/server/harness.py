"""One server without sockets or threads, with the real Raft core, log store and state machine.

The clock, the disk and the peers make progress only when a test calls for it. The peers are scripted: they grant
every vote and acknowledge every entry while `peers_respond` is true. `NodeHarness` runs the node, and
`RequestHarness` runs the product's event loop.
"""

import copy
import dataclasses
import math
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
    ForwardedRequest,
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
from coordd.server.bootstrap.participant import initial_entries
from coordd.server.deps import AppliedBatch, Deps
from coordd.server.loop import Loop, ProcessHooks
from coordd.server.peer_handler import PeerHandler
from coordd.server.peers.links import PeerLinks
from coordd.server.peers.roster import Contact, Roster
from coordd.server.rpc.replies import Waiter
from coordd.server.runtime.key_fetch import KeyFetch
from coordd.server.runtime.metrics import ServerMetrics
from coordd.server.runtime.small_writes import SmallWrites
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
from tests.support.server import builders
from tests.support.state.empty import open_state

KEY = builders.key
IDLE: Any = SimpleNamespace(run_once=lambda now: None)
"""Replaces the handshake, the bootstrap protocol or the discovery of servers."""


class RecordedReplies:
    """Records the server's replies in order. Sending to a connection in `blocked` fails."""

    def __init__(self) -> None:
        self.bodies: list[tuple[Waiter, ReplyBody]] = []
        self.blocked: set[bytes] = set()

    def send_to(self, waiter: Waiter, body: ReplyBody) -> bool:
        if waiter.then is not None:
            waiter.then(body)
            return True
        if waiter.audit is not None:
            waiter.audit(body)
        if waiter.connection in self.blocked:
            return False
        self.bodies.append((waiter, body))
        return True

    def to(self, request: int) -> list[ReplyBody]:
        """Return all replies to a request."""
        return [body for waiter, body in self.bodies if waiter.request == request]

    def codes(self) -> list[tuple[int, str]]:
        """Return the request id and the error code or type name of every reply."""
        return [(w.request, b.code if isinstance(b, Error) else type(b).__name__) for w, b in self.bodies]


class ManualWriter:
    """A log writer on a real store, whose jobs run when the test calls `perform`."""

    def __init__(self, store: LogStore) -> None:
        self.store = store
        self.jobs: deque[Job] = deque()
        self.seen: list[Job] = []
        self.pending_since: float | None = None
        self.usual_seconds = 0.0
        self.is_running = False
        """Whether jobs also run when the loop writes inline or collects completions."""

    def write_at_once(self, writes: list[LogWrite]) -> bool:
        for write in writes:
            self.submit(write)
        return self.is_running

    def completions(self) -> list[Completion]:
        return self.perform() if self.is_running else []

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


class FakeLinks:
    """A `PeerLinks` that records messages. Sending to a server in `unreachable` fails."""

    def __init__(self) -> None:
        self.cluster_id = ""
        self.followed = 0
        """The number of roster changes."""
        self.sent: list[RaftMessage] = []
        self.wanted: list[StateWanted] = []
        self.heartbeats: list[AgentHeartbeats] = []
        self.reports: list[ServerReport] = []
        self.forwarded: list[ForwardedRequest] = []
        self.unreachable: set[ServerId] = set()

    def send(self, message: PeerMessage) -> bool:
        if isinstance(message, AgentHeartbeats):
            self.heartbeats.append(message)
            return True
        if isinstance(message, ServerReport):
            self.reports.append(message)
            return True
        assert not isinstance(message, Hello | SnapshotChunk | SnapshotCredit | StateDigest)
        if message.receiver in self.unreachable:
            return False
        if isinstance(message, StateWanted):
            self.wanted.append(message)
        elif isinstance(message, ForwardedRequest):
            self.forwarded.append(message)
        else:
            self.sent.append(message)
        return True

    def reaches(self, server: ServerId) -> bool:
        return server not in self.unreachable

    def connected(self, servers: list[ServerId]) -> frozenset[ServerId]:
        return frozenset(servers) - self.unreachable

    def run_once(self, now: float) -> None:
        pass

    def follow_roster(self) -> None:
        self.followed += 1

    def address_of(self, member: Member, now: float) -> str:
        return ""


class RecordedLog:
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


def partial_deps(**given: Any) -> Deps:
    """Return only the given dependencies, for a component that needs no others."""
    return cast(Deps, SimpleNamespace(**given))


class FakeSnapshots:
    """A `Snapshots` that records its calls. The test supplies the received file and names it in `arrived`."""

    def __init__(self, files: SnapshotStore) -> None:
        self.files = files
        self.orders: list[object] = []
        self.arrived = ""
        self.slow = False
        """If true, a state opens only when the test calls the function in `opening`."""
        self.opening: list[Callable[[], None]] = []
        self.full: Callable[[DiskFullError], None] = lambda error: None
        """The callback for a disk that is too full to open a state."""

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


class NodeHarness:
    """The node of server s1, which starts as a follower."""

    CLIENT_SETTINGS = ClientSettings(expiry_s=60, reap_after_s=100)

    def __init__(
        self,
        directory: Path,
        servers: int = 1,
        *,
        bootstrapped: bool = True,
        seed: int = 1,
        limits: LimitSettings | None = None,
        level: int = levels.SUPPORTED,
    ) -> None:
        self.now = 1000.0
        self.directory = directory
        self.files = SnapshotStore(directory)
        self.peers_respond = True
        self.round = 0
        """The round of the last heartbeat received."""
        self.peers = [make_server_id(f"s{n}", f"{n:032x}") for n in range(2, servers + 1)]
        self.batches: list[AppliedBatch] = []
        self._seed = seed
        self.wall = 2e9
        self.replies = RecordedReplies()
        self.inbox = FakeInbox()
        self.log = RecordedLog()
        self.watched: list[bool] = []
        """True for each registration with the poller, and False for each removal."""
        self.start_gateway: Callable[[], Any] = lambda: None
        self.key_fetches: list[KeyFetch] = []
        """The fetches of JWT keys that the server has started. The test sets their results."""
        clients = copy.copy(self.CLIENT_SETTINGS)  # some tests change their server's settings
        self.settings = builders.settings(directory, clients=clients, limits=limits or LimitSettings())
        listed = [Contact(f"s{n}", f"10.0.0.{n}:8310", f"10.0.0.{n}:8311", KEY(f"s{n}")) for n in (1, 2, 3)]
        self.roster = Roster(KEY("s1"), listed)
        self.resolver = builders.literal()
        self.open()
        if bootstrapped:
            members = (member(self.me), *map(member, self.peers))
            self.configuration = Configuration("c1", "test", tuple(sorted(members, key=lambda m: m.id)))
            self.node.bootstrap(Bootstrapped(self.configuration, entries=initial_entries(level, None)), self.now)
            self.settle()

    def open(self) -> None:
        """Start the node from the files in its directory."""
        self.store = LogStore.open(self.directory, "s1")
        self.me = self.store.identity.server
        recovered = self.store.recover()
        if not recovered.base.state_file:
            named = msgspec.structs.replace(recovered.base, state_file=self.files.new_name(0))
            recovered = msgspec.structs.replace(recovered, base=self.store.set_base(named))
        self.disk = ManualWriter(self.store)
        self.links = FakeLinks()
        self.snapshots = FakeSnapshots(self.files)
        self.metrics = ServerMetrics()
        self.budget = Budget()
        self.deps = self._deps()
        self.parts = Parts(
            self.deps, open_state(str(self.files.path(recovered.base.state_file))), cast(Any, self.snapshots)
        )
        self.node = self.parts.node
        self.node.on_configuration = self._configured
        self.node.start(self.me, self.store.identity.boot, recovered, self.now)

    def _deps(self) -> Deps:
        return Deps(
            settings=self.settings,
            hello=builders.hello(self.me),
            raft=Raft(RaftSettings(), random.Random(self._seed)),
            writer=self.disk,
            links=cast(PeerLinks, self.links),
            roster=self.roster,
            resolver=self.resolver,
            requests=self.inbox,
            replies=self.replies,
            files=self.files,
            reserve=Reserve(self.directory, 0),
            worker=cast(Any, ManualWorker()),
            flusher=cast(Any, ManualWorker()),
            server_metrics=self.metrics,
            log=cast(Any, self.log),
            clock=self.clock,
            wall=lambda: self.wall,
            open_state=Machine.open,
            start_gateway=lambda: self.start_gateway(),
            watch=lambda thing, begins: self.watched.append(begins),
            metrics=lambda: {"extra": 1},
            budget=self.budget,
            start_key_fetch=self._start_key_fetch,
        )

    def _start_key_fetch(self, source: object) -> KeyFetch:
        self.key_fetches.append(KeyFetch())
        return self.key_fetches[-1]

    @property
    def last_index(self) -> Index:
        return self.node.raft.replica.log.last

    def sent[T](self, kind: type[T]) -> list[T]:
        """Return the messages of this type that no peer has received yet."""
        return [message for message in self.links.sent if isinstance(message, kind)]

    def receive(self, message: RaftMessage) -> None:
        self.node.receive(message, self.now)

    def commit(self, *entries: bytes) -> None:
        """Propose entries as the leader, and run until they are applied."""
        self.node.propose(list(entries), self.now)
        self.settle()

    def clock(self) -> float:
        return self.now

    def _configured(self) -> None:
        self.links.cluster_id = self.node.configuration.cluster_id if self.node.configuration else ""

    def close(self) -> None:
        self.node.cancel_tasks()
        self.node.machine.close()
        self.store.close()

    def restart(self) -> None:
        """Restart as after a crash: only the files survive."""
        self.close()
        self.now += 10.0
        self.open()

    def reconfigure(self, **changes: Any) -> None:
        """Restart with other settings."""
        self.settings = dataclasses.replace(self.settings, **changes)
        self.restart()

    def persist(self, count: int = 1000) -> None:
        for completion in self.disk.perform(count):
            self.node.completed(completion, self.now)

    def apply(self, maximum: int = 512) -> AppliedBatch | None:
        batch = self.node.apply_some(maximum, self.now)
        if batch is not None:
            self.batches.append(batch)
        return batch

    def settle(self) -> None:
        """Run the disk, the peers and the state machine until all are idle."""
        for _ in range(1000):
            moved = bool(self.disk.jobs)
            self.persist()
            moved |= self.deliver_peer_responses()
            while self.apply() is not None:
                moved = True
            if not (moved or self.disk.jobs or self.node.behind):
                self.node.commit_state(self.now)
                return
        raise AssertionError("the node never becomes idle")

    def deliver_peer_responses(self) -> bool:
        """Deliver a healthy peer's response to each sent message, and return whether there was any."""
        if not self.peers_respond:
            return False
        sent, self.links.sent = self.links.sent, []
        responses = [response for message in sent if (response := agreeing_response(message)) is not None]
        for response in responses:
            self.node.receive(response, self.now)
        return bool(responses)

    def advance(self, seconds: float) -> None:
        """Advance the clock, and settle after each tick."""
        end = self.now + seconds
        while self.node.next_deadline <= end:
            self.now = max(self.now, self.node.next_deadline)
            self.node.tick(self.now)
            self.settle()
        self.now = end

    def become_leader(self) -> None:
        for _ in range(100):
            if self.node.ready and self.node.raft.lease_valid(self.now):
                return
            self.advance(0.1)
        raise AssertionError("the node does not become the leader")

    def receive_heartbeats(self, leader_commit: Index, commit: Index = 0, *, session: int = 1) -> None:
        """Deliver two heartbeats of a leader in term 5. The second proves to be recent by echoing the first round."""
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
        """Deliver a heartbeat of another leader in a later term."""
        leader = self.peers[0]
        self.node.receive(Heartbeat(term or self.node.raft.replica.term + 1, leader, self.me, 1, 0, 1), self.now)


def agreeing_response(message: RaftMessage) -> RaftMessage | None:
    """Return the response of a peer that grants and acknowledges everything."""
    term, me, sender = message.term, message.receiver, message.sender
    match message:
        case RequestVote(pre=pre):
            return VoteResponse(term, me, sender, True, pre)
        case Heartbeat(session=session, round=round_number):
            return HeartbeatResponse(term, me, sender, session, 1, round_number, 0.3)
        case AppendEntries(session=session, previous_index=previous, slice=entries):
            return AppendResponse(term, me, sender, session, 1, entries.last if entries.entries else previous)
    return None


class FakeInbox:
    """A client socket whose incoming frames the test supplies."""

    unsent = ()

    def __init__(self) -> None:
        self.frames: list[tuple[bytes, bytes]] = []
        self.lost: set[bytes] = set()
        self.full: set[bytes] = set()
        self.sent: list[tuple[bytes, bytes]] = []
        """The frames that were sent past `Replies`, with their connections."""
        self.decongested_connections: list[bytes] = []

    def send(self, connection: bytes, frame: bytes) -> bool:
        if is_sent := connection not in self.lost | self.full:
            self.sent.append((connection, frame))
        return is_sent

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
        relieved, self.decongested_connections = self.decongested_connections, []
        return relieved

    def sender(self) -> str:
        return "10.9.9.9"

    def is_connected(self, connection: bytes) -> bool:
        return connection not in self.lost


class RequestHarness(NodeHarness):
    """A `NodeHarness` with the real `Loop`: requests go in as frames, and replies are recorded."""

    _last_id = 0

    def open(self) -> None:
        super().open()
        parts = self.parts
        self.levels, self.duties, self.relay = parts.levels, parts.duties, parts.heartbeats
        self.log_reader, self.operator, self.clients = parts.log_reader, parts.operator, parts.clients
        self.autopilot, self.bootstrap_state = parts.autopilot, parts.bootstrap
        peers = PeerHandler(parts, self.deps, self.store, IDLE, IDLE)
        self.node.on_configuration = self._configured  # tests set the roster themselves
        self.loop = Loop(parts, self.deps, peers, ProcessHooks(peer_sockets=self.links, wakeup=self.disk))
        self.loop.tick_s = self.loop._tick_at = math.inf  # only `advance` ticks
        self.loop._maintenance = SimpleNamespace(  # tests start checkpoints and scrubs themselves
            next_at=math.inf,
            max_batch_entries=lambda maximum: maximum,
            applied=lambda batch, now: self.batches.append(batch),
            tick=lambda now: None,
        )

    def _deps(self) -> Deps:
        return dataclasses.replace(super()._deps(), writer=SmallWrites(cast(Any, self.disk)))

    def persist(self, count: int = 1000) -> None:
        self.deps.writer.pass_on()
        super().persist(count)

    def enqueue(
        self, body: Body, *, token: str = "", budget_ms: int = 10_000, connection: bytes = b"c", forward_to: str = ""
    ) -> int:
        """Put a request into the inbox without running the server, and return its id."""
        self._last_id += 1
        frame = encode_request(Request(PROTOCOL_VERSION, self._last_id, token, budget_ms, body, forward_to))
        self.inbox.frames.append((connection, frame))
        return self._last_id

    def send(self, body: Body, **options: Any) -> int:
        """Enqueue a request, run the server until it is idle, and return the request's id."""
        request = self.enqueue(body, **options)
        self.run()
        return request

    def request(self, body: Body, **options: Any) -> ReplyBody:
        """Send a request, and return its only reply."""
        replies = self.replies.to(self.send(body, **options))
        assert len(replies) == 1, replies
        return replies[0]

    def codes(self, request: int) -> list[str]:
        """Return the error code or type name of each reply to a request."""
        return [code(body) for body in self.replies.to(request)]

    def write(self, command: Command, **numbers: Any) -> int:
        return self.send(builders.write(command, **numbers))

    def write_all(self, *commands: Command, token: str = "") -> None:
        """Write each command, and assert that it succeeds."""
        for command in commands:
            reply = builders.expect(Written, self.request(builders.write(command), token=token))
            assert (code(reply), isinstance(reply.result, c.Failure)) == ("Written", False), reply

    def run_once(self) -> None:
        """Run one iteration of the event loop, without the disk and the peers."""
        self.loop.run_once([self.disk] if self.inbox.drained else [self.disk, self.inbox])

    def run(self) -> None:
        """Run the event loop, the disk and the peers until all are idle."""
        self.clients.awake = True  # the test may have called a component directly
        for _ in range(1000):
            self.disk.is_running = True
            self.run_once()
            self.disk.is_running = False
            has_input = self.deliver_peer_responses() or self.inbox.frames or self.disk.jobs
            if not has_input and self.loop.next_deadline(self.now) > self.now:
                return
        raise AssertionError("the server never becomes idle")

    def advance(self, seconds: float) -> None:
        """Advance the clock in steps of 50 ms, each with a tick."""
        end = self.now + seconds
        while self.now < end:
            self.now = min(end, self.now + 0.05)
            self.run()
            self.loop._tick_at = self.now
            self.run()


def run_until(server: RequestHarness, condition: Callable[[], bool], seconds: float = 10.0) -> None:
    """Advance the clock until the condition holds."""
    for _ in range(int(seconds * 10)):
        if condition():
            return
        server.advance(0.1)
    raise AssertionError(f"the condition is still false after {seconds} s")


def request_and_wait(server: RequestHarness, body: Body) -> ReplyBody:
    """Send a request, and advance the clock until its only reply arrives."""
    request = server.send(body)
    run_until(server, lambda: bool(server.replies.to(request)))
    (reply,) = server.replies.to(request)
    return reply


def receive_hellos(server: RequestHarness) -> None:
    """Deliver a hello from each peer."""
    for peer in server.peers:
        server.levels.heard(builders.key(server_name(peer)), builders.hello(peer))


MakeServer = Callable[..., RequestHarness]
MakeNode = Callable[..., NodeHarness]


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


def get(server: RequestHarness, **options: object) -> ReplyBody:
    """Read the key `a`."""
    return server.request(Read(KvGet("a"), **options))


class RecordingSocket:
    def __init__(self, capacity: int = 1 << 30) -> None:
        self.frames: list[bytes] = []
        self._capacity = capacity

    def send(self, connection: bytes, frame: bytes) -> bool:
        if len(frame) > self._capacity:
            return False
        self.frames.append(frame)
        return True

    send_soon = send


class ManualWorker:
    """A worker thread whose jobs run when the test calls `run_jobs`."""

    def __init__(self) -> None:
        self.jobs: list[tuple[Callable[[], Any], Callable[[Any], None], Callable[[Exception], None]]] = []

    def run(self, work: Callable[[], Any], then: Callable[[Any], None], failed: Callable[[Exception], None]) -> None:
        self.jobs.append((work, then, failed))

    def run_jobs(self) -> None:
        jobs, self.jobs = self.jobs, []
        for work, then, failed in jobs:
            try:
                result = work()
            except CoorddError as error:
                failed(error)
            else:
                then(result)

    run_once = run_jobs
