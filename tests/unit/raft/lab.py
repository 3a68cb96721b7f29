"""The cluster of `cluster.py` with a random network and slow disks, like the tester of MIT's 6.5840 labs.

Messages are delayed, lost, duplicated and reordered according to a seed. Tests disconnect, crash and restart
servers, and `agree` retries a command until it is applied.
"""

import heapq
import itertools
import os
import random
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

import pytest

from coordd.messages.peer import AppendEntries, RaftMessage, RequestVote, VoteResponse
from coordd.raft import events
from coordd.raft.output import Accepted, Output, Role, SendSnapshot
from coordd.raft.progress import ProgressState
from coordd.raft.settings import RaftSettings
from coordd.types import Index, ServerId, Term
from tests.support.raft.cluster import RaftCluster, RaftServer, command

seeds = pytest.mark.parametrize("seed", range(int(os.environ.get("COORDD_LAB_SEEDS", "5"))))

DISK_S = 0.002
REPEAT_S = 0.5


class LinkQuality(NamedTuple):
    """A network's probabilities of loss and duplication, and its range of delays in seconds."""

    lost: float
    duplicated: float
    min_delay: float
    max_delay: float


RELIABLE = LinkQuality(0.0, 0.0, 0.001, 0.001)
UNRELIABLE = LinkQuality(0.1, 0.05, 0.001, 0.027)
REORDERING = LinkQuality(0.1, 0.1, 0.001, 0.25)


class LabCluster(RaftCluster):
    """`count` servers, named from `a` on. Each compacts its log after `compact_every` entries. Only `run` advances time."""

    def __init__(self, count: int, seed: int, link: LinkQuality = RELIABLE, *, compact_every: int = 0) -> None:
        self.rng = random.Random(seed)
        self.link = link
        self.compact_every = compact_every
        self.in_flight: list[tuple[float, int, bool, RaftMessage]] = []
        """A heap of (arrival time, sequence number, is lost, message)."""
        self.order = itertools.count()
        self.disk_due: dict[str, float] = {}
        self.announced: dict[tuple[ServerId, ServerId], float] = {}
        self.disconnected: set[str] = set()
        self.slow_voters: dict[str, float] = {}
        """The extra delay of vote requests and responses from each of these servers."""
        self.sent_by_kind: Counter[str] = Counter()
        self.entry_bytes_sent = 0
        super().__init__("abcdefg"[:count], settings=RaftSettings(), seed=seed)

    # --- network and disks --------------------------------------------------------------------------------------------

    def _post(self, message: RaftMessage) -> None:
        self.sent_by_kind[type(message).__name__] += 1
        if isinstance(message, AppendEntries):
            self.entry_bytes_sent += sum(map(len, message.slice.entries))
        copies = 1 + (self.rng.random() < self.link.duplicated)
        for _ in range(copies):
            lost = self.rng.random() < self.link.lost
            arrives = self.now + self.rng.uniform(self.link.min_delay, self.link.max_delay)
            if isinstance(message, RequestVote | VoteResponse):
                arrives += self.slow_voters.get(str(message.sender), 0.0)
            heapq.heappush(self.in_flight, (arrives, next(self.order), lost, message))

    def _announce_again(self, server: RaftServer) -> None:
        """Resend InstallSnapshot while a transfer makes no progress, as the driver does."""
        leading = server.replica.leading
        for progress in leading.peers.values() if leading else ():
            if progress.state is not ProgressState.SNAPSHOT:
                self.announced.pop((server.id, progress.peer), None)
            elif self.now >= self.announced.setdefault((server.id, progress.peer), self.now) + REPEAT_S:
                self.announced[server.id, progress.peer] = self.now
                base = server.replica.log.base_index
                server.wanted_snapshots.append(SendSnapshot(progress.peer, progress.session, server.replica.term, base))

    def _perform(self, server: RaftServer, output: Output) -> None:
        super()._perform(server, output)
        if server.jobs:
            self.disk_due.setdefault(str(server.id), self.now + DISK_S)

    def _run_server(self, server: RaftServer) -> None:
        """Do the work that is due at one server."""
        name = str(server.id)
        if self.disk_due.get(name, self.now + 1) <= self.now:
            del self.disk_due[name]
            self.persist(name)
        if server.deadline <= self.now:
            self.step(server, events.Ticked())
        self.apply(name)
        if self.compact_every and server.disk.applied - server.disk.base.index >= self.compact_every:
            self.compact(name, server.disk.applied)
        self.read_entries(name)
        self._announce_again(server)
        self.announce_snapshots(name)
        self.finish_snapshot(name)

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while True:
            up = [server for server in self.servers.values() if server.up]
            due = [server.deadline for server in up]
            due += [at for name, at in self.disk_due.items() if self[name].up]
            due += [self.in_flight[0][0]] if self.in_flight else []
            soonest = min(due, default=end)
            if soonest >= end:
                break
            self.now = max(self.now, soonest)
            while self.in_flight and self.in_flight[0][0] <= self.now:
                _, _, lost, message = heapq.heappop(self.in_flight)
                if not lost and not {str(message.sender), str(message.receiver)} & self.disconnected:
                    self.receive(message)
            for server in up:
                self._run_server(server)
            self.clear_trace()
        self.now = end

    # --- faults ---

    def disconnect(self, *names: str) -> None:
        """Drop all messages from and to these servers, which keep running."""
        self.disconnected |= set(names)

    def connect(self, *names: str) -> None:
        self.disconnected -= set(names)

    def crash(self, *names: str) -> None:
        for name in names:
            super().crash(name)
            self.disk_due.pop(name, None)

    def start(self, *names: str) -> None:
        for name in names:
            self.restart(name)

    # --- observations ---

    @property
    def names(self) -> list[str]:
        return [str(server) for server in self.servers]

    @property
    def reachable(self) -> list[str]:
        return [name for name in self.names if self[name].up and name not in self.disconnected]

    def leaders(self) -> list[str]:
        """Return the reachable servers that believe they lead, highest term first."""
        leading = [name for name in self.reachable if self.role(name) is Role.LEADER]
        return sorted(leading, key=lambda name: -self[name].replica.term)

    def leader(self, within: float = 5.0) -> str:
        """Run until exactly one reachable server leads and has the highest term, and return its name."""
        end = self.now + within
        while self.now < end:
            self.run(0.05)
            leaders = self.leaders()
            newest = max(self[name].replica.term for name in self.reachable)
            if len(leaders) == 1 and self[leaders[0]].replica.term == newest:
                return leaders[0]
        raise AssertionError(f"seed {self.seed}: no single leader after {within} s: {self.leaders()}")

    def propose_at(self, name: str, text: str) -> tuple[Index, Term] | None:
        answer = self.propose(name, text).proposal
        return (answer.first, answer.term) if isinstance(answer, Accepted) else None

    def applied_by(self, index: Index, text: str) -> int:
        """Return how many servers have applied this command at this index."""
        if self.checks.committed.get(index, (0, b""))[1] != command(text):
            return 0
        return sum(server.disk.applied >= index for server in self.servers.values())

    def agree(self, text: str, servers: int, within: float = 10.0) -> Index:
        """Retry a command until that many servers have applied it, and return its index."""
        end = self.now + within
        while self.now < end:
            for name in self.leaders():
                position = self.propose_at(name, text)
                while position is not None and self.now < end:
                    self.run(0.02)
                    if self.applied_by(position[0], text) >= servers:
                        return position[0]
                    known = self.checks.committed.get(position[0])
                    if known is not None and known != (position[1], command(text)):
                        break  # the entry was replaced
                    if known is None and name not in self.leaders():
                        break  # the outcome is unknown, so the retry may apply it twice
            self.run(0.02)
        raise AssertionError(f"seed {self.seed}: {text!r} is not applied by {servers} servers after {within} s")

    def agree_on(self, strings: Sequence[str], servers: int) -> list[Index]:
        return [self.agree(text, servers) for text in strings]

    def committed_strings(self) -> list[bytes]:
        return [entry for _, (_, entry) in sorted(self.checks.committed.items())]

    def heal(self) -> None:
        """Make the network reliable, and reconnect and restart all servers."""
        super().heal()
        self.link = RELIABLE
        self.connect(*self.names)
        self.start(*[name for name in self.names if not self[name].up])

    def all_equal(self, within: float = 5.0) -> None:
        """Run until there is one leader and every server has applied its whole log."""
        leader = self[self.leader(within)]
        end = self.now + within
        while any(server.disk.applied < leader.replica.log.last for server in self.servers.values()):
            assert self.now < end, f"seed {self.seed}: {[(n, self[n].disk.applied) for n in self.names]}"
            self.run(0.05)
        assert {server.replica.log.last for server in self.servers.values()} == {leader.replica.log.last}
