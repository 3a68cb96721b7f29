"""Tests of log replication and commitment (rules 34-53)."""

from collections.abc import Sequence
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordd.errors import InvariantError
from coordd.messages.entry import NOOP_ENTRY
from coordd.messages.peer import AppendEntries, AppendResponse, Heartbeat, HeartbeatResponse
from coordd.raft import events
from coordd.raft.output import Accepted, Refusal, Role
from coordd.raft.progress import ProgressState
from coordd.raft.settings import RaftSettings
from coordd.types import Index, Term
from tests.support.raft.builders import accepted, ack, append, confirm_round, heartbeat, rejected
from tests.support.raft.cluster import RaftCluster, RaftServer, command, sid


def fixed(messages: int, size: int = 1 << 24) -> RaftSettings:
    """Return settings with a fixed window."""
    return RaftSettings(min_inflight_messages=messages, max_inflight_messages=messages, max_inflight_bytes=size)


def streaming(**given: Any) -> tuple[RaftCluster, RaftServer]:
    """Return a cluster and its leader a, with all followers caught up and an empty network."""
    cluster = RaftCluster(**given)
    server = cluster.elect("a")
    cluster.network.clear()
    assert {p.state for p in server.leading.peers.values()} == {ProgressState.REPLICATE}
    return cluster, server


def shape(message: AppendEntries) -> tuple[Index, int]:
    """Return the previous index and the number of entries."""
    return message.previous_index, len(message.slice.entries)


def shapes(cluster: RaftCluster, receiver: str) -> list[tuple[Index, int]]:
    return [shape(message) for message in cluster.sent(AppendEntries, receiver=receiver)]


# --- the follower (rules 34 - 38) -------------------------------------------------------------------------------------


def test_rule_34_delayed_append_does_not_truncate_later_entries() -> None:
    cluster = RaftCluster()
    early = append(1, "b", "a", terms=[1, 1])
    cluster.receive(append(1, "b", "a", terms=[1, 1, 1, 1]))
    cluster.receive(early)
    cluster.receive(append(1, "b", "a", (1, 1), terms=[1]))
    cluster.receive(append(1, "b", "a"))
    assert cluster["a"].log() == [1, 1, 1, 1]
    cluster.persist("a")
    assert [answer.index for answer in cluster.sent(AppendResponse)] == [4, 2, 2, 0], "each vouches for its own message"


@given(order=st.permutations(range(6)), doubled=st.lists(st.integers(0, 5), max_size=4))
def test_rule_34_reordered_and_repeated_appends_are_harmless(order: list[int], doubled: list[int]) -> None:
    messages = [append(2, "b", "a", (n, 1 if n <= 3 else 2) if n else (0, 0), [1 if n < 3 else 2]) for n in range(6)]
    cluster = RaftCluster(logs={"a": [1, 1]})
    for n in [*order, *doubled, *range(6)]:
        cluster.receive(messages[n])
    assert cluster["a"].log() == [1, 1, 1, 2, 2, 2]


def test_rule_35_commit_index_stops_at_the_verified_prefix() -> None:
    cluster = RaftCluster(logs={"a": [1, 1, 1, 1]})
    cluster.receive(append(2, "b", "a", (1, 1), commit=4))
    assert cluster["a"].replica.log.commit == 1, "2 to 4 may be replaced yet"
    cluster.receive(append(2, "b", "a", (1, 1), terms=[1], commit=4))
    assert cluster["a"].replica.log.commit == 2
    cluster.receive(append(2, "b", "a", (2, 1), terms=[2, 2], commit=3))
    assert (cluster["a"].log(), cluster["a"].replica.log.commit) == ([1, 1, 2, 2], 3)


def test_rule_35_commit_index_never_decreases() -> None:
    cluster = RaftCluster()
    cluster.receive(append(1, "b", "a", terms=[1, 1, 1], commit=3))
    cluster.receive(append(1, "b", "a", (3, 1), terms=[1], commit=1))
    cluster.receive(heartbeat(1, "b", "a", commit=2))
    assert cluster["a"].replica.log.commit == 3


def test_rule_36_heartbeat_commit_is_capped_by_the_match_index() -> None:
    cluster, _ = streaming()
    cluster.propose("a", "x", "y")
    cluster.persist("a")
    ack(cluster, "b", 3)
    cluster.network.clear()
    cluster.heartbeat("a")
    assert {m.receiver: m.commit for m in cluster.sent(Heartbeat)} == {"b": 3, "c": 1}


def test_rule_36_heartbeat_commit_is_capped_by_the_logs_end() -> None:
    cluster = RaftCluster(logs={"a": [1, 1]})
    cluster.receive(heartbeat(1, "b", "a", commit=9))
    assert cluster["a"].replica.log.commit == 2


def test_rule_37_committed_entries_are_never_replaced() -> None:
    cluster = RaftCluster()
    cluster.receive_and_persist(append(1, "b", "a", terms=[1, 1, 1], commit=3))
    cluster.network.clear()
    cluster.receive_and_persist(append(2, "c", "a", (1, 1), terms=[2, 2, 2]))
    assert cluster["a"].log() == [1, 1, 1]
    assert [(m.index, m.rejected) for m in cluster.sent(AppendResponse)] == [(3, None)]


FAST_REJECTIONS = [
    ([1, 2, 2, 4, 4, 4, 4], [1, 2, 2, 3, 3, 3, 3, 3, 3, 3, 3], (7, 3), 3),
    ([1, 2, 2, 3, 4, 4, 4, 5], [1, 2, 2, 3, 3, 3, 3, 3, 3, 3, 3], (8, 3), 4),
    ([1, 1, 1, 1], [1], (1, 1), 1),
    ([1, 1, 1, 3], [1, 1, 1, 2, 2, 2], (4, 2), 3),
    ([1, 4, 4, 4], [1, 1, 1, 1, 1], (4, 1), 1),
    ([1, 1, 1, 1, 5, 5], [1, 1, 1, 1, 4, 4, 4, 4], (6, 4), 4),
    ([2, 5, 5, 5, 5], [2, 4, 4, 4, 4, 4], (5, 4), 1),
    ([1, 2, 2, 2], [1, 3, 3, 3], (1, 1), 1),
    ([1, 1], [3, 3, 3], (0, 0), 0),
]


@pytest.mark.parametrize(("leader", "follower", "hint", "next_probe"), FAST_REJECTIONS)
def test_rule_38_rejection_skips_a_whole_term(
    leader: Sequence[Term], follower: Sequence[Term], hint: tuple[Index, Term], next_probe: Index
) -> None:
    """Ported from etcd's TestFastLogRejection. The hint is the follower's last entry whose term is not above the probe's."""
    cluster = RaftCluster(logs={"a": leader, "b": follower}, terms={"a": 9, "b": 9})
    cluster.make_leader("a")
    cluster.drop(receiver="c")
    cluster.deliver(AppendEntries)
    cluster.persist("b")
    (answer,) = cluster.sent(AppendResponse)
    assert (answer.rejected, (answer.index, answer.hint_term)) == (len(leader), hint)
    cluster.deliver(AppendResponse)
    (probe,) = cluster.sent(AppendEntries)
    assert probe.previous_index == next_probe


terms = st.lists(st.integers(1, 4), max_size=8).map(sorted)


@given(common=terms, ours=terms, theirs=terms)
def test_rule_38_at_most_one_probe_for_each_term(common: list[Term], ours: list[Term], theirs: list[Term]) -> None:
    """The logs diverge into even and odd terms, so that they satisfy Log Matching."""
    base = common[-1] if common else 0
    leader = [*common, *(base + 2 * term for term in ours)]
    follower = [*common, *(base + 2 * term - 1 for term in theirs)]
    cluster = RaftCluster(logs={"a": leader, "b": follower}, terms=dict.fromkeys("abc", 99))
    cluster.make_leader("a")
    cluster.drop(receiver="c")
    cluster.settle()
    rejections = [
        output
        for server, _, output in cluster.trace
        if server == "a"
        for f in output.log_events
        if f.name == "rejected"
    ]
    assert len(rejections) <= len({*leader} | {*follower}) + 1
    assert cluster["b"].entries() == cluster["a"].entries()


def test_rule_38_rejection_never_repeats_a_probe() -> None:
    cluster = RaftCluster(logs={"a": [1, 1, 1, 1, 1]})
    leader = cluster.make_leader("a")
    cluster.network.clear()
    for at in (5, 4, 3):
        cluster.receive(rejected(cluster, "a", "b", at, (at, 1)))
        assert leader.progress("b").next == at


def test_rule_38_stale_rejections_are_ignored() -> None:
    cluster = RaftCluster(logs={"a": [1, 1, 1, 1, 1]})
    leader = cluster.make_leader("a")
    cluster.network.clear()
    cluster.receive(rejected(cluster, "a", "b", 3, (0, 0)))
    assert (leader.progress("b").next, cluster.network) == (6, []), "not the outstanding probe"
    cluster.receive(rejected(cluster, "a", "b", 5, (2, 1)))
    assert (leader.progress("b").next, shapes(cluster, "b")) == (3, [(2, 4)])
    cluster.network.clear()
    cluster.receive(rejected(cluster, "a", "b", 5, (2, 1)))
    assert (leader.progress("b").next, cluster.network) == (3, []), "a duplicate"
    ack(cluster, "b", 6)
    cluster.receive(rejected(cluster, "a", "b", 2, (0, 0)))
    assert (leader.progress("b").match, leader.progress("b").state) == (6, ProgressState.REPLICATE)


def test_rule_38_hint_never_points_below_the_commit_index() -> None:
    cluster = RaftCluster(logs={"a": [1, 1, 3, 3]}, commits={"a": 3})
    cluster.receive_and_persist(append(4, "b", "a", (5, 2)))
    assert [(m.index, m.hint_term, m.rejected) for m in cluster.sent(AppendResponse)] == [(3, 2, 5)]


def test_rule_39_probe_is_repeated_without_its_entries() -> None:
    """Otherwise a follower with a slow disk would get the same megabyte with every heartbeat."""
    cluster = RaftCluster()
    cluster.make_leader("a")
    assert shapes(cluster, "b") == [(0, 1)]
    for _ in range(3):
        cluster.network.clear()
        cluster.heartbeat("a")
        confirm_round(cluster, "b")
        assert shapes(cluster, "b") == [(0, 0)]


# --- probing and streaming (rules 39 - 43, 47) ---


def test_rule_39_probing_sends_one_append_per_heartbeat() -> None:
    cluster = RaftCluster()
    leader = cluster.make_leader("a")
    assert shapes(cluster, "b") == [(0, 1)]
    cluster.network.clear()
    for text in "xyz":
        cluster.propose("a", text)
    assert cluster.sent(AppendEntries) == []
    for expected in (1, 2):
        cluster.heartbeat("a")
        confirm_round(cluster, "b")
        cluster.propose("a", "more")
        assert len(cluster.sent(AppendEntries, receiver="b")) == expected
    assert leader.progress("b").next == 1


def test_rule_39_entries_are_streamed_ahead_of_acknowledgements() -> None:
    cluster, leader = streaming()
    for text in "xyz":
        cluster.propose("a", text)
    assert shapes(cluster, "b") == [(1, 1), (2, 1), (3, 1)]
    assert (leader.progress("b").match, leader.progress("b").next) == (1, 5)


def test_batch_of_proposals_is_one_append_per_follower() -> None:
    cluster, _ = streaming()
    assert cluster.propose("a", "x", "y", "z").proposal == Accepted(2, 3, 1)
    assert (shapes(cluster, "b"), shapes(cluster, "c")) == ([(1, 3)], [(1, 3)])


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        (RaftSettings(min_inflight_messages=64, max_append_entries=2), [(1, 2), (3, 2), (5, 1)]),
        (RaftSettings(min_inflight_messages=64, max_append_bytes=4), [(1, 2), (3, 2), (5, 1)]),
        (RaftSettings(min_inflight_messages=64, max_append_bytes=1), [(1, 1), (2, 1), (3, 1), (4, 1), (5, 1)]),
    ],
)
def test_appends_are_bounded_in_entries_and_bytes_but_never_empty(
    settings: RaftSettings, expected: list[tuple[Index, int]]
) -> None:
    cluster, _ = streaming(settings=settings)
    cluster.propose("a", "1", "2", "3", "4", "5")
    assert shapes(cluster, "b") == expected


@pytest.mark.parametrize("settings", [fixed(3), fixed(64, 5), fixed(64, 6)])
def test_rule_39_full_window_stops_the_stream(settings: RaftSettings) -> None:
    """Ported from etcd's flow control test for a full window."""
    cluster, _ = streaming(settings=settings)
    for text in "12345":
        cluster.propose("a", text)
    assert shapes(cluster, "b") == [(1, 1), (2, 1), (3, 1)]


def test_rule_39_acknowledgements_move_the_window() -> None:
    """Ported from etcd's flow control tests. A stale acknowledgement frees nothing."""
    cluster, _ = streaming(settings=fixed(3))
    for text in "123456789":
        cluster.propose("a", text)
    cluster.network.clear()
    ack(cluster, "b", 2)
    assert shapes(cluster, "b") == [(4, 6)], "the backlog is sent in one append"
    cluster.network.clear()
    ack(cluster, "b", 2)
    ack(cluster, "b", 1)
    cluster.propose("a", "w")
    assert shapes(cluster, "b") == []
    ack(cluster, "b", 4)
    assert shapes(cluster, "b") == [(10, 1)]


def test_rule_40_full_window_sends_one_empty_append_per_heartbeat_response() -> None:
    """Ported from etcd's flow control tests. See etcd#14633."""
    cluster, _ = streaming(settings=fixed(3))
    for text in "12345":
        cluster.propose("a", text)
    for _ in range(3):
        cluster.network.clear()
        cluster.heartbeat("a")
        confirm_round(cluster, "b")
        assert shapes(cluster, "b") == [(4, 0)]


@pytest.mark.parametrize("window", [1, 3, 64])
def test_rule_40_47_stream_recovers_from_the_loss_of_all_appends(window: int) -> None:
    cluster, leader = streaming(settings=fixed(window))
    for text in "12345":
        cluster.propose("a", text)
    cluster.drop(receiver="b")
    cluster.persist("a")
    cluster.heartbeat_round("a")
    assert leader.progress("b").match == 6
    assert cluster["b"].entries() == leader.entries()


def test_rule_40_47_stream_from_disk_recovers_from_a_full_window() -> None:
    """A restarted leader has the old entries only on disk."""
    settings = RaftSettings(max_inflight_messages=2, max_append_entries=1, max_append_bytes=1)
    logs = {"a": [1] * 30, "b": [1] * 5, "c": [1] * 30}
    cluster = RaftCluster(logs=logs, terms=dict.fromkeys("abc", 1), commits={"a": 30, "c": 30}, settings=settings)
    cluster["a"].disk.applied = 30
    cluster.restart("a", tail=2)
    leader = cluster.make_leader("a")
    cluster.persist("a")
    cluster.network.clear()
    cluster.receive(rejected(cluster, "a", "b", 30, (5, 1)))
    cluster.read_entries("a")
    assert cluster.drop(AppendEntries, receiver="b")
    ack(cluster, "b", 6)
    while cluster.read_entries("a"):
        cluster.drop(AppendEntries)
    assert (leader.progress("b").window.full, leader.progress("b").next) == (True, 11)
    cluster["b"].disk.entries += cluster["a"].disk.entries[5:6]
    cluster.restart("b")
    leader.progress("b").boot = cluster["b"].boot
    for _ in range(10):
        cluster.heartbeat_round("a")
    assert leader.progress("b").match == leader.replica.log.last


def test_rule_41_heartbeat_ends_the_probing_of_a_caught_up_follower() -> None:
    """Ported from etcd's heartbeat_resp_recovers_from_probing."""
    cluster, leader = streaming()
    cluster.step("a", events.PeerUnreachable(sid("b")))
    assert leader.progress("b").state is ProgressState.PROBE
    cluster.heartbeat("a")
    cluster.deliver(Heartbeat)
    cluster.deliver(HeartbeatResponse)
    assert shapes(cluster, "b") == [(1, 0)]
    cluster.settle()
    assert [p.state for p in leader.leading.peers.values()] == [ProgressState.REPLICATE] * 2


def test_unreachable_follower_gets_no_appends() -> None:
    cluster, leader = streaming()
    cluster.propose("a", "x")
    cluster.step("a", events.PeerUnreachable(sid("b")))
    cluster.step("a", events.PeerUnreachable(sid("b")))
    cluster.step("a", events.PeerUnreachable(sid("z")))
    cluster.network.clear()
    for text in "yz":
        cluster.propose("a", text)
    assert (shapes(cluster, "b"), shapes(cluster, "c")) == ([], [(2, 1), (3, 1)])
    assert leader.progress("b").next == 2
    assert not leader.progress("b").window.overdue(float("inf"), 0.0), "nothing is in flight"


def test_reconnected_follower_is_probed_at_once() -> None:
    cluster, _ = streaming()
    cluster.step("a", events.PeerUnreachable(sid("b")))
    cluster.propose("a", "x")
    cluster.network.clear()
    cluster.step("a", events.PeerConnected(sid("b")))
    cluster.step("a", events.PeerConnected(sid("c")))
    cluster.step("b", events.PeerConnected(sid("c")))
    cluster.step("b", events.PeerUnreachable(sid("c")))
    assert (shapes(cluster, "b"), shapes(cluster, "c")) == ([(1, 1)], [])


def test_rule_43_ack_of_another_session_is_ignored() -> None:
    """In openraft#584, a peer was removed and added again."""
    cluster, leader = streaming()
    cluster.propose("a", "x")
    cluster.persist("a")
    session = leader.progress("b").session
    cluster.receive(accepted(cluster, "a", "b", 2, session=session + 17))
    assert (leader.progress("b").match, leader.replica.log.commit) == (1, 1)
    ack(cluster, "b", 2)
    assert leader.replica.log.commit == 2


def test_rule_43_each_leadership_generates_new_sessions() -> None:
    cluster = RaftCluster()
    seen: set[tuple[Term, int]] = set()
    for name in "aba":
        leader = cluster.elect(name)
        sessions = {(leader.replica.term, p.session) for p in leader.leading.peers.values()}
        assert len(sessions) == 2
        assert not sessions & seen
        seen |= sessions


def test_response_from_an_unknown_server_is_ignored() -> None:
    cluster, leader = streaming()
    unknown = AppendResponse(leader.replica.term, sid("z"), sid("a"), 1, 1, 99)
    cluster.receive(unknown)
    cluster.receive(HeartbeatResponse(leader.replica.term, sid("z"), sid("a"), 1, 1, 99))
    assert leader.replica.log.commit == 1
    cluster.receive(AppendResponse(leader.replica.term, sid("c"), sid("b"), 1, 1, 1))
    assert cluster["b"].role is Role.FOLLOWER


def test_ack_beyond_the_leaders_log_raises_an_invariant_error() -> None:
    cluster, _ = streaming()
    with pytest.raises(InvariantError, match="follower ahead of its leader"):
        ack(cluster, "b", 2)


def test_commit_notice_is_answered_if_the_logs_differ() -> None:
    cluster, _ = streaming()
    notice = msgspec.structs.replace(append(1, "a", "b", (1, 1), commit=1), notice=True)
    cluster.receive(notice)
    assert not cluster.sent(AppendResponse)
    cluster.receive(msgspec.structs.replace(notice, previous_index=2))
    assert [answer.rejected for answer in cluster.sent(AppendResponse)] == [2]


def committed_with_delay(delay: float, entries: int = 1) -> RaftCluster:
    """Return a cluster whose leader a has just committed a batch of entries."""
    cluster, _ = streaming(settings=RaftSettings(notice_delay=delay))
    cluster.propose("a", *["x"] * entries)
    cluster.deliver(AppendEntries)
    for name in "abc":
        cluster.persist(name)
    cluster.deliver(AppendResponse)
    assert cluster["a"].raft.replica.log.commit == 1 + entries
    return cluster


def test_commit_notice_is_sent_at_once_without_a_delay() -> None:
    cluster = committed_with_delay(0.0)
    assert [(m.notice, m.commit) for m in cluster.sent(AppendEntries)] == [(True, 2), (True, 2)]
    cluster.settle()
    assert cluster["b"].to_apply == cluster["c"].to_apply == 2


def test_next_append_carries_the_commit_index_if_it_comes_in_time() -> None:
    cluster = committed_with_delay(0.003)
    assert not cluster.sent(AppendEntries)
    cluster.advance(0.002)
    cluster.propose("a", "y")
    assert [(m.notice, m.commit, m.slice.last) for m in cluster.sent(AppendEntries)] == [(False, 2, 3)] * 2
    cluster.tick("a")
    assert len(cluster.sent(AppendEntries)) == 2, "no notice follows"


def test_commit_notice_is_sent_after_the_delay() -> None:
    cluster = committed_with_delay(0.003)
    due = cluster["a"].deadline
    assert due == pytest.approx(cluster.now + 0.003)
    cluster.advance(0.002)
    cluster.tick("a")
    assert not cluster.sent(AppendEntries)
    cluster.advance(0.001)
    cluster.tick("a")
    assert [(m.notice, m.commit) for m in cluster.sent(AppendEntries)] == [(True, 2)] * 2


@pytest.mark.parametrize(("entries", "delay"), [(3, 0.003), (4, 0.006), (19, 0.015), (20, 0.018), (200, 0.018)])
def test_commit_notice_waits_longer_after_a_batch(entries: int, delay: float) -> None:
    cluster = committed_with_delay(0.003, entries)
    assert cluster["a"].deadline == pytest.approx(cluster.now + delay)
    cluster.advance(delay - 0.001)
    cluster.tick("a")
    assert not cluster.sent(AppendEntries)
    cluster.advance(0.002)
    cluster.tick("a")
    assert [(m.notice, m.commit) for m in cluster.sent(AppendEntries)] == [(True, 1 + entries)] * 2


def test_commit_notice_is_not_sent_while_the_disk_is_stalled() -> None:
    cluster = committed_with_delay(0.003)
    cluster.advance(0.003)
    cluster.tick("a", stalled=True)
    assert not cluster.sent(AppendEntries)
    assert cluster["a"].deadline > cluster.now


# --- entries that were evicted from memory ---


def evicting(tail: int = 20) -> RaftCluster:
    """Return a cluster in which c is partitioned and the leader a has only its newest entries in memory."""
    cluster = RaftCluster(settings=RaftSettings(memory_tail_bytes=tail, max_append_bytes=8))
    cluster.elect("a")
    cluster.isolate("c")
    for n in range(20):
        cluster.replicate("a", f"{n:03d}")
    assert cluster["a"].replica.log.first > 10
    return cluster


def probing_from_disk(cluster: RaftCluster) -> RaftServer:
    """Reconnect c, and run until the leader requests c's missing entries from its disk."""
    cluster.heal()
    cluster.heartbeat("a")
    for _ in range(4):
        cluster.deliver()
        cluster.persist("c")
    cluster.drop()
    leader = cluster["a"]
    assert [read.first for read in leader.wanted_reads] == [leader.progress("c").next]
    return leader


def test_follower_has_one_disk_read_at_a_time() -> None:
    cluster = evicting()
    leader = probing_from_disk(cluster)
    cluster.propose("a", "x")
    cluster.propose("a", "y")
    assert len(leader.wanted_reads) == 1
    assert leader.progress("c").reading


def test_stale_disk_read_is_not_sent() -> None:
    cluster = evicting()
    leader = probing_from_disk(cluster)
    (read,) = leader.wanted_reads
    leader.wanted_reads.clear()
    entries = leader.disk.slice(read.first, read.first + 1)
    cluster.step("a", events.EntriesRead(sid("c"), read.session + 1, 1, entries))
    cluster.step("a", events.EntriesRead(sid("z"), read.session, 1, entries))
    cluster.step("b", events.EntriesRead(sid("c"), read.session, 1, entries))
    assert (cluster.sent(AppendEntries), leader.wanted_reads) == ([], [])
    cluster.step("a", events.EntriesRead(sid("c"), read.session, 1, leader.disk.slice(read.first + 1, read.first + 2)))
    assert cluster.sent(AppendEntries, receiver="c") == []
    assert [again.first for again in leader.wanted_reads] == [read.first], "requested again"


def test_disk_read_of_compacted_entries_is_retried_until_the_compaction_is_reported() -> None:
    cluster = evicting()
    leader = probing_from_disk(cluster)
    cluster.read_entries("a", compacted=True)
    assert len(leader.wanted_reads) == 1
    assert cluster.compact("a", 15) == 15
    cluster.read_entries("a", compacted=True)
    assert leader.progress("c").state is ProgressState.SNAPSHOT
    cluster.step("a", events.EntriesRead(sid("c"), leader.progress("c").session, 1, leader.disk.slice(16, 17)))
    assert cluster.sent(AppendEntries, receiver="c") == []


# --- limits (rule 45) -------------------------------------------------------------------------------------------------


def test_rule_45_uncommitted_bytes_are_bounded() -> None:
    cluster, leader = streaming(settings=RaftSettings(max_uncommitted_bytes=10))
    cluster.isolate("a")
    assert cluster.propose("a", "1234567").proposal == Accepted(2, 1, 1)
    assert cluster.propose("a", "12").proposal is Refusal.BUSY
    assert cluster.propose("a", "1").proposal == Accepted(3, 1, 1)
    assert cluster.propose("a", "").proposal is Refusal.BUSY
    assert (leader.replica.log.last, leader.leading.uncommitted_bytes) == (3, 10), "a refusal has no effect"
    cluster.heal()
    cluster.heartbeat_round("a")
    assert leader.leading.uncommitted_bytes == 0
    assert isinstance(cluster.propose("a", "12").proposal, Accepted)


def test_rule_45_oversized_proposal_is_accepted_if_nothing_is_uncommitted() -> None:
    cluster, _ = streaming(settings=RaftSettings(max_uncommitted_bytes=10))
    assert cluster.propose("a", "x" * 50).proposal == Accepted(2, 1, 1)
    assert cluster.propose("a", "y").proposal is Refusal.BUSY
    cluster.settle()
    assert cluster.propose("a", "y").proposal == Accepted(3, 1, 1)


def test_rule_45_no_op_ignores_the_uncommitted_size_limit() -> None:
    cluster = RaftCluster(logs={"a": [1, 1, 1]}, settings=RaftSettings(max_uncommitted_bytes=5))
    leader = cluster.make_leader("a")
    assert leader.log() == [1, 1, 1, 2]
    assert leader.leading.uncommitted_bytes == 3 * len(command("1@1")) + 1
    assert cluster.propose("a", "x").proposal is Refusal.BUSY
    cluster.settle()
    assert leader.leading.uncommitted_bytes == 0


def test_proposal_is_accepted_atomically_and_only_by_a_leader() -> None:
    cluster, leader = streaming(settings=RaftSettings(max_uncommitted_bytes=10))
    assert cluster.propose("b", "x").proposal is Refusal.NOT_LEADER
    cluster.propose("a", "1234")
    assert cluster.propose("a", "1", "22", "333").proposal is Refusal.BUSY
    assert leader.entries() == [NOOP_ENTRY, command("1234")]


# --- commitment (rules 44, 48 - 50) -----------------------------------------------------------------------------------


def test_rule_48_old_term_commits_only_with_an_entry_of_the_current_term() -> None:
    cluster = RaftCluster(logs={"a": [1, 2, 2]}, terms=dict.fromkeys("abc", 5))
    cluster.make_leader("a")
    cluster.persist("a")
    ack(cluster, "bc", 3)
    assert cluster["a"].replica.log.commit == 0
    ack(cluster, "c", 4)
    assert cluster["a"].replica.log.commit == 4


def test_rule_49_new_leader_appends_a_no_op() -> None:
    cluster = RaftCluster(logs={"a": [1]}, terms=dict.fromkeys("abc", 1))
    leader = cluster.make_leader("a")
    assert leader.entries()[-1:] == [NOOP_ENTRY]
    assert leader.leading.term_start == 2
    assert shapes(cluster, "b") == [(1, 1)]


def test_rule_50_leader_commits_but_does_not_apply_before_its_own_write() -> None:
    cluster, leader = streaming()
    cluster.propose("a", "x")
    ack(cluster, "b", 2)
    assert leader.replica.log.commit == 1, "two of three disks are needed"
    ack(cluster, "c", 2)
    assert (leader.replica.log.commit, leader.to_apply) == (2, 1)
    cluster.persist("a")
    assert leader.to_apply == 2


def test_rule_50_leader_counts_itself_only_once_its_write_is_durable() -> None:
    cluster, leader = streaming()
    cluster.propose("a", "x")
    ack(cluster, "b", 2)
    assert leader.replica.log.commit == 1
    cluster.persist("a")
    assert leader.replica.log.commit == 2


def test_rule_44_replaced_entry_of_a_deposed_leader_is_detected_by_its_position() -> None:
    cluster, _ = streaming()
    cluster.isolate("a")
    answer = cluster.propose("a", "lost").proposal
    assert answer == Accepted(2, 1, 1)
    cluster.persist("a")
    cluster.elect("b")
    cluster.heal()
    cluster.heartbeat_round("b")
    assert cluster["a"].log() == [1, 2], "the proposer sees another term at its index"
