"""The harness of the Raft core: a few cores with an in-memory network, disks and clock, all driven by the test.

Nothing happens automatically. A message waits until it is delivered or dropped, a write waits until it is persisted,
and time stands still until it is advanced. `settle` delivers and persists until nothing is left to do:

    cluster, leader = with_leader()
    cluster.propose("a", "x")
    cluster.settle()
    assert leader.replica.log.commit == 2

`checks.py` runs after every step, so a safety violation fails a test even if the test does not assert it.
"""

import random
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from coordd.messages.peer import InstallSnapshot, RaftMessage, RequestVote, VoteResponse
from coordd.raft import events
from coordd.raft.output import Output, Role
from coordd.raft.replica import Rng
from coordd.raft.settings import RaftSettings
from coordd.types import Base, HardState, Index, LogSlice, LogWrite, ServerId, SnapshotMeta, Term
from tests.support.raft.checks import Checks
from tests.support.raft.server import Disk, RaftServer, command, configuration, make_slice, member, runs_of, sid

__all__ = [
    "Disk",
    "RaftCluster",
    "RaftServer",
    "T",
    "command",
    "configuration",
    "establish_leader",
    "make_slice",
    "member",
    "sid",
    "with_leader",
]

T = RaftSettings().election_timeout
"""The default election timeout, in which the tests measure time."""
START = 100.0
MAX_STEPS = 20_000


class RaftCluster:
    """Servers are named by single letters, and a log is given as the terms of its entries.

    `voters` and `learners` form the configuration at index 0.
    """

    def __init__(
        self,
        voters: Sequence[str] = ("a", "b", "c"),
        learners: Sequence[str] = (),
        *,
        logs: Mapping[str, Sequence[Term]] | None = None,
        terms: Mapping[str, Term] | None = None,
        commits: Mapping[str, Index] | None = None,
        settings: RaftSettings | None = None,
        priorities: Mapping[str, int] | None = None,
        seed: int = 0,
    ) -> None:
        self.priorities = dict(priorities or {})
        self.settings = settings or RaftSettings(min_inflight_messages=64)  # flow control never limits
        self.seed = seed
        self.now = START
        self.network: list[RaftMessage] = []
        self.cut: set[tuple[ServerId, ServerId]] = set()
        self.checks = Checks()
        self.trace: list[tuple[ServerId, events.Event, Output]] = []
        """All steps since the last `clear_trace`."""
        self.configuration = configuration(voters, learners)
        self.servers: dict[ServerId, RaftServer] = {}
        for name in [*voters, *learners]:
            log = (logs or {}).get(name, ())
            term = (terms or {}).get(name, log[-1] if log else 0)
            self.add(name, log, term, (commits or {}).get(name, 0))

    # --- servers ------------------------------------------------------------------------------------------------------

    def add(
        self, name: str, log: Sequence[Term] = (), term: Term = 0, commit: Index = 0, *, empty: bool = False
    ) -> RaftServer:
        """Add and start a server. An `empty` server has no configuration."""
        base = Base() if empty else Base(configuration=self.configuration)
        given = make_slice(1, log)
        entries = list(zip(given.terms(), given.entries, strict=True)) if log else []
        disk = Disk(HardState(term, None, commit), base, entries, applied=0, promised=len(entries))
        disk.promised_term = disk.term(disk.last) or 0
        server = self.servers[sid(name)] = RaftServer(name, disk)
        self._boot(server)
        return server

    def __getitem__(self, name: str) -> RaftServer:
        return self.servers[sid(name)]

    def role(self, name: str) -> Role:
        return self[name].raft.replica.role

    def timers_of(self, server: RaftServer) -> Rng:
        """Return the generator for the timers of the server's next boot."""
        return random.Random(f"{self.seed}/{server.id}/{server.boot + 1}")

    def _boot(self, server: RaftServer, tail: int | None = None, promised: Index | None = None) -> Output:
        priority = self.priorities.get(str(server.id), 0)
        server.power_up(msgspec.structs.replace(self.settings, priority=priority), self.timers_of(server))
        disk = server.disk
        count = len(disk.entries) if tail is None else min(tail, len(disk.entries))
        first = disk.last - count + 1
        restarted = events.Restarted(
            me=server.id,
            boot=server.boot,
            hard_state=disk.hard_state,
            base=disk.base,
            tail=disk.slice(first, disk.last) if count else LogSlice(first, [], ()),
            tail_previous_term=disk.term(first - 1) or 0,
            earlier_runs=runs_of(disk.base.index + 1, [term for term, _ in disk.entries[: len(disk.entries) - count]]),
            configurations=tuple(sorted(disk.configurations.items())),
            applied=disk.applied,
            promised=(disk.promised_term, disk.promised if promised is None else promised),
        )
        return self.step(server, restarted)

    def crash(self, name: str) -> None:
        """Power a server off. Writes that were not persisted, and messages that wait for them, are lost."""
        self[name].up = False

    def restart(self, name: str, *, tail: int | None = None, promised: Index | None = None) -> Output:
        """Start a server from its disk, crashing it first if it is up. `tail` limits the entries that it loads."""
        return self._boot(self[name], tail, promised)

    def restart_with_disk(self, name: str, disk: Disk) -> None:
        """Restart a server from an earlier copy of its disk."""
        self[name].disk, self[name].trusted = disk, False
        self.restart(name)

    def lose_entries(self, name: str, last: Index) -> None:
        """Make a stopped server's disk lose its durable entries after `last`."""
        disk = self[name].disk
        del disk.entries[last - disk.base.index :]
        disk.configurations = {index: c for index, c in disk.configurations.items() if index <= last}
        self[name].trusted = False

    # --- one step -----------------------------------------------------------------------------------------------------

    def step(self, server: RaftServer | str, event: events.Event) -> Output:
        """Step a core, perform its output as the driver would, and run the checks."""
        if isinstance(server, str):
            server = self[server]
        output = server.raft.step(event, self.now)
        self.trace.append((server.id, event, output))
        self._perform(server, output)
        self.checks.after_step(server)
        for other in self.servers.values():
            self.checks.pair(server, other)
            self.checks.pair(other, server)
        return output

    def _perform(self, server: RaftServer, output: Output) -> None:
        job = output.install_snapshot or output.write
        if output.install_snapshot is not None and output.write is not None:
            server.jobs.append(output.write)
            server.handed += 1
        if job is not None:
            server.jobs.append(job)
            server.handed += 1
        for message in output.messages_now:
            self._send(server, message)
        server.held.extend((server.handed, server.replica.term, message) for message in output.messages_after_persist)
        self._release(server)
        server.to_apply = max(server.to_apply, output.committed)
        server.reads.update({ready.read: ready.index for ready in output.reads_ready})
        server.wanted_reads += output.read_entries
        server.wanted_snapshots = [w for w in server.wanted_snapshots if w.peer not in output.stop_snapshot]
        server.wanted_snapshots += output.send_snapshot
        server.expected = output.expect_snapshot or server.expected
        server.deadline = output.next_deadline
        server.log_events += [fact.name for fact in output.log_events]

    def _release(self, server: RaftServer) -> None:
        while server.held and server.held[0][0] <= server.finished:
            _, term, message = server.held.popleft()
            if term == server.replica.term:
                self._send(server, message)

    def _send(self, server: RaftServer, message: RaftMessage) -> None:
        assert message.sender == server.id, message
        self.checks.sending(server, message)
        self._post(message)

    def _post(self, message: RaftMessage) -> None:
        self.network.append(message)

    def clear_trace(self) -> None:
        self.trace.clear()

    # --- network ------------------------------------------------------------------------------------------------------

    def pending(
        self, kind: type | tuple[type, ...] = object, sender: str | None = None, receiver: str | None = None
    ) -> list[RaftMessage]:
        """Return the matching messages in flight, oldest first."""
        return [
            message
            for message in self.network
            if isinstance(message, kind) and sender in (None, message.sender) and receiver in (None, message.receiver)
        ]

    def sent[M](self, kind: type[M], sender: str | None = None, receiver: str | None = None) -> list[M]:
        """Return the same as `pending`, typed for one kind of message."""
        return [message for message in self.pending(kind, sender, receiver) if isinstance(message, kind)]

    def deliver(
        self,
        kind: type | tuple[type, ...] = object,
        sender: str | None = None,
        receiver: str | None = None,
        *,
        copies: bool = False,
    ) -> list[RaftMessage]:
        """Deliver the matching messages in flight, but not the responses. With `copies` they also stay in flight."""
        messages = self.pending(kind, sender, receiver)
        for message in messages:
            if not copies:
                self._remove(message)
            self.receive(message)
        return messages

    def receive(self, message: RaftMessage) -> Output | None:
        """Deliver one message, which need not have been sent. Return None if the receiver is down or partitioned."""
        receiver = self.servers.get(message.receiver)
        if receiver is None or not receiver.up or (message.sender, message.receiver) in self.cut:
            return None
        return self.step(receiver, events.Received(message))

    def output_of(self, message: RaftMessage) -> Output:
        """Deliver one message to a reachable server, and return the core's output."""
        output = self.receive(message)
        assert output is not None
        return output

    def receive_and_persist(self, message: RaftMessage) -> None:
        """Deliver one message, and complete the receiver's writes so that its response is sent."""
        self.receive(message)
        self.persist(message.receiver)

    def drop(
        self, kind: type | tuple[type, ...] = object, sender: str | None = None, receiver: str | None = None
    ) -> list[RaftMessage]:
        messages = self.pending(kind, sender, receiver)
        for message in messages:
            self._remove(message)
        return messages

    def _remove(self, message: RaftMessage) -> None:
        at = next(n for n, other in enumerate(self.network) if other is message)
        del self.network[at]

    def isolate(self, *names: str) -> None:
        """Partition these servers, as a group, from all others."""
        group = {sid(name) for name in names}
        for inside in group:
            for outside in self.servers.keys() - group:
                self.cut |= {(inside, outside), (outside, inside)}

    def heal(self) -> None:
        self.cut.clear()

    # --- disk, state, snapshots ---------------------------------------------------------------------------------------

    def persist(self, name: str, count: int | None = None) -> None:
        """Complete the oldest `count` jobs of a disk, by default all that are queued now."""
        server = self[name]
        for _ in range(len(server.jobs) if count is None else count):
            job = server.jobs.popleft()
            server.finished += 1
            if isinstance(job, LogWrite):
                server.disk.write(job)
                self._note_configurations(server)
                self.step(server, events.Persisted(job.sequence))
            else:
                server.disk.install(job)
                self._note_configurations(server)
                self.step(server, events.SnapshotInstalled(job))
            self._release(server)

    def _note_configurations(self, server: RaftServer) -> None:
        known = {index: c for index, c in server.replica.configurations if index > server.disk.base.index}
        server.disk.configurations = {index: c for index, c in known.items() if index <= server.disk.last}

    def apply(self, name: str) -> bool:
        server = self[name]
        if server.to_apply <= server.disk.applied:
            return False
        server.disk.applied = server.to_apply
        server.raft.applied(server.to_apply)
        return True

    def read_entries(self, name: str, *, compacted: bool = False) -> bool:
        """Serve the core's requests for entries that are only on disk. Return whether there were any."""
        server = self[name]
        wanted, server.wanted_reads = server.wanted_reads, []
        for read in wanted:
            disk = server.disk
            gone = compacted or read.first <= disk.base.index
            last, size = read.first, 0
            while not gone and last < disk.last and size < read.max_bytes:
                last += 1
                size += len(disk.entries[last - disk.base.index - 1][1])
            entries = None if gone else disk.slice(read.first, last)
            previous = 0 if gone else disk.term(read.first - 1) or 0
            self.step(server, events.EntriesRead(read.peer, read.session, previous, entries))
        return bool(wanted)

    def snapshot(self, name: str, index: Index | None = None) -> SnapshotMeta:
        """Return the metadata of a snapshot of this server's state."""
        server = self[name]
        at = server.disk.applied if index is None else index
        in_force_at, in_force = server.replica.configuration_at(at)
        assert in_force is not None
        return SnapshotMeta(at, server.replica.log.term(at) or 0, 0, in_force, in_force_at, 1, f"digest-{at}")

    def announce_snapshots(self, name: str) -> bool:
        """Send InstallSnapshot for each transfer that a leader has requested."""
        server = self[name]
        wanted, server.wanted_snapshots = server.wanted_snapshots, []
        for transfer in wanted:
            self._post(InstallSnapshot(transfer.term, server.id, transfer.peer, transfer.session, self.snapshot(name)))
        return bool(wanted)

    def finish_snapshot(self, name: str, *, notify_sender: bool = True) -> bool:
        """Complete the snapshot transfer that a server expects, and optionally report that to the sender."""
        server = self[name]
        if server.expected is None:
            return False
        (leader, session, term, snapshot), server.expected = server.expected, None
        self.step(server, events.SnapshotReceived(term, leader, session, snapshot))
        if notify_sender and leader in self.servers and self.servers[leader].up:
            self.step(self.servers[leader], events.SnapshotSent(server.id, session, snapshot.index))
        return True

    def compact(self, name: str, index: Index) -> Index:
        """Compact a server's log up to `index`, as far as the core allows. Return the index that it allowed."""
        server = self[name]
        allowed = self.step(server, events.CompactionRequested(index)).compact
        if allowed:
            at, in_force = server.replica.configuration_at(allowed)
            term = server.disk.term(allowed) or 0
            del server.disk.entries[: allowed - server.disk.base.index]
            server.disk.base = Base(allowed, term, 0, in_force, at, "state.db")
            self._note_configurations(server)
            self.step(server, events.Compacted(server.disk.base))
        return allowed

    # --- time ---------------------------------------------------------------------------------------------------------

    def tick(self, name: str, *, stalled: bool = False, leader_gone: bool = False) -> Output:
        return self.step(name, events.Ticked(disk_stalled=stalled, leader_gone=leader_gone))

    def advance(self, seconds: float) -> None:
        """Advance the clock without ticking any server."""
        self.now += seconds

    def settle(self) -> None:
        """Persist, deliver, apply and transfer snapshots until nothing is left to do. No time passes."""
        for _ in range(MAX_STEPS):
            if not self._work():
                return
        raise AssertionError(f"never quiet: {self.network[:5]}")

    def _work(self) -> bool:
        busy = bool(self.deliver())
        for server in [server for server in self.servers.values() if server.up]:
            name = str(server.id)
            busy |= bool(server.jobs)
            self.persist(name)
            busy |= server.auto_apply and self.apply(name)
            busy |= self.read_entries(name)
            busy |= self.announce_snapshots(name)
            busy |= self.finish_snapshot(name)
        return busy

    def run(self, seconds: float) -> None:
        """Advance the clock, ticking each server when it is due and settling after each tick."""
        end = self.now + seconds
        while True:
            up = [server for server in self.servers.values() if server.up]
            due = min(server.deadline for server in up)
            if due > end:
                break
            self.now = max(self.now, due)
            for server in up:
                if server.deadline <= self.now:
                    self.step(server, events.Ticked())
            self.settle()
        self.now = end

    # --- common setup ---

    def advance_to_election(self, name: str) -> None:
        """Advance the clock until this server's election timer is due and leader stickiness has ended everywhere."""
        quiet = self.settings.election_timeout
        heard = [max(s.replica.leader_contact, s.replica.ignore_votes_until - quiet) for s in self.servers.values()]
        self.now = max(self.now, self[name].replica.election_due, *(at + quiet for at in heard))

    def campaign(self, name: str) -> None:
        """Let this server's election timer fire. Its pre-vote requests stay in flight."""
        self.advance_to_election(name)
        self.tick(name)

    def elect(self, name: str) -> RaftServer:
        """Let this server win a real election, and settle."""
        self.campaign(name)
        self.settle()
        server = self[name]
        assert server.role is Role.LEADER, f"{name} is {server.role}"
        return server

    def make_candidate(self, name: str) -> RaftServer:
        """Make this server a candidate with a durable own vote, by forging grants of its pre-vote requests."""
        self.campaign(name)
        requests = self.drop(RequestVote, sender=name)
        for message in requests:
            self.receive(VoteResponse(message.term, message.receiver, message.sender, True, True))
        self.persist(name)
        assert self[name].role in (Role.CANDIDATE, Role.LEADER)
        return self[name]

    def make_leader(self, name: str) -> RaftServer:
        """Make this server the leader by forging votes. The peers receive nothing."""
        server = self.make_candidate(name)
        for message in self.drop(RequestVote, sender=name):
            if server.role is not Role.LEADER:
                self.receive(VoteResponse(message.term, message.receiver, message.sender, True))
        assert server.role is Role.LEADER
        return server

    def propose(self, name: str, *strings: str) -> Output:
        return self.step(name, events.Proposed([command(text) for text in strings]))

    def heartbeat(self, name: str) -> None:
        """Advance by one heartbeat interval and tick this leader. Its heartbeats stay in flight."""
        self.advance(self.settings.heartbeat_interval)
        self.tick(name)

    def replicate(self, name: str, *strings: str) -> None:
        """Propose commands, and settle."""
        self.propose(name, *strings)
        self.settle()

    def heartbeat_round(self, name: str) -> None:
        """Send heartbeats, and settle."""
        self.heartbeat(name)
        self.settle()

    def read(self, name: str, number: int) -> Output:
        return self.step(name, events.ReadRequested(number))


def establish_leader(cluster: RaftCluster, name: str = "a") -> RaftServer:
    """Elect a server and confirm one heartbeat round. The network is empty afterwards."""
    server = cluster.elect(name)
    cluster.heartbeat_round(name)
    return server


def with_leader(*arguments: Any, **given: Any) -> tuple[RaftCluster, RaftServer]:
    """Return a new cluster and its established leader a."""
    cluster = RaftCluster(*arguments, **given)
    return cluster, establish_leader(cluster)
