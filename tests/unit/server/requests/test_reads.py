"""Reads of every consistency: nobody is shown less than what was acknowledged before he asked, and everyone gets an answer."""

import gc
import weakref
from collections.abc import Callable, Iterator
from hashlib import sha256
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
from tests.unit.server.builders import expect, put, write
from tests.unit.server.support import MakeDesk, RequestHarness, code, get, value

# --- while a leader is elected ----------------------------------------------------------------------------------------


@pytest.fixture
def leaderless(make_desk: MakeDesk) -> RequestHarness:
    """One of three servers, which followed the first of the others: that one is gone."""
    desk = make_desk(3)
    desk.world.depose()
    desk.world.wire.cut.add(desk.world.peers[0])
    return desk


def test_what_only_a_leader_can_answer_waits_for_the_end_of_an_election(leaderless: RequestHarness) -> None:
    """A client that is refused comes back after a pause, when somebody has led for long."""
    numbers = [leaderless.ask(body) for body in (write(KvPut("a", b"1")), Read(KvGet("a")))]
    assert [leaderless.told.to(number) for number in numbers] == [[], []]
    leader = leaderless.world.peers[1]
    leaderless.world.node.receive(Heartbeat(99, leader, leaderless.world.me, 1, 0, 1), leaderless.now)
    assert leaderless.side.reads.unfinished
    leaderless.run()
    answers = [body for number in numbers for body in leaderless.told.to(number)]
    assert [(body.code, body.hint) for body in answers if isinstance(body, Error)] == [
        ("not-leader", "10.0.0.3:8311")
    ] * 2


def test_new_leader_answers_the_waiting_reads(leaderless: RequestHarness) -> None:
    number = leaderless.ask(write(KvPut("a", b"1")))
    leaderless.lead()
    leaderless.run()
    assert [type(body) for body in leaderless.told.to(number)] == [Written]
    assert value(get(leaderless)) == b"1"


def test_wait_for_a_leader_is_bounded_in_time_and_bytes(leaderless: RequestHarness) -> None:
    assert code(leaderless.answer(write(KvPut("a", bytes(20_000))))) == "not-leader"
    number = leaderless.ask(write(KvPut("a", b"1")))
    leaderless.world.now += 0.49
    leaderless.turn()
    assert leaderless.told.to(number) == []
    leaderless.world.now += 0.02
    leaderless.turn()
    assert [code(body) for body in leaderless.told.to(number)] == ["not-leader"]


def test_a_server_without_a_cluster_says_how_to_found_one(
    leaderless: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(type(leaderless.world.node), "configuration", None)
    leaderless.world.wire.cluster_id = ""
    for body in (write(KvPut("a", b"1")), Read(KvGet("a"))):
        answer = expect(Error, leaderless.answer(body))
        assert (answer.code, "operator raft bootstrap" in answer.text) == ("no-leader", True)


def test_number_of_reads_waiting_for_a_leader_is_bounded(leaderless: RequestHarness) -> None:
    numbers = [leaderless.put_in(Read(KvGet("a"))) for _ in range(4097)]
    while leaderless.mailbox.frames or leaderless.side.has_backlog:
        leaderless.side.take_in(leaderless.clock)
    assert [len(leaderless.told.to(number)) for number in (numbers[0], numbers[4095], numbers[4096])] == [0, 0, 1]


# --- turns of the loop ------------------------------------------------------------------------------------------------


def slow_queries(desk: RequestHarness, seconds: float) -> list[Query]:
    """Let each look at the state take its time; what is looked up."""
    machine, asked = desk.world.node.machine, list[Query]()
    query = machine.query

    def slow(*arguments: Any) -> QueryAnswer:
        desk.world.now += seconds
        asked.append(arguments[0])
        return query(*arguments)

    machine.query = slow  # type: ignore[method-assign,assignment]
    return asked


@pytest.mark.parametrize(
    "ask",
    [
        lambda number: Read(KvGet(f"{number}")),
        lambda number: Read(KvGet(f"{number}"), "consistent"),
        lambda number: Subscribe(number, KvGet(f"{number}")),
    ],
    ids=["requests", "confirmed reads", "watches"],
)
def test_rule_101_loop_iteration_ends_in_time_and_the_next_one_continues(
    make_desk: MakeDesk, ask: Callable[[int], Body]
) -> None:
    """A heartbeat is due meanwhile."""
    desk = make_desk(1)
    slow_queries(desk, 0.004)
    numbers = [desk.put_in(ask(number)) for number in range(50)]
    turns = 0
    while desk.mailbox.frames or desk.side.has_backlog or desk.side.reads.unfinished:
        began, turns = desk.now, turns + 1
        desk.turn()
        assert desk.now - began < 0.02
    assert [len(desk.told.to(number)) for number in numbers] == [1] * 50
    assert turns > 10


def test_what_many_ask_of_one_state_is_looked_up_once(make_desk: MakeDesk) -> None:
    desk = make_desk(1)
    asked = slow_queries(desk, 0.0)
    numbers = [desk.put_in(Subscribe(1, KvGet("a")), connection=b"%d" % number) for number in range(20)]
    desk.run()
    desk.write(KvPut("a", b"1"))
    assert [[value(view) for view in views(desk, number)] for number in numbers] == [[None, b"1"]] * 20
    assert asked == [KvGet("a")] * 2


def test_agents_with_their_own_tokens_share_a_query_unless_permissions_hide_something(make_desk: MakeDesk) -> None:
    desk = make_desk(1)

    def done(command: Command, token: str = "root") -> None:
        expect(Written, desk.answer(write(command), token=token))

    done(AclBootstrap("root", sha256(b"root").digest()))
    done(AclPutPolicy("all", '{"key_prefix": {"": "read"}}'))
    done(AclPutPolicy("some", '{"key_prefix": {"a": "read"}}'))
    for name in ("t1", "t2", "t3"):
        done(AclPutToken(name, sha256(name.encode()).digest(), ("some" if name == "t3" else "all",)))
    asked = slow_queries(desk, 0.0)
    query = KvList("")
    shown = [desk.ask(Subscribe(1, query), token=name, connection=name.encode()) for name in ("t1", "t2", "t3")]
    assert asked == [query] * 2
    done(KvPut("b", b""))
    assert [len(desk.told.to(number)) for number in shown] == [2, 2, 1]
    assert asked == [query] * 4


def test_flood_of_reads_does_not_delay_watchers(make_desk: MakeDesk) -> None:
    desk = make_desk(1)
    numbers = [desk.put_in(Subscribe(1, KvGet("a")), connection=b"%d" % number) for number in range(40)]
    desk.run()
    asked = slow_queries(desk, 0.004)
    desk.put_in(write(KvPut("a", b"1")))
    for turn in range(5):
        for number in range(3):
            desk.put_in(Read(KvGet(f"{turn} {number}"), "consistent"), connection=b"reader")
        desk.turn()
        desk.world.persist()
    assert [len(desk.told.to(number)) for number in numbers] == [2] * 40
    assert asked.count(KvGet("a")) == 1


def test_cached_result_is_not_shown_to_a_token_with_other_permissions(make_desk: MakeDesk) -> None:
    desk = make_desk(1)
    desk.write(KvPut("a", b"1"))
    desk.ask(write(AclBootstrap("root", sha256(b"root").digest())))
    desk.ask(write(AclPutToken("user", sha256(b"user").digest())), token="root")
    shown = [value(desk.answer(Read(KvList("")), token=token)) for token in ("root", "user", "root", "")]
    assert shown == [b"1", None, b"1", None]


def test_reauthorized_write_is_proposed_in_the_same_iteration(make_desk: MakeDesk) -> None:
    """Else it waits until something else ends the loop's sleep."""
    desk = make_desk(1)
    desk.ask(write(AclBootstrap("root", sha256(b"root").digest())))
    token = encode(AclPutToken("user", sha256(b"user").digest(), management=True))
    desk.world.node.propose([encode_command(CommandHeader(1, 0, 0, 0), token)], desk.now)
    desk.world.persist()  # committed, and not yet applied
    desk.put_in(write(KvPut("a", b"1")), token="user")
    desk.turn()
    assert desk.world.disk.jobs


# --- under the lease --------------------------------------------------------------------------------------------------


def test_under_the_lease_a_read_is_answered_at_once(desk: RequestHarness) -> None:
    desk.write(KvPut("a", b"1"))
    number = desk.put_in(Read(KvGet("a")))
    desk.side.take_in(desk.clock)
    (body,) = desk.told.to(number)
    assert value(body) == b"1"
    assert isinstance(body, ReadResult)
    assert (body.age_ms, body.known_leader) == (0, True)
    assert desk.world.observed.reads_lease == 1


@pytest.mark.parametrize(("query", "method"), [(KvGet("a"), "cached_answer"), (KvList("a"), "query")])
def test_the_lease_is_looked_at_again_after_the_value_was_made(desk: RequestHarness, query: Query, method: str) -> None:
    desk.write(KvPut("a", b"1"))
    machine = desk.world.node.machine
    evaluate = getattr(machine, method)

    def slow(*arguments: object) -> object:
        desk.world.now += 0.25  # the process stood still
        return evaluate(*arguments)

    setattr(machine, method, slow)
    number = desk.put_in(Read(query))
    desk.side.take_in(desk.clock)
    assert desk.told.to(number) == []
    setattr(machine, method, evaluate)
    desk.run()
    (body,) = desk.told.to(number)
    assert value(body) == b"1"


def test_rule_60_a_lease_that_ended_before_a_request_came_confirms_no_session(
    desk: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A successor may lead by then, and would not know of the promise."""
    desk.write(CreateSession("s", "", ttl_ms=20_000, node_checks=()))
    take = desk.mailbox.iter_messages

    def late(*limits: int) -> Iterator[tuple[bytes, bytes]]:
        desk.world.now += 0.25  # the process stood still before it looked
        yield from take(*limits)

    monkeypatch.setattr(desk.mailbox, "iter_messages", late)
    number = desk.put_in(RenewSession("s"))
    desk.side.take_in(desk.clock)
    assert desk.told.to(number) == []
    monkeypatch.undo()
    desk.run()
    assert desk.told.to(number) == [Renewed(20_000)]


def test_a_read_under_the_lease_waits_for_what_is_committed(desk: RequestHarness) -> None:
    """Somebody may have seen it on a follower already."""
    node = desk.world.node
    node.propose([put("a", b"new")], desk.now)
    for _ in range(3):
        desk.world.persist()
        desk.world.let_peers_answer()
    assert node.raft.replica.log.commit > node.machine.applied
    number = desk.put_in(Read(KvGet("a")))
    desk.side.take_in(desk.clock)
    desk.side.publish(desk.clock)
    assert desk.told.to(number) == []
    desk.run()
    (body,) = desk.told.to(number)
    assert value(body) == b"new"


def test_only_stale_reads_continue_without_space_for_committed_entries(
    make_desk: MakeDesk, monkeypatch: pytest.MonkeyPatch
) -> None:
    desk = make_desk(1)
    desk.write(KvPut("a", b"old"))

    monkeypatch.setattr(desk.world.node.machine, "apply", Mock(side_effect=DiskFullError("no space")))
    desk.write(KvPut("a", b"new"))
    assert value(get(desk, consistency="stale")) == b"old"
    waiting = desk.ask(Read(KvGet("a")))
    assert desk.told.to(waiting) == []
    monkeypatch.undo()
    desk.pass_time(0.3)
    assert [value(body) for body in desk.told.to(waiting)] == [b"new"]


def test_without_a_lease_the_leader_asks_its_peers(desk: RequestHarness) -> None:
    desk.write(KvPut("a", b"1"))
    desk.world.node.raft.replica.leading.lease_until = 0.0  # type: ignore[union-attr]
    assert value(get(desk)) == b"1"
    assert desk.world.observed.reads_index == 1


@pytest.mark.parametrize("consistency", ["default", "consistent", "stale"])
def test_a_denied_read_leaves_nothing_to_the_garbage_collector(desk: RequestHarness, consistency: str) -> None:
    """That seldom runs in a server, and a request may be larger than a megabyte."""
    desk.ask(write(AclBootstrap("root", sha256(b"root").digest())))
    with no_collector(DeniedError) as left:
        assert code(get(desk, consistency=consistency)) == "denied"
        assert not left()


# --- by a read index --------------------------------------------------------------------------------------------------


def test_reads_of_one_slice_share_a_round(desk: RequestHarness) -> None:
    desk.write(KvPut("a", b"1"))
    asked: list[int] = []
    original = desk.world.node.read

    def read(number: int, now: float) -> None:
        asked.append(number)
        original(number, now)

    desk.world.node.read = read  # type: ignore[method-assign,assignment]
    numbers = [desk.put_in(Read(KvGet("a"), "consistent")) for _ in range(5)]
    desk.run()
    assert [value(*desk.told.to(number)) for number in numbers] == [b"1"] * 5
    assert len(asked) == 1


def test_a_consistent_read_waits_for_the_quorum(desk: RequestHarness) -> None:
    desk.world.answering = False
    number = desk.ask(Read(KvGet("a"), "consistent"))
    assert desk.told.to(number) == []
    desk.world.answering = True
    desk.run()
    expect(ReadResult, *desk.told.to(number))


def test_an_unconfirmed_read_times_out(desk: RequestHarness) -> None:
    desk.world.answering = False
    number = desk.ask(Read(KvGet("a"), "consistent"), budget_ms=100)
    desk.world.now += 0.11
    desk.side.reads.expire(desk.now)
    assert [code(body) for body in desk.told.to(number)] == ["timed-out"]
    assert len(desk.side.reads.quota) == 0


def test_lost_leadership_ends_a_read_that_waits(desk: RequestHarness) -> None:
    desk.world.answering = False
    number = desk.ask(Read(KvGet("a"), "consistent"))
    desk.world.depose()
    desk.run()
    assert [code(body) for body in desk.told.to(number)] == ["no-leader"]


def test_a_follower_asks_its_leader_and_waits_until_it_has_applied(make_desk: MakeDesk) -> None:
    desk = make_desk(lead=False)
    world = desk.world
    leader, last = world.peers[0], world.node.raft.replica.log.last
    world.node.receive(Heartbeat(5, leader, world.me, 1, last, 1), desk.now)
    number = desk.put_in(Read(KvGet("a"), "consistent"))
    desk.turn()
    (request,) = [message for message in world.wire.sent if isinstance(message, ReadIndexRequest)]
    world.node.receive(ReadIndexResponse(5, leader, world.me, request.request, last + 1), desk.now)
    desk.run()
    assert desk.told.to(number) == []
    entries = LogSlice(last + 1, [put("a", b"7")], ((last + 1, 5),))
    world.node.receive(AppendEntries(5, leader, world.me, 1, last, 1, last + 1, entries), desk.now)
    desk.run()
    (body,) = desk.told.to(number)
    assert value(body) == b"7"


def test_without_any_leader_a_consistent_read_says_so(make_desk: MakeDesk) -> None:
    assert code(get(make_desk(lead=False), consistency="consistent")) == "no-leader"


def test_too_many_waiting_reads_are_busy_until_capacity_returns(make_desk: MakeDesk) -> None:
    desk = make_desk(pending_reads=64)
    desk.world.answering = False
    numbers = [desk.put_in(Read(KvGet("a"), "consistent")) for _ in range(17)]
    desk.run()
    assert [code(body) for body in desk.told.to(numbers[16])] == ["busy"]
    desk.world.answering = True
    desk.run()
    assert all(isinstance(desk.told.to(number)[0], ReadResult) for number in numbers[:16])
    assert len(desk.side.reads.quota) == 0


def test_the_last_answer_keeps_no_state_that_was_replaced(desk: RequestHarness) -> None:
    get(desk)
    state = weakref.ref(desk.world.node.machine)
    desk.world.node.lose_state("test", desk.now)
    gc.collect()
    assert state() is None


# --- stale ------------------------------------------------------------------------------------------------------------


def test_a_stale_read_is_answered_by_anyone_with_its_age(make_desk: MakeDesk) -> None:
    desk = make_desk(lead=False)
    world = desk.world
    body = expect(ReadResult, get(desk, consistency="stale"))
    assert (body.age_ms, body.known_leader) == (-1, False)
    world.hear(world.node.raft.replica.log.last, world.node.raft.replica.log.last)
    desk.run()
    world.now += 0.2
    body = expect(ReadResult, get(desk, consistency="stale"))
    assert (body.age_ms, body.known_leader) == (200, True)


@pytest.mark.parametrize(("bound", "expected"), [(1_000, "result"), (100, "no-leader"), (0, "result")])
def test_a_stale_read_keeps_its_bound(make_desk: MakeDesk, bound: int, expected: str) -> None:
    desk = make_desk(lead=False)
    world = desk.world
    world.hear(world.node.raft.replica.log.last, world.node.raft.replica.log.last)
    desk.run()
    world.now += 0.2
    body = get(desk, consistency="stale", max_stale_ms=bound)
    assert (body.code if isinstance(body, Error) else "result") == expected


def test_rule_63_a_follower_that_lags_does_not_keep_a_bound_by_what_it_has_itself(make_desk: MakeDesk) -> None:
    """It has applied all it was allowed to commit, and hears its leader: but the leader has committed more."""
    desk = make_desk(lead=False)
    world = desk.world
    last = world.node.raft.replica.log.last
    world.hear(last + 1, last)
    desk.run()
    assert world.node.machine.applied == last
    assert code(get(desk, consistency="stale", max_stale_ms=60_000)) == "no-leader"


def test_a_bound_is_not_kept_by_a_server_that_never_heard_a_leader(make_desk: MakeDesk) -> None:
    assert code(get(make_desk(lead=False), consistency="stale", max_stale_ms=60_000)) == "no-leader"


# --- blocking ---------------------------------------------------------------------------------------------------------


def index_of(desk: RequestHarness) -> int:
    return expect(ReadResult, get(desk)).index


@pytest.mark.parametrize("consistency", ["default", "consistent", "stale"])
def test_a_blocking_read_waits_for_a_change_of_its_own(desk: RequestHarness, consistency: str) -> None:
    desk.write(KvPut("a", b"1"))
    number = desk.ask(Read(KvGet("a"), consistency, 0, index_of(desk), 5_000))  # type: ignore[arg-type]
    desk.write(KvPut("b", b"1"))
    assert desk.told.to(number) == []
    desk.write(KvPut("a", b"2"))
    (body,) = desk.told.to(number)
    assert value(body) == b"2"
    assert len(desk.side.watches) == 0


def test_watcher_of_a_key_hears_of_a_write_before_its_writer(desk: RequestHarness) -> None:
    """Kubernetes' API server would otherwise work with what it has cached, and have its next write refused."""
    desk.write(KvPut("k", b"1"))
    waiting = desk.ask(Read(KvGet("k"), index=desk.world.node.machine.applied, wait_ms=5_000), connection=b"w")
    writing = desk.write(KvPut("k", b"2"))
    assert [request for request, _ in desk.told.codes()][-2:] == [waiting, writing]


def test_a_large_result_does_not_hold_up_each_writer(desk: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    machine = desk.world.node.machine
    evaluate = machine.query

    def slowly(*given: Any) -> QueryAnswer:
        desk.world.now += 0.05
        return evaluate(*given)

    monkeypatch.setattr(machine, "query", slowly)
    desk.write(KvPut("k", b"1"))
    writer_is_first = []
    for number, pause in enumerate((0.0, 0.0, 2.0)):
        desk.world.now += pause
        waiting = desk.ask(Read(KvGet("k"), "stale", index=machine.applied, wait_ms=5_000), connection=b"w")
        writing = desk.write(KvPut("k", b"%d" % number))
        writer_is_first.append([request for request, _ in desk.told.codes()][-2:] == [writing, waiting])
    assert writer_is_first == [False, True, False]


def test_a_blocking_read_whose_data_have_changed_is_answered_at_once(desk: RequestHarness) -> None:
    desk.write(KvPut("a", b"1"))
    before = index_of(desk)
    desk.write(KvPut("a", b"2"))
    assert value(desk.answer(Read(KvGet("a"), index=before, wait_ms=5_000))) == b"2"


@pytest.mark.parametrize("consistency", ["default", "consistent"])
def test_a_blocking_read_with_an_index_of_a_lost_cluster_is_answered_at_once(
    desk: RequestHarness, consistency: Consistency
) -> None:
    desk.write(KvPut("a", b"1"))
    assert value(desk.answer(Read(KvGet("a"), consistency, index=999_999, wait_ms=5_000))) == b"1"
    desk.write(KvPut("b", b"1"))
    number = desk.ask(Read(KvGet("a"), consistency, index=desk.world.node.machine.applied, wait_ms=5_000))
    assert desk.told.to(number) == []


def test_a_key_that_was_never_there_is_waited_for(desk: RequestHarness) -> None:
    number = desk.ask(Read(KvGet("a"), index=index_of(desk), wait_ms=5_000))
    assert desk.told.to(number) == []
    desk.write(KvPut("a", b"1"))
    assert [value(body) for body in desk.told.to(number)] == [b"1"]


@pytest.mark.parametrize("consistency", ["default", "consistent"])
@pytest.mark.parametrize(("wait_ms", "budget_ms"), [(1_000, 10_000), (60_000, 1_200)])
def test_a_blocking_read_ends_with_the_present_state_in_time(
    desk: RequestHarness, consistency: str, wait_ms: int, budget_ms: int
) -> None:
    desk.write(KvPut("a", b"1"))
    number = desk.ask(
        Read(KvGet("a"), consistency, 0, index_of(desk), wait_ms),  # type: ignore[arg-type]
        budget_ms=budget_ms,
    )
    desk.pass_time(0.9)
    assert desk.told.to(number) == []
    desk.pass_time(0.29)
    assert [value(body) for body in desk.told.to(number)] == [b"1"]


def test_the_longest_wait_is_the_servers(make_desk: MakeDesk) -> None:
    desk = make_desk(watch_wait_ms=1_000)
    number = desk.ask(Read(KvGet("a"), index=index_of(desk), wait_ms=600_000), budget_ms=3_600_000)
    desk.pass_time(1.2)
    assert len(desk.told.to(number)) == 1


def test_blocking_read_moves_on_to_the_leaders_successor(desk: RequestHarness) -> None:
    number = desk.ask(Read(KvGet("a"), index=index_of(desk), wait_ms=60_000), budget_ms=60_000)
    stale = desk.ask(Read(KvGet("a"), "stale", 0, index_of(desk), 60_000), budget_ms=60_000)
    desk.world.depose()
    desk.run()
    assert [code(body) for body in desk.told.to(number)] == ["not-leader"]
    assert desk.told.to(stale) == []


def test_a_blocking_read_that_waits_for_the_state_when_leadership_goes_is_sent_on_too(desk: RequestHarness) -> None:
    index, world = index_of(desk), desk.world
    world.node.propose([put("b")], desk.now)
    world.persist()
    world.let_peers_answer()  # committed, and not yet applied
    number = desk.put_in(Read(KvGet("a"), index=index, wait_ms=60_000), budget_ms=60_000)
    desk.side.take_in(desk.clock)
    world.depose()
    desk.run()
    assert [code(body) for body in desk.told.to(number)] == ["not-leader"]


@pytest.mark.parametrize("asleep", [True, False])
def test_consistent_blocking_read_learns_that_its_server_is_partitioned(make_desk: MakeDesk, asleep: bool) -> None:
    """No change would ever wake it there. If it is not asleep yet, it waits for the state."""
    desk = make_desk(lead=False)
    world = desk.world
    world.answering = False
    leader, last = world.peers[0], world.node.raft.replica.log.last
    entries = LogSlice(last + 1, [put("b")], ((last + 1, 5),))
    world.node.receive(AppendEntries(5, leader, world.me, 1, last, 1, last + 1, entries), desk.now)
    number = desk.put_in(Read(KvGet("a"), "consistent", index=last, wait_ms=60_000), budget_ms=60_000)
    desk.side.take_in(desk.clock)
    (request,) = [message for message in world.wire.sent if isinstance(message, ReadIndexRequest)]
    world.node.receive(ReadIndexResponse(5, leader, world.me, request.request, last + 1), desk.now)
    if asleep:
        desk.run()
        assert len(desk.side.watches) == 1
    world.now += 10.0
    world.node.tick(desk.now)
    desk.run()
    assert [code(body) for body in desk.told.to(number)] == ["no-leader"]


def test_blocking_reads_have_a_limit(make_desk: MakeDesk) -> None:
    desk = make_desk(watches=16)
    index = index_of(desk)
    numbers = [desk.ask(Read(KvGet("a"), index=index, wait_ms=5_000)) for _ in range(17)]
    assert [code(body) for body in desk.told.to(numbers[16])] == ["busy"]


def test_a_deleted_token_ends_what_sleeps_under_it(desk: RequestHarness) -> None:
    index = index_of(desk)
    secret = "secret-of-somebody"
    desk.ask(write(AclBootstrap("root", sha256(b"root").digest())))
    desk.ask(write(AclPutToken("user", sha256(secret.encode()).digest(), (), "", True)), token="root")
    blocked = desk.ask(Read(KvGet("a"), index=index, wait_ms=60_000), token=secret, budget_ms=60_000)
    watching = desk.ask(Subscribe(1, KvGet("a")), token=secret)
    assert desk.told.to(blocked) == []
    assert len(desk.told.to(watching)) == 1
    desk.ask(write(AclDeleteToken("user")), token="root")
    assert [code(body) for body in desk.told.to(blocked)] == ["denied"]
    assert code(desk.told.to(watching)[-1]) == "denied"
    assert len(desk.side.watches) == 0
    assert secret not in repr(desk.told.bodies)


# --- subscriptions ----------------------------------------------------------------------------------------------------


def views(desk: RequestHarness, number: int) -> list[View]:
    return [body for body in desk.told.to(number) if isinstance(body, View)]


def test_a_subscription_shows_the_state_and_then_each_change_in_a_chain(desk: RequestHarness) -> None:
    number = desk.ask(Subscribe(4, KvGet("a")))
    desk.write(KvPut("a", b"1"))
    desk.write(KvPut("b", b"1"))
    desk.write(KvPut("a", b"2"))
    shown = views(desk, number)
    assert [value(view) for view in shown] == [None, b"1", b"2"]
    assert [view.previous for view in shown] == [0, *[view.index for view in shown[:-1]]]
    assert {view.subscription for view in shown} == {4}


def test_without_credit_a_subscriber_gets_one_view_of_many_changes(desk: RequestHarness) -> None:
    number = desk.ask(Subscribe(4, KvGet("a"), 2))
    for n in range(5):
        desk.write(KvPut("a", b"%d" % n))
    assert [value(view) for view in views(desk, number)] == [None, b"0"]
    desk.ask(Credit(4, 1))
    shown = views(desk, number)
    assert [value(view) for view in shown] == [None, b"0", b"4"]
    assert shown[2].previous == shown[1].index


def test_view_that_did_not_fit_is_resent_after_the_next_keepalive(desk: RequestHarness) -> None:
    number = desk.ask(Subscribe(4, KvGet("a")))
    desk.told.deaf.add(b"c")
    desk.ask(write(KvPut("a", b"1")), connection=b"other")
    desk.ask(write(KvPut("a", b"2")), connection=b"other")
    desk.told.deaf.clear()
    assert [value(view) for view in views(desk, number)] == [None]
    desk.ask(Keepalive())
    shown = views(desk, number)
    assert [value(view) for view in shown] == [None, b"2"]
    assert shown[1].previous == shown[0].index


def test_view_that_did_not_fit_is_resent_when_there_is_capacity(desk: RequestHarness) -> None:
    number = desk.ask(Subscribe(4, KvGet("a")))
    desk.told.deaf.add(b"c")
    desk.ask(write(KvPut("a", b"1")), connection=b"other")
    desk.told.deaf.clear()
    desk.mailbox.relief = [b"gone", b"c"]
    desk.pass_time(0.2)
    assert [value(view) for view in views(desk, number)] == [None, b"1"]


def test_no_further_views_are_built_for_a_congested_connection(desk: RequestHarness) -> None:
    numbers = [desk.ask(Subscribe(n, KvList("a" * n))) for n in range(5)]
    desk.told.deaf.add(b"c")
    asked = slow_queries(desk, 0.0)
    desk.ask(write(KvPut("aaaa", b"1")), connection=b"other")
    assert len(asked) == 1
    desk.told.deaf.clear()
    desk.ask(Keepalive())
    assert [[value(view) for view in views(desk, number)] for number in numbers] == [[None, b"1"]] * 5


def test_end_that_did_not_fit_is_sent_after_the_next_keepalive(desk: RequestHarness) -> None:
    """Others of the same connection live on, so that its client has no other reason to subscribe anew."""
    desk.ask(write(AclBootstrap("root", sha256(b"root").digest())))
    desk.ask(write(AclPutToken("user", sha256(b"user").digest(), (), "", True)), token="root")
    desk.ask(Subscribe(3, KvGet("a")), token="root")
    ended = desk.ask(Subscribe(4, KvGet("a")), token="user")
    desk.told.deaf.add(b"c")
    desk.ask(write(AclDeleteToken("user")), token="root", connection=b"other")
    desk.told.deaf.clear()
    assert len(desk.told.to(ended)) == 1
    assert desk.answer(Keepalive()) == Ok()
    assert code(desk.told.to(ended)[-1]) == "denied"
    assert len(desk.side.watches) == 1


def test_end_without_credit_that_did_not_fit_is_sent_when_there_is_credit(desk: RequestHarness) -> None:
    """A subscription that comes from another server, whose views are still unread, begins without credit."""
    desk.ask(write(AclBootstrap("root", sha256(b"root").digest())))
    desk.ask(Subscribe(3, KvGet("a")), token="root")
    desk.world.answering = False
    desk.world.now += 0.25  # longer than the lease: the denial must wait for a round
    denied = desk.ask(Subscribe(4, KvGet("a"), 0), token="guess")
    desk.told.deaf.add(b"c")
    desk.world.answering = True
    desk.pass_time(1)
    assert desk.told.to(denied) == []
    desk.told.deaf.clear()
    assert desk.answer(Keepalive()) == Ok()
    desk.ask(Credit(4, 4))
    assert [code(answer) for answer in desk.told.to(denied)] == ["denied"]
    assert len(desk.side.watches) == 1


def test_slow_subscriber_is_no_longer_evaluated(desk: RequestHarness) -> None:
    desk.ask(Subscribe(4, KvGet("a")))
    desk.told.deaf.add(b"c")
    desk.ask(write(KvPut("a", b"1")), connection=b"other")
    assert not desk.side.watches.due
    desk.pass_time(31.0)
    assert len(desk.side.watches) == 0


def test_after_unsubscribing_nothing_comes(desk: RequestHarness) -> None:
    number = desk.ask(Subscribe(4, KvGet("a")))
    desk.ask(Unsubscribe(4))
    desk.write(KvPut("a", b"1"))
    assert len(views(desk, number)) == 1


def test_what_a_client_waits_for_ends_when_it_is_gone_or_gives_up(desk: RequestHarness) -> None:
    waiting = Read(KvGet("a"), index=index_of(desk) + 1, wait_ms=600_000)
    given_up = desk.ask(waiting, budget_ms=900_000)
    desk.ask(waiting, budget_ms=900_000, connection=b"gone")
    desk.ask(Subscribe(1, KvGet("a")), connection=b"gone, too")
    desk.ask(Unsubscribe(0, given_up), connection=b"other")
    assert len(desk.side.watches) == 3
    desk.ask(Unsubscribe(0, given_up))
    assert len(desk.side.watches) == 2
    desk.mailbox.lost |= {b"gone", b"gone, too"}
    desk.pass_time(3)
    assert len(desk.side.watches) == 1
    desk.pass_time(14)
    assert len(desk.side.watches) == 0
