"""Tests reads at every consistency level, blocking queries and subscriptions."""

import gc
import weakref
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import Mock

import pytest

from coordd.errors import DeniedError, DiskFullError
from coordd.messages.client import (
    Body,
    Consistency,
    Credit,
    Error,
    Keepalive,
    Ok,
    Read,
    ReadResult,
    Renewed,
    RenewSession,
    Subscribe,
    Unsubscribe,
    View,
    Written,
)
from coordd.messages.command import (
    AclBootstrap,
    AclDeleteToken,
    AclPutPolicy,
    AclPutToken,
    Command,
    CreateSession,
    KvPut,
    encode,
)
from coordd.messages.entry import CommandHeader, encode_command
from coordd.messages.peer import AppendEntries, Heartbeat, ReadIndexRequest, ReadIndexResponse
from coordd.messages.query import KvGet, KvList, Query
from coordd.state.machine import QueryAnswer
from coordd.types import LogSlice
from tests.support.garbage import no_collector
from tests.support.server.builders import expect, put, write
from tests.support.server.harness import MakeServer, RequestHarness, code, get, value
from tests.unit.server.acl_setup import hashed

pytestmark = pytest.mark.slow


# --- while a leader is elected ----------------------------------------------------------------------------------------


@pytest.fixture
def leaderless(make_server: MakeServer) -> RequestHarness:
    """Return a follower whose leader has become unreachable."""
    server = make_server(3)
    server.depose()
    server.links.unreachable.add(server.peers[0])
    return server


def test_request_for_the_leader_waits_for_the_election(leaderless: RequestHarness) -> None:
    """A refused client would back off, and return long after a leader was elected."""
    numbers = [leaderless.send(body) for body in (write(KvPut("a", b"1")), Read(KvGet("a")))]
    assert [leaderless.replies.to(number) for number in numbers] == [[], []]
    leader = leaderless.peers[1]
    leaderless.receive(Heartbeat(99, leader, leaderless.me, 1, 0, 1))
    assert leaderless.clients.reads.unfinished
    leaderless.run()
    replies = [body for number in numbers for body in leaderless.replies.to(number)]
    assert [(body.code, body.hint) for body in replies if isinstance(body, Error)] == [
        ("not-leader", "10.0.0.3:8311")
    ] * 2


def test_new_leader_answers_the_waiting_reads(leaderless: RequestHarness) -> None:
    number = leaderless.send(write(KvPut("a", b"1")))
    leaderless.become_leader()
    leaderless.run()
    assert [type(body) for body in leaderless.replies.to(number)] == [Written]
    assert value(get(leaderless)) == b"1"


def test_wait_for_a_leader_is_bounded_in_time_and_bytes(leaderless: RequestHarness) -> None:
    assert code(leaderless.request(write(KvPut("a", bytes(20_000))))) == "not-leader"
    number = leaderless.send(write(KvPut("a", b"1")))
    leaderless.now += 0.49
    leaderless.clients.tick(leaderless.now)
    leaderless.run_once()
    assert leaderless.replies.to(number) == []
    leaderless.now += 0.02
    leaderless.clients.tick(leaderless.now)
    leaderless.run_once()
    assert leaderless.codes(number) == ["not-leader"]


def test_server_without_a_cluster_explains_how_to_bootstrap(
    leaderless: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(type(leaderless.node), "configuration", None)
    leaderless.links.cluster_id = ""
    for body in (write(KvPut("a", b"1")), Read(KvGet("a"))):
        answer = expect(Error, leaderless.request(body))
        assert (answer.code, "operator raft bootstrap" in answer.text) == ("no-leader", True)


def test_number_of_reads_waiting_for_a_leader_is_bounded(leaderless: RequestHarness) -> None:
    numbers = [leaderless.enqueue(Read(KvGet("a"))) for _ in range(4097)]
    while leaderless.inbox.frames or leaderless.clients.has_backlog:
        leaderless.clients.receive(leaderless.clock)
    assert [len(leaderless.replies.to(number)) for number in (numbers[0], numbers[4095], numbers[4096])] == [0, 0, 1]


# --- event loop iterations ---


def slow_queries(server: RequestHarness, seconds: float) -> list[Query]:
    """Make each query take this long, and return the list that records the queries."""
    machine, queries = server.node.machine, list[Query]()
    query = machine.query

    def slow(*arguments: Any) -> QueryAnswer:
        server.now += seconds
        queries.append(arguments[0])
        return query(*arguments)

    machine.query = slow
    return queries


@pytest.mark.parametrize(
    "make_body",
    [
        lambda number: Read(KvGet(f"{number}")),
        lambda number: Read(KvGet(f"{number}"), "consistent"),
        lambda number: Subscribe(number, KvGet(f"{number}")),
    ],
    ids=["requests", "confirmed reads", "watches"],
)
def test_rule_101_loop_iteration_ends_in_time_and_the_next_one_continues(
    make_server: MakeServer, make_body: Callable[[int], Body]
) -> None:
    """A heartbeat may be due meanwhile."""
    server = make_server(1)
    slow_queries(server, 0.004)
    numbers = [server.enqueue(make_body(number)) for number in range(50)]
    iterations = 0
    while server.inbox.frames or server.clients.has_backlog or server.clients.reads.unfinished:
        began, iterations = server.now, iterations + 1
        server.run_once()
        assert server.now - began < 0.02
    assert [len(server.replies.to(number)) for number in numbers] == [1] * 50
    assert iterations > 10


def test_identical_subscriptions_share_one_query(make_server: MakeServer) -> None:
    server = make_server(1)
    queries = slow_queries(server, 0.0)
    numbers = [server.enqueue(Subscribe(1, KvGet("a")), connection=b"%d" % number) for number in range(20)]
    server.run()
    server.write(KvPut("a", b"1"))
    assert [[value(view) for view in views(server, number)] for number in numbers] == [[None, b"1"]] * 20
    assert queries == [KvGet("a")] * 2


def test_agents_with_their_own_tokens_share_a_query_unless_permissions_hide_something(make_server: MakeServer) -> None:
    server = make_server(1)

    def done(command: Command, token: str = "root") -> None:
        expect(Written, server.request(write(command), token=token))

    done(AclBootstrap("root", hashed("root")))
    done(AclPutPolicy("all", '{"key_prefix": {"": "read"}}'))
    done(AclPutPolicy("some", '{"key_prefix": {"a": "read"}}'))
    for name in ("t1", "t2", "t3"):
        done(AclPutToken(name, hashed(name), ("some" if name == "t3" else "all",)))
    queries = slow_queries(server, 0.0)
    query = KvList("")
    requests = [server.send(Subscribe(1, query), token=name, connection=name.encode()) for name in ("t1", "t2", "t3")]
    assert queries == [query] * 2
    done(KvPut("b", b""))
    assert [len(server.replies.to(number)) for number in requests] == [2, 2, 1]
    assert queries == [query] * 4


def test_flood_of_reads_does_not_delay_watchers(make_server: MakeServer) -> None:
    server = make_server(1)
    numbers = [server.enqueue(Subscribe(1, KvGet("a")), connection=b"%d" % number) for number in range(40)]
    server.run()
    queries = slow_queries(server, 0.004)
    server.enqueue(write(KvPut("a", b"1")))
    for turn in range(5):
        for number in range(3):
            server.enqueue(Read(KvGet(f"{turn} {number}"), "consistent"), connection=b"reader")
        server.run_once()
        server.persist()
    assert [len(server.replies.to(number)) for number in numbers] == [2] * 40
    assert queries.count(KvGet("a")) == 1


def test_cached_result_is_not_shown_to_a_token_with_other_permissions(make_server: MakeServer) -> None:
    server = make_server(1)
    server.write(KvPut("a", b"1"))
    server.send(write(AclBootstrap("root", hashed("root"))))
    server.send(write(AclPutToken("user", hashed("user"))), token="root")
    values = [value(server.request(Read(KvList("")), token=token)) for token in ("root", "user", "root", "")]
    assert values == [b"1", None, b"1", None]


def test_reauthorized_write_is_proposed_in_the_same_iteration(make_server: MakeServer) -> None:
    """Otherwise it waits until another event wakes the loop."""
    server = make_server(1)
    server.send(write(AclBootstrap("root", hashed("root"))))
    token = encode(AclPutToken("user", hashed("user"), management=True))
    server.node.propose([encode_command(CommandHeader(1, 0, 0, 0), token)], server.now)
    server.persist()  # committed, and not yet applied
    server.enqueue(write(KvPut("a", b"1")), token="user")
    server.run_once()
    assert server.deps.writer.waiting


# --- under the lease --------------------------------------------------------------------------------------------------


def test_lease_read_is_answered_at_once(server: RequestHarness) -> None:
    server.write(KvPut("a", b"1"))
    number = server.enqueue(Read(KvGet("a")))
    server.clients.receive(server.clock)
    (body,) = server.replies.to(number)
    assert value(body) == b"1"
    assert isinstance(body, ReadResult)
    assert (body.age_ms, body.known_leader) == (0, True)
    assert server.metrics.reads_lease == 1


@pytest.mark.parametrize(("query", "method"), [(KvGet("a"), "cached_answer"), (KvList("a"), "query")])
def test_lease_is_checked_again_after_the_query(server: RequestHarness, query: Query, method: str) -> None:
    server.write(KvPut("a", b"1"))
    machine = server.node.machine
    evaluate = getattr(machine, method)

    def slow(*arguments: object) -> object:
        server.now += 0.25  # the process was paused
        return evaluate(*arguments)

    setattr(machine, method, slow)
    number = server.enqueue(Read(query))
    server.clients.receive(server.clock)
    assert server.replies.to(number) == []
    setattr(machine, method, evaluate)
    server.run()
    (body,) = server.replies.to(number)
    assert value(body) == b"1"


def test_rule_60_expired_lease_confirms_no_renewal(server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """A successor may be the leader by then, and would not know of the renewal."""
    server.write(CreateSession("s", "", ttl_ms=20_000, node_checks=()))
    take = server.inbox.iter_messages

    def late(*limits: int) -> Iterator[tuple[bytes, bytes]]:
        server.now += 0.25  # the process was paused before it read the socket
        yield from take(*limits)

    monkeypatch.setattr(server.inbox, "iter_messages", late)
    number = server.enqueue(RenewSession("s"))
    server.clients.receive(server.clock)
    assert server.replies.to(number) == []
    monkeypatch.undo()
    server.run()
    assert server.replies.to(number) == [Renewed(20_000)]


def test_lease_read_waits_for_committed_entries(server: RequestHarness) -> None:
    """A client may already have seen the entry on a follower."""
    node = server.node
    node.propose([put("a", b"new")], server.now)
    for _ in range(3):
        server.persist()
        server.deliver_peer_responses()
    assert node.raft.replica.log.commit > node.machine.applied
    number = server.enqueue(Read(KvGet("a")))
    server.clients.receive(server.clock)
    server.clients.publish(server.clock)
    assert server.replies.to(number) == []
    server.run()
    (body,) = server.replies.to(number)
    assert value(body) == b"new"


def test_only_stale_reads_continue_without_space_for_committed_entries(
    make_server: MakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = make_server(1)
    server.write(KvPut("a", b"old"))

    monkeypatch.setattr(server.node.machine, "apply", Mock(side_effect=DiskFullError("no space")))
    server.write(KvPut("a", b"new"))
    assert value(get(server, consistency="stale")) == b"old"
    waiting = server.send(Read(KvGet("a")))
    assert server.replies.to(waiting) == []
    monkeypatch.undo()
    server.advance(0.3)
    assert [value(body) for body in server.replies.to(waiting)] == [b"new"]


def test_read_without_a_lease_uses_a_read_index(server: RequestHarness) -> None:
    server.write(KvPut("a", b"1"))
    server.node.raft.replica.leading.lease_until = 0.0
    assert value(get(server)) == b"1"
    assert server.metrics.reads_index == 1


@pytest.mark.parametrize("consistency", ["default", "consistent", "stale"])
def test_denied_read_leaves_no_reference_cycle(server: RequestHarness, consistency: str) -> None:
    """The garbage collector seldom runs in a server, and a request may exceed a megabyte."""
    server.send(write(AclBootstrap("root", hashed("root"))))
    with no_collector(DeniedError) as left:
        assert code(get(server, consistency=consistency)) == "denied"
        assert not left()


# --- by a read index --------------------------------------------------------------------------------------------------


def test_reads_of_one_slice_share_a_round(server: RequestHarness) -> None:
    server.write(KvPut("a", b"1"))
    rounds: list[int] = []
    original = server.node.read

    def read(number: int, now: float) -> None:
        rounds.append(number)
        original(number, now)

    server.node.read = read
    numbers = [server.enqueue(Read(KvGet("a"), "consistent")) for _ in range(5)]
    server.run()
    assert [value(*server.replies.to(number)) for number in numbers] == [b"1"] * 5
    assert len(rounds) == 1


def test_consistent_read_waits_for_the_quorum(server: RequestHarness) -> None:
    server.peers_respond = False
    number = server.send(Read(KvGet("a"), "consistent"))
    assert server.replies.to(number) == []
    server.peers_respond = True
    server.run()
    expect(ReadResult, *server.replies.to(number))


def test_unconfirmed_read_times_out(server: RequestHarness) -> None:
    server.peers_respond = False
    number = server.send(Read(KvGet("a"), "consistent"), budget_ms=100)
    server.now += 0.11
    server.clients.reads.expire(server.now)
    assert server.codes(number) == ["timed-out"]
    assert len(server.clients.reads.quota) == 0


def test_waiting_read_fails_when_leadership_is_lost(server: RequestHarness) -> None:
    server.peers_respond = False
    number = server.send(Read(KvGet("a"), "consistent"))
    server.depose()
    server.run()
    assert server.codes(number) == ["no-leader"]


def test_follower_read_waits_until_the_read_index_is_applied(make_server: MakeServer) -> None:
    server = make_server(lead=False)
    leader, last = server.peers[0], server.last_index
    server.receive(Heartbeat(5, leader, server.me, 1, last, 1))
    number = server.enqueue(Read(KvGet("a"), "consistent"))
    server.run_once()
    (request,) = server.sent(ReadIndexRequest)
    server.receive(ReadIndexResponse(5, leader, server.me, request.request, last + 1))
    server.run()
    assert server.replies.to(number) == []
    entries = LogSlice(last + 1, [put("a", b"7")], ((last + 1, 5),))
    server.receive(AppendEntries(5, leader, server.me, 1, last, 1, last + 1, entries))
    server.run()
    (body,) = server.replies.to(number)
    assert value(body) == b"7"


def test_consistent_read_fails_without_a_leader(make_server: MakeServer) -> None:
    assert code(get(make_server(lead=False), consistency="consistent")) == "no-leader"


def test_too_many_waiting_reads_are_busy_until_capacity_returns(make_server: MakeServer) -> None:
    server = make_server(pending_reads=64)
    server.peers_respond = False
    numbers = [server.enqueue(Read(KvGet("a"), "consistent")) for _ in range(17)]
    server.run()
    assert server.codes(numbers[16]) == ["busy"]
    server.peers_respond = True
    server.run()
    assert all(isinstance(server.replies.to(number)[0], ReadResult) for number in numbers[:16])
    assert len(server.clients.reads.quota) == 0


def test_cached_answer_does_not_keep_a_replaced_state_alive(server: RequestHarness) -> None:
    get(server)
    state = weakref.ref(server.node.machine)
    server.node.lose_state("test", server.now)
    gc.collect()
    assert state() is None


# --- stale ------------------------------------------------------------------------------------------------------------


def restarted_follower(make_server: MakeServer) -> RequestHarness:
    """Return a follower that has a state, and has not heard from a leader since its start."""
    server = make_server()
    server.node.commit_state(server.now)
    server.restart()
    return server


def test_stale_read_waits_for_the_first_entry_of_a_leader(make_server: MakeServer) -> None:
    """Until then the state may lack the entries that enable access control."""
    server = make_server(lead=False)
    server.receive_heartbeats(server.last_index + 1, server.last_index)
    server.run()
    assert server.node.machine.applied == server.last_index
    assert code(get(server, consistency="stale")) == "no-leader"


def test_stale_read_is_served_by_any_server_with_its_age(make_server: MakeServer) -> None:
    server = restarted_follower(make_server)
    body = expect(ReadResult, get(server, consistency="stale"))
    assert (body.age_ms, body.known_leader) == (-1, False)
    server.receive_heartbeats(server.last_index, server.last_index)
    server.run()
    server.now += 0.2
    body = expect(ReadResult, get(server, consistency="stale"))
    assert (body.age_ms, body.known_leader) == (200, True)


@pytest.mark.parametrize(("bound", "expected"), [(1_000, "result"), (100, "no-leader"), (0, "result")])
def test_stale_read_respects_max_staleness(make_server: MakeServer, bound: int, expected: str) -> None:
    server = restarted_follower(make_server)
    server.receive_heartbeats(server.last_index, server.last_index)
    server.run()
    server.now += 0.2
    body = get(server, consistency="stale", max_stale_ms=bound)
    assert (body.code if isinstance(body, Error) else "result") == expected


def test_rule_63_staleness_is_measured_against_the_leaders_commit_index(make_server: MakeServer) -> None:
    """The follower has applied its own commit index and gets heartbeats, but the leader has committed more."""
    server = restarted_follower(make_server)
    last = server.last_index
    server.receive_heartbeats(last + 1, last)
    server.run()
    assert server.node.machine.applied == last
    assert code(get(server, consistency="stale", max_stale_ms=60_000)) == "no-leader"


def test_bounded_stale_read_fails_before_the_first_heartbeat(make_server: MakeServer) -> None:
    assert code(get(restarted_follower(make_server), consistency="stale", max_stale_ms=60_000)) == "no-leader"


# --- blocking ---------------------------------------------------------------------------------------------------------


def index_of(server: RequestHarness) -> int:
    return expect(ReadResult, get(server)).index


@pytest.mark.parametrize("consistency", ["default", "consistent", "stale"])
def test_blocking_read_waits_for_a_change_of_its_key(server: RequestHarness, consistency: str) -> None:
    server.write(KvPut("a", b"1"))
    number = server.send(Read(KvGet("a"), consistency, 0, index_of(server), 5_000))
    server.write(KvPut("b", b"1"))
    assert server.replies.to(number) == []
    server.write(KvPut("a", b"2"))
    (body,) = server.replies.to(number)
    assert value(body) == b"2"
    assert len(server.clients.watches) == 0


def test_watcher_is_notified_before_the_writer(server: RequestHarness) -> None:
    """Kubernetes' API server would otherwise use its outdated cache, and its next write would be refused."""
    server.write(KvPut("k", b"1"))
    waiting = server.send(Read(KvGet("k"), index=server.node.machine.applied, wait_ms=5_000), connection=b"w")
    writing = server.write(KvPut("k", b"2"))
    assert [request for request, _ in server.replies.codes()][-2:] == [waiting, writing]


def test_slow_watch_does_not_delay_every_writer(server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    machine = server.node.machine
    evaluate = machine.query

    def slowly(*given: Any) -> QueryAnswer:
        server.now += 0.05
        return evaluate(*given)

    monkeypatch.setattr(machine, "query", slowly)
    server.write(KvPut("k", b"1"))
    writer_is_first = []
    for number, pause in enumerate((0.0, 0.0, 2.0)):
        server.now += pause
        waiting = server.send(Read(KvGet("k"), "stale", index=machine.applied, wait_ms=5_000), connection=b"w")
        writing = server.write(KvPut("k", b"%d" % number))
        writer_is_first.append([request for request, _ in server.replies.codes()][-2:] == [writing, waiting])
    assert writer_is_first == [False, True, False]


def test_blocking_read_with_an_old_index_returns_at_once(server: RequestHarness) -> None:
    server.write(KvPut("a", b"1"))
    before = index_of(server)
    server.write(KvPut("a", b"2"))
    assert value(server.request(Read(KvGet("a"), index=before, wait_ms=5_000))) == b"2"


@pytest.mark.parametrize("consistency", ["default", "consistent"])
def test_blocking_read_with_a_future_index_returns_at_once(server: RequestHarness, consistency: Consistency) -> None:
    """Such an index comes from a cluster that was replaced."""
    server.write(KvPut("a", b"1"))
    assert value(server.request(Read(KvGet("a"), consistency, index=999_999, wait_ms=5_000))) == b"1"
    server.write(KvPut("b", b"1"))
    number = server.send(Read(KvGet("a"), consistency, index=server.node.machine.applied, wait_ms=5_000))
    assert server.replies.to(number) == []


def test_blocking_read_waits_for_a_missing_key(server: RequestHarness) -> None:
    number = server.send(Read(KvGet("a"), index=index_of(server), wait_ms=5_000))
    assert server.replies.to(number) == []
    server.write(KvPut("a", b"1"))
    assert [value(body) for body in server.replies.to(number)] == [b"1"]


@pytest.mark.parametrize("consistency", ["default", "consistent"])
@pytest.mark.parametrize(("wait_ms", "budget_ms"), [(1_000, 10_000), (60_000, 1_200)])
def test_blocking_read_returns_the_current_value_before_its_deadline(
    server: RequestHarness, consistency: str, wait_ms: int, budget_ms: int
) -> None:
    server.write(KvPut("a", b"1"))
    number = server.send(
        Read(KvGet("a"), consistency, 0, index_of(server), wait_ms),
        budget_ms=budget_ms,
    )
    server.advance(0.9)
    assert server.replies.to(number) == []
    server.advance(0.29)
    assert [value(body) for body in server.replies.to(number)] == [b"1"]


def test_blocking_read_wait_is_capped_by_the_server(make_server: MakeServer) -> None:
    server = make_server(watch_wait_ms=1_000)
    number = server.send(Read(KvGet("a"), index=index_of(server), wait_ms=600_000), budget_ms=3_600_000)
    server.advance(1.2)
    assert len(server.replies.to(number)) == 1


def test_blocking_read_moves_on_to_the_leaders_successor(server: RequestHarness) -> None:
    number = server.send(Read(KvGet("a"), index=index_of(server), wait_ms=60_000), budget_ms=60_000)
    stale = server.send(Read(KvGet("a"), "stale", 0, index_of(server), 60_000), budget_ms=60_000)
    server.depose()
    server.run()
    assert server.codes(number) == ["not-leader"]
    assert server.replies.to(stale) == []


def test_blocking_read_that_awaits_apply_is_redirected_when_leadership_is_lost(server: RequestHarness) -> None:
    index = index_of(server)
    server.node.propose([put("b")], server.now)
    server.persist()
    server.deliver_peer_responses()  # committed, and not yet applied
    number = server.enqueue(Read(KvGet("a"), index=index, wait_ms=60_000), budget_ms=60_000)
    server.clients.receive(server.clock)
    server.depose()
    server.run()
    assert server.codes(number) == ["not-leader"]


@pytest.mark.parametrize("asleep", [True, False])
def test_consistent_blocking_read_learns_that_its_server_is_partitioned(make_server: MakeServer, asleep: bool) -> None:
    """No change would ever wake the read there. If it has not blocked yet, it is waiting for its read index to be applied."""
    server = make_server(lead=False)
    server.peers_respond = False
    leader, last = server.peers[0], server.last_index
    entries = LogSlice(last + 1, [put("b")], ((last + 1, 5),))
    server.receive(AppendEntries(5, leader, server.me, 1, last, 1, last + 1, entries))
    number = server.enqueue(Read(KvGet("a"), "consistent", index=last, wait_ms=60_000), budget_ms=60_000)
    server.clients.receive(server.clock)
    (request,) = server.sent(ReadIndexRequest)
    server.receive(ReadIndexResponse(5, leader, server.me, request.request, last + 1))
    if asleep:
        server.run()
        assert len(server.clients.watches) == 1
    server.now += 10.0
    server.node.tick(server.now)
    server.run()
    assert server.codes(number) == ["no-leader"]


def test_blocking_reads_have_a_limit(make_server: MakeServer) -> None:
    server = make_server(watches=16)
    index = index_of(server)
    numbers = [server.send(Read(KvGet("a"), index=index, wait_ms=5_000)) for _ in range(17)]
    assert server.codes(numbers[16]) == ["busy"]


def test_deleted_token_fails_its_blocking_reads_and_subscriptions(server: RequestHarness) -> None:
    index = index_of(server)
    secret = "secret-of-user"
    server.send(write(AclBootstrap("root", hashed("root"))))
    server.send(write(AclPutToken("user", hashed(secret), (), "", True)), token="root")
    blocked = server.send(Read(KvGet("a"), index=index, wait_ms=60_000), token=secret, budget_ms=60_000)
    watching = server.send(Subscribe(1, KvGet("a")), token=secret)
    assert server.replies.to(blocked) == []
    assert len(server.replies.to(watching)) == 1
    server.send(write(AclDeleteToken("user")), token="root")
    assert server.codes(blocked) == ["denied"]
    assert code(server.replies.to(watching)[-1]) == "denied"
    assert len(server.clients.watches) == 0
    assert secret not in repr(server.replies.bodies)


# --- subscriptions ----------------------------------------------------------------------------------------------------


def views(server: RequestHarness, number: int) -> list[View]:
    return [body for body in server.replies.to(number) if isinstance(body, View)]


def test_subscription_sends_a_chain_of_views(server: RequestHarness) -> None:
    number = server.send(Subscribe(4, KvGet("a")))
    server.write(KvPut("a", b"1"))
    server.write(KvPut("b", b"1"))
    server.write(KvPut("a", b"2"))
    received = views(server, number)
    assert [value(view) for view in received] == [None, b"1", b"2"]
    assert [view.previous for view in received] == [0, *[view.index for view in received[:-1]]]
    assert {view.subscription for view in received} == {4}


def test_subscription_without_credit_coalesces_changes(server: RequestHarness) -> None:
    number = server.send(Subscribe(4, KvGet("a"), 2))
    for n in range(5):
        server.write(KvPut("a", b"%d" % n))
    assert [value(view) for view in views(server, number)] == [None, b"0"]
    server.send(Credit(4, 1))
    received = views(server, number)
    assert [value(view) for view in received] == [None, b"0", b"4"]
    assert received[2].previous == received[1].index


def test_view_that_did_not_fit_is_resent_after_the_next_keepalive(server: RequestHarness) -> None:
    number = server.send(Subscribe(4, KvGet("a")))
    server.replies.blocked.add(b"c")
    server.send(write(KvPut("a", b"1")), connection=b"other")
    server.send(write(KvPut("a", b"2")), connection=b"other")
    server.replies.blocked.clear()
    assert [value(view) for view in views(server, number)] == [None]
    server.send(Keepalive())
    received = views(server, number)
    assert [value(view) for view in received] == [None, b"2"]
    assert received[1].previous == received[0].index


def test_view_that_did_not_fit_is_resent_when_there_is_capacity(server: RequestHarness) -> None:
    number = server.send(Subscribe(4, KvGet("a")))
    server.replies.blocked.add(b"c")
    server.send(write(KvPut("a", b"1")), connection=b"other")
    server.replies.blocked.clear()
    server.inbox.decongested_connections = [b"gone", b"c"]
    server.advance(0.2)
    assert [value(view) for view in views(server, number)] == [None, b"1"]


def test_no_further_views_are_built_for_a_congested_connection(server: RequestHarness) -> None:
    numbers = [server.send(Subscribe(n, KvList("a" * n))) for n in range(5)]
    server.replies.blocked.add(b"c")
    queries = slow_queries(server, 0.0)
    server.send(write(KvPut("aaaa", b"1")), connection=b"other")
    assert len(queries) == 1
    server.replies.blocked.clear()
    server.send(Keepalive())
    assert [[value(view) for view in views(server, number)] for number in numbers] == [[None, b"1"]] * 5


def test_error_that_did_not_fit_is_sent_after_the_next_keepalive(server: RequestHarness) -> None:
    """The connection's other subscriptions survive, so the client has no other reason to resubscribe."""
    server.send(write(AclBootstrap("root", hashed("root"))))
    server.send(write(AclPutToken("user", hashed("user"), (), "", True)), token="root")
    server.send(Subscribe(3, KvGet("a")), token="root")
    ended = server.send(Subscribe(4, KvGet("a")), token="user")
    server.replies.blocked.add(b"c")
    server.send(write(AclDeleteToken("user")), token="root", connection=b"other")
    server.replies.blocked.clear()
    assert len(server.replies.to(ended)) == 1
    assert server.request(Keepalive()) == Ok()
    assert code(server.replies.to(ended)[-1]) == "denied"
    assert len(server.clients.watches) == 1


def test_error_that_did_not_fit_is_sent_when_credit_arrives(server: RequestHarness) -> None:
    """A subscription starts without credit if the client has moved it from another server with views still unread."""
    server.send(write(AclBootstrap("root", hashed("root"))))
    server.send(Subscribe(3, KvGet("a")), token="root")
    server.peers_respond = False
    server.now += 0.25  # longer than the lease: the denial must wait for a round
    denied = server.send(Subscribe(4, KvGet("a"), 0), token="guess")
    server.replies.blocked.add(b"c")
    server.peers_respond = True
    server.advance(1)
    assert server.replies.to(denied) == []
    server.replies.blocked.clear()
    assert server.request(Keepalive()) == Ok()
    server.send(Credit(4, 4))
    assert server.codes(denied) == ["denied"]
    assert len(server.clients.watches) == 1


def test_slow_subscriber_is_no_longer_evaluated(server: RequestHarness) -> None:
    server.send(Subscribe(4, KvGet("a")))
    server.replies.blocked.add(b"c")
    server.send(write(KvPut("a", b"1")), connection=b"other")
    assert not server.clients.watches.due
    server.advance(31.0)
    assert len(server.clients.watches) == 0


def test_unsubscribe_stops_views(server: RequestHarness) -> None:
    number = server.send(Subscribe(4, KvGet("a")))
    server.send(Unsubscribe(4))
    server.write(KvPut("a", b"1"))
    assert len(views(server, number)) == 1


def test_watches_are_removed_on_cancellation_and_disconnect(server: RequestHarness) -> None:
    waiting = Read(KvGet("a"), index=index_of(server) + 1, wait_ms=600_000)
    given_up = server.send(waiting, budget_ms=900_000)
    server.send(waiting, budget_ms=900_000, connection=b"gone")
    server.send(Subscribe(1, KvGet("a")), connection=b"gone, too")
    server.send(Unsubscribe(0, given_up), connection=b"other")
    assert len(server.clients.watches) == 3
    server.send(Unsubscribe(0, given_up))
    assert len(server.clients.watches) == 2
    server.inbox.lost |= {b"gone", b"gone, too"}
    server.advance(3)
    assert len(server.clients.watches) == 1
    server.advance(14)
    assert len(server.clients.watches) == 0
