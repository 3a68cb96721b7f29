"""The cluster of `lab.py` on links with a bandwidth, and connections that deliver in order like TCP.

Each server's uplink sends one packet at a time, and its connections take turns. A packet that is
lost is sent again after a timeout that doubles, and delays everything behind it on its connection.
A connection that makes no progress for 3 s is reset, and its messages are lost.
"""

import heapq
import itertools
import random
from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache, partial

from coordd.messages.peer import AppendEntries, RaftMessage
from coordd.raft import events
from coordd.raft.output import Output, Role
from coordd.raft.settings import RaftSettings
from coordd.types import ServerId
from tests.support.raft.cluster import RaftCluster, RaftServer, command

HEADER_BYTES, PACKET_BYTES = 180, 1_448
MIN_RTO_S, RESET_S = 0.2, 3.0
MAX_QUEUED_MESSAGES = 1_000


@dataclass
class Link:
    """The link of one server."""

    bits_per_second: float = 1e9
    delay: float = 0.000_2
    """Seconds that each outgoing packet takes in addition, also in queues that other traffic fills."""
    loss: float = 0.0
    """The share of packets that are lost, in each direction."""
    max_packet_bytes: float = float("inf")
    """Larger outgoing packets are lost."""
    free_at: float = 0.0


@dataclass
class Connection:
    messages: deque[RaftMessage] = field(default_factory=deque)
    sent_bytes: int = 0
    """How much of the first message has been sent."""
    retries: int = 0
    arrives_at: float = 0.0


def _size(message: RaftMessage) -> int:
    return HEADER_BYTES + (sum(map(len, message.slice.entries)) if isinstance(message, AppendEntries) else 0)


class LinkedCluster(RaftCluster):
    """`count` servers named from `a` on, of which `a` leads, and a client that writes to the leader."""

    def __init__(self, count: int, seed: int, priorities: Mapping[str, int] | None = None) -> None:
        self.rng = random.Random(seed)
        self.links: defaultdict[str, Link] = defaultdict(Link)
        self.sync_s = 0.002
        self.write_bytes, self.write_interval, self.max_open_writes = 200, 0.05, 1_000
        self.snapshot_queue_s = 0.0
        """The queue that a snapshot transfer builds on the uplink of whichever server leads, after a round trip."""
        self.elected: list[tuple[float, str]] = []
        self.committed_at: list[float] = []
        """The times at which a leader's commit index advanced."""
        self._connections: defaultdict[tuple[ServerId, ServerId], Connection] = defaultdict(Connection)
        self._timers: list[tuple[float, int, Callable[[], object]]] = []
        self._order = itertools.count()
        self._syncing_since: dict[ServerId, float] = {}
        self._killed: set[str] = set()
        super().__init__("abcdefg"[:count], settings=RaftSettings(notice_delay=0.003), priorities=priorities, seed=seed)
        self.campaign("a")
        for server in self.servers.values():
            server.replica.reset_election(self.now)
            server.deadline = server.replica.election_due
        self._after(0.0, self._write)
        self.run(1.0 + self.rng.random())
        assert self.leader == "a"
        self.elected.clear()

    @property
    def leader(self) -> str:
        """Return the running leader of the highest term, or ""."""
        leaders = [(s.replica.term, str(s.id)) for s in self.servers.values() if s.up and s.role is Role.LEADER]
        return max(leaders, default=(0, ""))[1]

    @property
    def leaders(self) -> list[str]:
        """Return the winner of each election after the first."""
        return [name for _, name in self.elected]

    def kill(self, name: str) -> None:
        """Crash a server so that its connections close. `crash` leaves them open, like a frozen process."""
        self.crash(name)
        self._killed.add(name)

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while True:
            server = min((server for server in self.servers.values() if server.up), key=lambda each: each.deadline)
            timer_at = self._timers[0][0] if self._timers else end
            if min(server.deadline, timer_at) >= end:
                break
            self.now = max(self.now, min(server.deadline, timer_at))
            if timer_at <= server.deadline:
                heapq.heappop(self._timers)[2]()
            else:
                waited = self.now - self._syncing_since.get(server.id, self.now)
                is_stalled = waited > server.replica.election_timeout / 2
                self.tick(server.id, stalled=is_stalled, leader_gone=server.replica.leader in self._killed)
        self.now = end

    def run_until_successor_commits(self, limit: float = 20.0) -> float:
        """Return the seconds until a server other than the present leader has committed an entry."""
        began, before = self.now, self.leader
        while self.now < began + limit:
            self.run(0.01)
            if self.leader not in ("", before):
                leader = self[self.leader]
                if leader.replica.log.commit >= leader.leading.term_start:
                    break
        return self.now - began

    def step(self, server: RaftServer | str, event: events.Event) -> Output:
        """Step a core. The checks of all pairs are left out, because they would take most of the time."""
        server = self[server] if isinstance(server, str) else server
        output = server.raft.step(event, self.now)
        self._perform(server, output)
        if output.leadership_changed or output.committed:
            self.checks.after_step(server)
        return output

    def _after(self, seconds: float, then: Callable[[], object]) -> None:
        heapq.heappush(self._timers, (self.now + seconds, next(self._order), then))

    def _write(self) -> None:
        self._after(self.write_interval * self.rng.uniform(0.5, 1.5), self._write)
        if (name := self.leader) and self[name].replica.log.last - self[name].replica.log.commit < self.max_open_writes:
            self.step(name, events.Proposed([_entry(self.write_bytes)]))

    def _perform(self, server: RaftServer, output: Output) -> None:
        super()._perform(server, output)
        if any(event.name == "leader" for event in output.log_events):
            self.elected.append((self.now, str(server.id)))
        if output.committed and server.role is Role.LEADER:
            self.committed_at.append(self.now)
        self._start_sync(server)

    def _start_sync(self, server: RaftServer) -> None:
        if server.jobs and server.id not in self._syncing_since:
            self._syncing_since[server.id] = self.now
            self._after(self.sync_s * self.rng.uniform(0.5, 1.0), partial(self._synced, server, len(server.jobs)))

    def _synced(self, server: RaftServer, count: int) -> None:
        if server.up:
            self.persist(server.id, count)
            del self._syncing_since[server.id]
            self._start_sync(server)

    def _post(self, message: RaftMessage) -> None:
        connection = self._connections[message.sender, message.receiver]
        if len(connection.messages) < MAX_QUEUED_MESSAGES:
            connection.messages.append(message)
            if len(connection.messages) == 1:
                self._send_packet(connection)

    def _send_packet(self, connection: Connection) -> None:
        """Put the next bytes of the connection on its uplink. A fast link takes 5 ms worth at once."""
        first = connection.messages[0]
        link, far_link = self.links[first.sender], self.links[first.receiver]
        loss = 1 - (1 - link.loss) * (1 - far_link.loss)
        limit = PACKET_BYTES if loss else max(PACKET_BYTES, int(link.bits_per_second / 8 * 0.005))
        size = min(limit, sum(map(_size, itertools.islice(connection.messages, 16))) - connection.sent_bytes)
        link.free_at = max(link.free_at, self.now) + size * 8 / link.bits_per_second
        if size <= link.max_packet_bytes and self.rng.random() >= loss:
            self._after(link.free_at - self.now, partial(self._packet_sent, connection, size))
            return
        connection.retries += 1
        if MIN_RTO_S * (2**connection.retries - 1) < RESET_S:
            self._after(MIN_RTO_S * 2 ** (connection.retries - 1), partial(self._send_packet, connection))
        else:
            self._after(RESET_S / 2, partial(self._reset, connection))

    def _packet_sent(self, connection: Connection, size: int) -> None:
        sender = connection.messages[0].sender
        delay = self.links[sender].delay + (self.snapshot_queue_s if self._may_send_snapshot(sender) else 0.0)
        connection.arrives_at = max(connection.arrives_at, self.now + delay * self.rng.uniform(0.8, 1.0))
        connection.retries, connection.sent_bytes = 0, connection.sent_bytes + size
        while connection.messages and connection.sent_bytes >= _size(connection.messages[0]):
            message = connection.messages.popleft()
            connection.sent_bytes -= _size(message)
            heapq.heappush(self._timers, (connection.arrives_at, next(self._order), partial(self.receive, message)))
        if connection.messages:
            self._send_packet(connection)

    def _may_send_snapshot(self, name: ServerId) -> bool:
        """Return whether the server leads and a follower has acknowledged one of its heartbeats."""
        leading = self[name].replica.leading
        return leading is not None and any(progress.acked_round for progress in leading.peers.values())

    def _reset(self, connection: Connection) -> None:
        connection.messages.clear()
        connection.retries = connection.sent_bytes = 0


_entry = cache(lambda size: command("x" * size))
