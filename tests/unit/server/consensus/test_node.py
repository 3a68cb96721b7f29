"""Tests how the node carries out the Raft core's output (raft/output.py), with a manual disk and scripted peers."""

import msgspec
import pytest

from coordd.errors import DamagedError, DiskFullError, StorageError
from coordd.messages.command import Command, CommandResult, Done
from coordd.messages.peer import (
    AppendEntries,
    AppendResponse,
    Heartbeat,
    HeartbeatResponse,
    InstallSnapshot,
    RaftMessage,
    RequestVote,
    StateWanted,
    VoteResponse,
)
from coordd.raft.events import SnapshotReceived
from coordd.raft.output import Accepted, LogEvent, Refusal
from coordd.state.machine import Machine
from coordd.storage.reserve import Reserve
from coordd.storage.writer import CompactLog, DiskFull, InstallBase, Job, ReadLog, WriterFailed
from coordd.types import Index, LogSlice, LogWrite, ServerId
from tests.support.server.builders import expect, put, sid
from tests.support.server.harness import MakeNode, NodeHarness, agreeing_response
from tests.support.state.empty import open_state
from tests.unit.server.follower import append, snapshot_of, value_of

pytestmark = pytest.mark.slow


# --- order of writes and messages ---


def test_leader_submits_its_write_and_sends_without_waiting_for_it(make_node: MakeNode) -> None:
    harness = make_node(3, lead=True)
    harness.links.sent.clear()
    order: list[str] = []
    submit, send = harness.disk.submit, harness.links.send

    def submitted(job: Job) -> None:
        order.append("write")
        submit(job)

    def sent(message: RaftMessage | StateWanted) -> bool:
        order.append("send")
        return send(message)

    harness.disk.submit, harness.links.send = submitted, sent
    harness.node.propose([put("a")], harness.now)
    assert order == ["write", "send", "send"]
    assert [type(message) for message in harness.links.sent] == [AppendEntries] * 2


def test_append_is_acknowledged_only_when_durable(make_node: MakeNode) -> None:
    harness = make_node(3)
    harness.settle()
    harness.links.sent.clear()
    last = harness.last_index
    harness.receive(append(harness, 5, (last, 1), [put("a")], 0))
    assert not harness.sent(AppendResponse)
    harness.persist()
    (response,) = harness.sent(AppendResponse)
    assert (response.index, response.rejected) == (last + 1, None)


def test_vote_is_sent_only_when_durable(make_node: MakeNode) -> None:
    harness = make_node(3)
    harness.now += 10.0
    harness.receive(RequestVote(9, harness.peers[1], harness.me, 100, 8))
    assert not harness.sent(VoteResponse)
    harness.persist()
    (vote,) = harness.sent(VoteResponse)
    assert vote.granted


def test_messages_that_wait_for_the_disk_keep_their_order(make_node: MakeNode) -> None:
    harness = make_node(3)
    harness.settle()
    last = harness.last_index
    for number in range(4):
        harness.receive(append(harness, 5, (last + number, 5 if number else 1), [put(f"k{number}")], 0))
    harness.links.sent.clear()
    harness.persist(2)  # the write of the new term, and one more
    first = [m.index for m in harness.links.sent if isinstance(m, AppendResponse)]
    harness.persist()
    every = [m.index for m in harness.links.sent if isinstance(m, AppendResponse)]
    assert 0 < len(first) < len(every)
    assert every == sorted(every)
    assert every[-1] == last + 4


def storing(make_node: MakeNode) -> tuple[NodeHarness, Index]:
    """Return a follower whose disk is still writing an entry, and the index before that entry."""
    harness = make_node(3)
    harness.settle()
    last = harness.last_index
    harness.links.sent.clear()
    harness.receive(append(harness, 5, (last, 1), [put("a")], 0))
    return harness, last


def test_duplicate_responses_are_queued_once(make_node: MakeNode) -> None:
    """Responses wait for the disk, which may be full for days, so identical ones must not accumulate."""
    harness, last = storing(make_node)
    for _ in range(100):
        harness.receive(append(harness, 5, (last + 1, 5), [], 0))
        harness.receive(append(harness, 5, (last + 7, 5), [], 0))
        harness.receive(RequestVote(4, harness.peers[1], harness.me, 100, 4))
    assert not harness.sent(AppendResponse)
    harness.persist()
    responses = [m for m in harness.links.sent if isinstance(m, AppendResponse | VoteResponse)]
    assert [(type(m), getattr(m, "rejected", None)) for m in responses] == [
        (AppendResponse, None),
        (AppendResponse, last + 7),
        (VoteResponse, None),
    ]


def test_messages_caused_by_persisting_are_sent_after_those_that_waited(make_node: MakeNode) -> None:
    harness, _ = storing(make_node)
    held = harness.node._after_persist
    assert len(held) == 1
    messages = list(held[0][1])
    late = AppendResponse(5, harness.me, harness.peers[0], 1, 1, 99)
    original = harness.node.raft.step

    def step(event: object, now: float) -> object:
        out = original(event, now)
        out.messages_after_persist.append(late)
        return out

    harness.node.raft.step = step
    harness.links.sent.clear()
    harness.persist()
    assert harness.sent(AppendResponse) == [*messages, late]


def test_messages_of_an_older_term_are_dropped_when_the_disk_is_done(make_node: MakeNode) -> None:
    harness, _ = storing(make_node)
    harness.receive(Heartbeat(6, harness.peers[1], harness.me, 1, 0, 1))
    harness.persist()
    assert not harness.sent(AppendResponse)
    assert {message.term for message in harness.links.sent} == {6}


def test_entry_is_applied_only_when_durable_locally(make_node: MakeNode) -> None:
    harness = make_node(3, lead=True)
    last = harness.node.machine.applied
    harness.peers_respond = False
    harness.node.propose([put("a")], harness.now)
    term = harness.node.raft.replica.term
    for peer in harness.peers:
        session = harness.node.raft.replica.leading.peers[peer].session
        harness.receive(AppendResponse(term, peer, harness.me, session, 1, last + 1))
    assert harness.node.raft.replica.log.commit == last + 1
    assert harness.apply() is None
    harness.persist()
    batch = harness.apply()
    assert batch is not None
    assert [done.result for done in batch.applied] == [Done(last + 1, True, 1)]
    assert batch.terms == [term]


def test_tick_at_the_deadline_starts_an_election(make_node: MakeNode) -> None:
    harness = make_node(3)
    assert harness.node.next_deadline >= harness.now
    assert harness.metrics.elections_won == 0
    harness.become_leader()
    assert harness.node.leading
    assert harness.metrics.elections_won == 1
    assert harness.metrics.elections_begun >= 1


def test_leader_with_a_hung_disk_stops_sending_heartbeats(make_node: MakeNode) -> None:
    harness = make_node(3, lead=True)
    harness.disk.pending_since = harness.now
    heartbeats = 0
    for _ in range(20):
        harness.now = harness.node.next_deadline
        harness.links.sent.clear()
        harness.node.tick(harness.now)
        if harness.now - harness.disk.pending_since > 0.15:
            assert not harness.sent(Heartbeat)
        else:
            heartbeats += 1
            harness.deliver_peer_responses()
    assert heartbeats
    assert not harness.node.leading  # without responses it steps down


def test_core_is_notified_of_dropped_messages_and_of_recovery(make_node: MakeNode) -> None:
    harness = make_node(3, lead=True)
    peer = harness.peers[0]
    harness.links.unreachable = {peer}
    harness.commit(put("a"))
    assert harness.metrics.dropped
    leading = harness.node.raft.replica.leading
    assert leading is not None
    harness.node.check_links(frozenset(harness.peers[1:]), harness.now)
    assert leading.peers[peer].state.name == "PROBE"
    harness.links.unreachable = set()
    harness.node.check_links(frozenset(harness.peers), harness.now)
    harness.advance(0.2)
    assert leading.peers[peer].match == harness.last_index


# --- applying ---------------------------------------------------------------------------------------------------------


def test_entries_are_applied_in_batches(harness: NodeHarness) -> None:
    harness.node.propose([put(f"k{n}") for n in range(10)], harness.now)
    harness.persist()
    before = len(harness.batches)
    while harness.apply(4) is not None:
        pass
    assert [len(batch.applied) for batch in harness.batches[before:]] == [4, 4, 2]


def test_rule_101_apply_batch_is_bounded_in_time(harness: NodeHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    run = harness.node.machine._run

    def slow(command: Command, guarded: bool) -> CommandResult:
        harness.now += 0.004
        return run(command, guarded)

    monkeypatch.setattr(harness.node.machine, "_run", slow)
    entries = [put(f"k{n}", bytes(n)) for n in range(5)]
    harness.node.propose(entries, harness.now)
    before = len(harness.batches)
    harness.settle()
    batches = harness.batches[before:]
    assert [len(batch.applied) for batch in batches] == [len(batch.terms) for batch in batches] == [2, 2, 1]
    assert [batch.size for batch in batches] == [len(b"".join(entries[n : n + 2])) for n in (0, 2, 4)]


def test_restart_replays_the_entries_that_the_state_lacks(harness: NodeHarness) -> None:
    for n in range(30):
        harness.commit(put(f"k{n}", b"%d" % n))
    digest, applied = harness.node.machine.digest, harness.node.machine.applied
    harness.node.machine.close()
    harness.files.remove(harness.node.state_file)  # as if none of it had become durable
    harness.node._use(open_state())
    harness.restart()
    assert harness.node.machine.applied == 0
    replica = harness.node.raft.replica
    replica.log.evict(0)
    harness.become_leader()
    assert harness.node.machine.applied > applied
    assert value_of(harness.node.machine, "k29") == b"29"
    assert harness.node.machine.digest != digest  # it has applied more entries
    assert harness.node.configuration == harness.configuration


def test_replay_reads_evicted_entries_from_disk(harness: NodeHarness) -> None:
    for n in range(30):
        harness.commit(put(f"k{n}"))
    harness.node.machine.close()
    replica = harness.node.raft.replica
    last = harness.node.committed
    replica.log.evict(0)
    assert replica.log.first > 2
    harness.node._use(open_state())  # a state that is far behind the log in memory
    harness.disk.seen.clear()
    harness.settle()
    assert [job for job in harness.disk.seen if isinstance(job, ReadLog)]
    assert harness.node.machine.applied == last
    assert value_of(harness.node.machine, "k3") == b"v"


def test_replay_uses_one_disk_read_up_to_the_entries_in_memory(make_node: MakeNode) -> None:
    """The read stops at the first entry that is in memory, because those entries may be replaced while the read is
    running."""
    harness = make_node()
    for _ in range(2):  # entries of two terms
        harness.become_leader()
        harness.commit(*(put(f"k{n}") for n in range(10)))
        harness.restart()
    log = harness.node.raft.replica.log
    terms = [log.term(index) for index in range(1, log.last + 1)]
    log.evict(100)
    assert 10 < log.first < log.last
    harness.node.machine.close()
    harness.node._use(open_state())
    assert harness.apply() is None
    harness.persist()
    batches = []
    while harness.node.machine.applied < log.first - 1:
        batch = harness.apply(4)
        assert batch is not None
        batches.append(batch)
    assert [len(batch.terms) for batch in batches[:-1]] == [4] * (len(batches) - 1)
    assert [term for batch in batches for term in batch.terms] == terms[: log.first - 1]
    assert len(set(terms[: log.first - 1])) == 3
    assert len([job for job in harness.disk.seen if isinstance(job, ReadLog)]) == 1


def test_state_ahead_of_the_log_is_refused(harness: NodeHarness) -> None:
    harness.commit(put("a"))
    machine = harness.node.machine
    applied = machine.applied
    harness.close()
    machine = Machine.open(str(harness.files.path(harness.node.state_file)))
    machine.apply(applied + 1, [(99, put("b"))])
    machine.close()
    with pytest.raises(DamagedError, match="log ends at"):
        harness.open()
    harness.node.machine.close()


def test_full_state_disk_pauses_applying_until_space_returns(harness: NodeHarness) -> None:
    events: list[LogEvent] = []
    harness.node.on_event = events.append
    machine = harness.node.machine
    real = machine.apply
    attempts = 0

    def full(*arguments: object, **options: object) -> object:
        nonlocal attempts
        attempts += 1
        raise DiskFullError("no space")

    machine.apply = full
    harness.node.propose([put("a")], harness.now)
    harness.persist()
    assert harness.apply() is None
    assert harness.node.disk_full
    assert not harness.node.behind  # or the loop would spin
    for _ in range(5):
        assert harness.apply() is None
    assert attempts == 1
    assert harness.node.lacks_space()
    harness.now += 0.21
    assert harness.apply() is None
    assert attempts == 2
    machine.apply = real
    harness.now += 0.21
    assert harness.apply() is not None
    assert not harness.node.machine.held, "on a full disk it is committed at once"
    assert not harness.node.lacks_space()
    assert isinstance(harness.node.propose([put("b")], harness.now), Accepted)
    assert [event.name for event in events].count("disk full") == 1


def test_full_log_disk_refuses_proposals_until_a_write_succeeds(harness: NodeHarness) -> None:
    harness.node.completed(DiskFull(DiskFullError("no space")), harness.now)
    assert harness.node.propose([put("a")], harness.now) is Refusal.NO_SPACE
    harness.node.raft.replica.follow(harness.node.raft.replica.term, None, harness.now)
    harness.become_leader()  # its no-op is written
    assert not harness.node.disk_full


def test_disk_full_flag_clears_when_the_compaction_completes(harness: NodeHarness) -> None:
    harness.commit(put("a"))
    harness.node.machine.checkpoint()
    harness.node.compact(2, harness.now)
    harness.node.completed(DiskFull(DiskFullError("no space")), harness.now)
    assert harness.node.disk_full
    harness.persist()
    assert isinstance(harness.node.propose([put("b")], harness.now), Accepted)


def tick_with_full_disk(harness: NodeHarness) -> list[str]:
    """Return the kinds of messages that a leader sends at its next tick, while a write is stuck on a full disk."""
    harness.node.completed(DiskFull(DiskFullError("no space")), harness.now)
    harness.disk.pending_since = harness.now - 10.0
    harness.links.sent.clear()
    harness.now = harness.node.next_deadline
    harness.node.tick(harness.now)
    return [type(message).__name__ for message in harness.links.sent]


def test_leader_with_a_full_disk_transfers_to_a_server_with_space(make_node: MakeNode) -> None:
    harness = make_node(3, lead=True)
    harness.node.propose([put("a")], harness.now)
    harness.deliver_peer_responses()
    assert "TimeoutNow" in tick_with_full_disk(harness)


def test_leader_with_a_full_disk_does_not_transfer_to_a_server_that_is_behind(make_node: MakeNode) -> None:
    """A transfer would refuse the deletions that make space for that server's snapshot."""
    harness = make_node(3, lead=True)
    current, behind = harness.peers
    harness.links.unreachable.add(behind)
    harness.commit(put("a"))
    harness.links.unreachable.clear()
    heartbeat(harness, current)
    tick_with_full_disk(harness)
    leading = harness.node.raft.replica.leading
    assert leading is not None
    assert leading.transfer is None


def test_leader_with_a_full_disk_stays_if_no_server_has_more_space(make_node: MakeNode) -> None:
    """It keeps sending heartbeats, since no server could serve reads otherwise."""
    harness = make_node(3, lead=True)
    heartbeat(harness, *harness.peers)
    assert set(tick_with_full_disk(harness)) == {"Heartbeat"}
    leading = harness.node.raft.replica.leading
    assert leading is not None
    assert leading.transfer is None


def heartbeat(harness: NodeHarness, *without_space: ServerId) -> None:
    """Run one round of heartbeats, in which these servers report a full disk."""
    harness.links.sent.clear()
    harness.now = harness.node.next_deadline
    harness.node.tick(harness.now)
    for message in harness.sent(Heartbeat):
        response = expect(HeartbeatResponse, agreeing_response(message))
        if message.receiver in without_space:
            response = msgspec.structs.replace(response, priority=-1)
        harness.receive(response)


def test_server_with_a_full_disk_notifies_its_leader(make_node: MakeNode) -> None:
    harness = make_node(3)
    harness.settle()
    harness.node.completed(DiskFull(DiskFullError("no space")), harness.now)
    harness.links.sent.clear()
    harness.receive_heartbeats(1)
    assert [m.priority for m in harness.links.sent if isinstance(m, HeartbeatResponse)] == [-1, -1]


def test_leader_lacks_space_if_a_majority_of_followers_does(make_node: MakeNode) -> None:
    """The entries would never commit, and would use up the space that an election needs."""
    harness = make_node(3, lead=True)
    heartbeat(harness, harness.peers[0])
    assert not harness.node.lacks_space()
    heartbeat(harness, *harness.peers)
    assert harness.node.lacks_space()
    assert not harness.node.disk_full


def test_reserve_is_released_on_a_full_disk_and_writes_wait_until_it_is_restored(harness: NodeHarness) -> None:
    harness.node.reserve = reserve = Reserve(harness.directory, 4096)
    harness.node.renew_reserve(harness.now)
    assert not harness.node.disk_full
    harness.node.propose([put("a")], harness.now)
    harness.node.completed(DiskFull(DiskFullError("no space")), harness.now)
    harness.now += 2.0
    harness.node.renew_reserve(harness.now)
    assert not reserve.whole, "the pending write goes first"
    harness.settle()  # the write now succeeds
    assert harness.node.lacks_space()
    harness.node.renew_reserve(harness.now)
    assert isinstance(harness.node.propose([put("b")], harness.now), Accepted)


def test_writer_failure_is_fatal(make_node: MakeNode) -> None:
    harness = make_node()
    with pytest.raises(StorageError, match="gone"):
        harness.node.completed(WriterFailed(StorageError("gone")), harness.now)


def test_proposals_without_leadership_are_refused(make_node: MakeNode) -> None:
    assert make_node(3).node.propose([put("a")], 0.0) is Refusal.NOT_LEADER


# --- age --------------------------------------------------------------------------------------------------------------


def test_follower_age_counts_from_the_last_commit_index_that_it_has_applied(make_node: MakeNode) -> None:
    harness = make_node(3)
    assert harness.node.age(harness.now) is None
    last = harness.last_index
    harness.receive_heartbeats(last + 1)
    heartbeat_at = harness.now
    harness.now += 1.0
    assert harness.node.age(harness.now) is None  # it lacks an entry that the leader has committed
    harness.receive(append(harness, 5, (last, 1), [put("a")], last + 1))
    harness.persist()
    assert harness.node.age(harness.now) is None  # not applied yet
    harness.settle()
    assert harness.node.age(harness.now) == pytest.approx(harness.now - heartbeat_at)
    harness.receive_heartbeats(last + 1)
    assert harness.node.age(harness.now) == 0.0
    harness.now += 3.0
    assert harness.node.age(harness.now) == 3.0


def test_rule_63_buffered_heartbeat_does_not_reset_the_age(make_node: MakeNode) -> None:
    """After a pause the leader may be long gone, while its last heartbeats are still unread."""
    harness = make_node(3)
    last = harness.last_index
    heartbeats = [
        Heartbeat(5, harness.peers[0], harness.me, 1, last, n, last, 0.0, n - 1, heard_in=1) for n in (1, 2, 3)
    ]
    for heartbeat in heartbeats[:2]:
        harness.receive(heartbeat)
    harness.settle()
    assert harness.node.age(harness.now) == 0.0
    harness.now += 7.0
    harness.receive(heartbeats[2])
    assert harness.node.age(harness.now) == 7.0


def test_age_stays_low_for_a_state_that_always_lags_slightly(make_node: MakeNode) -> None:
    """Under load there are always entries left to apply."""
    harness = make_node(3)
    last = harness.last_index
    for n in range(50):
        harness.receive(append(harness, 5, (last + n, 5 if n else 1), [put(f"k{n}")], last + n + 1))
        harness.receive_heartbeats(last + n + 1)
        harness.persist()
        if n < 49:
            harness.settle()
            harness.now += 0.1
    assert harness.node.behind
    age = harness.node.age(harness.now)
    assert age is not None
    assert age < 0.5


def test_leader_under_its_lease_is_current(make_node: MakeNode) -> None:
    harness = make_node(3, lead=True)
    assert harness.node.age(harness.now) == 0.0
    assert harness.node.lease_still_valid()
    harness.now += 1.0
    assert not harness.node.lease_still_valid()


# --- compaction and snapshots -----------------------------------------------------------------------------------------


def test_compaction_names_configuration_and_state_file(harness: NodeHarness) -> None:
    harness.commit(*(put(f"k{n}") for n in range(20)))
    harness.node.machine.checkpoint()
    harness.node.compact(10, harness.now)
    (job,) = [job for job in harness.disk.jobs if isinstance(job, CompactLog)]
    assert (job.base.index, job.base.state_file, job.base.configuration) == (
        10,
        harness.node.state_file,
        harness.configuration,
    )
    harness.settle()
    assert harness.metrics.compactions == 1
    assert harness.node.raft.replica.log.base_index == 10
    harness.restart()
    harness.become_leader()
    assert value_of(harness.node.machine, "k0") == b"v"


def test_one_log_compaction_at_a_time(harness: NodeHarness) -> None:
    """A compaction may take long on a full disk. A second one with a lower index would then crash the server."""
    harness.commit(*(put(f"k{n}") for n in range(20)))
    harness.node.machine.checkpoint()
    for up_to in (10, 8, 12):
        harness.node.compact(up_to, harness.now)
    harness.settle()
    assert harness.node.raft.replica.log.base_index == 10
    harness.node.compact(12, harness.now)
    harness.settle()
    assert harness.node.raft.replica.log.base_index == 12


def test_heartbeats_are_answered_while_a_received_state_is_opened(make_node: MakeNode) -> None:
    """Verifying a large state takes seconds, and the leader may need this voter meanwhile (rule 82)."""
    source = make_node(lead=True)
    meta, content = snapshot_of(source)
    harness = make_node(3, bootstrapped=False)
    leader = sid("s2")
    harness.receive(InstallSnapshot(5, leader, harness.me, 3, meta))
    harness.persist()
    harness.snapshots.arrived, harness.snapshots.slow = harness.files.new_name(meta.index), True
    harness.files.path(harness.snapshots.arrived).write_bytes(content)
    harness.node.snapshot_received(SnapshotReceived(5, leader, 3, meta), harness.now)
    harness.persist()
    states = [harness.node.has_state]
    harness.links.sent.clear()
    harness.receive(Heartbeat(5, leader, harness.me, 3, 0, 7))
    assert expect(HeartbeatResponse, *harness.links.sent).round == 7
    harness.snapshots.opening.pop()()
    assert [*states, harness.node.has_state] == [False, True]
    (acknowledged,) = harness.sent(AppendResponse)
    assert acknowledged.index == meta.index == harness.node.machine.applied


def test_snapshot_is_installed_before_it_is_acknowledged(make_node: MakeNode) -> None:
    source = make_node(lead=True)
    source.commit(*(put(f"k{n}") for n in range(20)))
    meta, content = snapshot_of(source)

    harness = make_node(3, bootstrapped=False)
    leader = sid("s2")
    callbacks: list[str] = []
    harness.node.on_machine = lambda: callbacks.append("machine")
    harness.receive(InstallSnapshot(5, leader, harness.me, 3, meta))
    harness.persist()
    assert harness.snapshots.orders == [("expect", leader, 3, 5, meta)]
    harness.snapshots.arrived = harness.files.new_name(meta.index)
    harness.files.path(harness.snapshots.arrived).write_bytes(content)
    before = harness.node.machine
    harness.links.sent.clear()
    harness.node.snapshot_received(SnapshotReceived(5, leader, 3, meta), harness.now)
    (job,) = [job for job in harness.disk.jobs if isinstance(job, InstallBase)]
    assert (job.base.index, job.base.chain, job.base.state_file) == (meta.index, meta.chain, harness.snapshots.arrived)
    assert [harness.node.has_state, harness.node.behind] == [False, False]
    assert harness.node.machine is before
    assert not harness.sent(AppendResponse)
    harness.persist()
    assert harness.node.has_state
    assert callbacks == ["machine"]
    assert harness.node.machine.applied == meta.index == harness.node.committed
    assert value_of(harness.node.machine, "k19") == b"v"
    (response,) = harness.sent(AppendResponse)
    assert (response.index, response.rejected) == (meta.index, None)
    assert harness.metrics.snapshots_installed == 1
    entries = LogSlice(meta.index + 1, [put("new")], ((meta.index + 1, 5),))
    harness.receive(AppendEntries(5, leader, harness.me, 3, meta.index, meta.term, entries.last, entries))
    harness.settle()
    assert value_of(harness.node.machine, "new") == b"v"
    harness.restart()
    assert value_of(harness.node.machine, "k19") == b"v"


def test_writes_of_one_step_are_one_job(harness: NodeHarness) -> None:
    harness.disk.seen.clear()
    harness.node.propose([put("a"), put("b"), put("c")], harness.now)
    job = expect(LogWrite, *harness.disk.seen)
    assert job.slice is not None
    assert len(job.slice.entries) == 3
