"""A query that exceeds its budget runs in slices on a snapshot, while other requests are served."""

import threading

import pytest

from coordd.errors import StorageError
from coordd.messages.client import Read, ReadResult, ReplyBody, Subscribe, Unsubscribe, View, Written
from coordd.messages.command import (
    AclDeleteToken,
    AclPutPolicy,
    AclPutToken,
    Command,
    Failure,
    KvPut,
    Step,
    Transaction,
)
from coordd.messages.keyspace import KvRead, ReadRange
from coordd.messages.query import KvGet, KvList, KvPairs, Query
from coordd.server.runtime import query_runner
from coordd.state.machine import Machine
from tests.unit.server.acl_setup import ROOT, USER, hashed, secured
from tests.unit.server.builders import expect, write
from tests.unit.server.requests.examples import QUERIES
from tests.unit.server.support import MakeDesk, RequestHarness, code
from tests.unit.server.work import WorkPerTurn

KEYS = 384
LIST = KvList("mine/k")


@pytest.fixture
def desk(make_desk: MakeDesk) -> RequestHarness:
    desk = secured(make_desk)
    for first in range(0, KEYS, 64):
        change(desk, Transaction(tuple(Step(change=KvPut(f"mine/k{first + n}", b"v")) for n in range(64))))
    desk.world.budget.query, desk.world.budget.slice = 400, 300
    return desk


def change(desk: RequestHarness, command: Command) -> None:
    """Apply a command in as few turns as possible."""
    number = desk.put_in(write(command), token=ROOT, connection=b"writer")
    while not desk.told.to(number):
        desk.turn()
        desk.world.persist()
        desk.world.let_peers_answer()
    assert not isinstance(expect(Written, desk.told.to(number)[0]).result, Failure)


def start(desk: RequestHarness, body: Read | Subscribe, token: str = ROOT, budget_ms: int = 10_000) -> int:
    """Send a request, and run turns until its query has a snapshot."""
    before, number = desk.world.observed.long_queries, desk.put_in(body, token=token, budget_ms=budget_ms)
    desk.turn()
    assert (desk.world.observed.long_queries, desk.told.to(number)) == (before + 1, [])
    return number


def sizes(bodies: list[ReplyBody]) -> list[int]:
    return [len(expect(KvPairs, body.value).pairs) for body in bodies if isinstance(body, ReadResult | View)]


def has_tasks() -> bool:
    for thread in threading.enumerate():
        if thread.name == "task":
            thread.join(5)
    return any(thread.name == "task" for thread in threading.enumerate())


@pytest.mark.parametrize("query", [LIST, KvRead(ReadRange("mine/", "mine0"))], ids=["list", "range"])
def test_no_turn_exceeds_the_budget(desk: RequestHarness, query: Query, monkeypatch: pytest.MonkeyPatch) -> None:
    work = WorkPerTurn(desk, monkeypatch)
    assert code(desk.answer(Read(query), token=ROOT)) == "ReadResult"
    assert work.maximum < 1_200 < 2_400 < work.total


@pytest.mark.parametrize("token", [ROOT, USER])
def test_every_query_has_the_same_result_on_a_snapshot(desk: RequestHarness, token: str) -> None:
    for query in QUERIES.values():
        replies = []
        for budget in (1_000_000, 0):
            desk.world.budget.query = budget
            desk.side.reads.forget()
            replies.append(desk.answer(Read(query), token=token))
        assert replies[0] == replies[1], query
    assert desk.world.observed.long_queries > 5


def test_result_is_of_one_index_while_writes_continue(desk: RequestHarness) -> None:
    number = start(desk, Read(LIST))
    change(desk, KvPut("mine/k-new", b""))
    assert desk.told.to(number) == []
    later = desk.ask(Read(LIST), token=ROOT)
    assert sizes(desk.told.to(number) + desk.told.to(later)) == [KEYS, KEYS + 1]


def test_blocking_read_misses_no_change_during_its_query(desk: RequestHarness) -> None:
    index = expect(ReadResult, desk.answer(Read(KvList("")), token=USER)).index
    desk.side.reads.forget()
    number = start(desk, Read(KvList(""), index=index, wait_ms=5_000), USER)
    change(desk, KvPut("mine/k-new", b""))
    desk.run()
    assert sizes(desk.told.to(number)) == [KEYS + 2]
    assert not desk.side.watches


def test_blocking_read_stays_blocked_if_its_query_shows_no_change(desk: RequestHarness) -> None:
    desk.world.budget.query = 0
    number = desk.ask(Read(LIST, index=desk.world.node.machine.applied, wait_ms=1_000), token=ROOT)
    assert (desk.told.to(number), len(desk.side.watches)) == ([], 1)
    desk.pass_time(1.2)
    assert sizes(desk.told.to(number)) == [KEYS]


def test_cancelled_blocking_read_gets_no_reply(desk: RequestHarness) -> None:
    number = start(desk, Read(LIST, index=1, wait_ms=1_000))
    desk.ask(Unsubscribe(0, number), token=ROOT)
    assert (desk.told.to(number), len(desk.side.watches), len(desk.side.reads.quota)) == ([], 0, 0)


def test_subscription_misses_no_change_during_its_query(desk: RequestHarness) -> None:
    number = start(desk, Subscribe(1, LIST, 8))
    change(desk, KvPut("mine/k-new", b""))
    desk.run()
    assert sizes(desk.told.to(number)) == [KEYS, KEYS + 1]


def test_watchers_share_one_run(desk: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    numbers = [desk.put_in(Subscribe(1, LIST, 8), token=ROOT, connection=b"%d" % n) for n in range(50)]
    desk.run()
    work, before = WorkPerTurn(desk, monkeypatch), desk.world.observed.long_queries
    change(desk, KvPut("mine/k-new", b""))
    desk.run()
    assert [sizes(desk.told.to(number)) for number in numbers] == [[KEYS, KEYS + 1]] * 50
    assert (desk.world.observed.long_queries - before, work.total < 6_000) == (1, True)


def test_token_that_is_deleted_during_the_query_gets_no_result(desk: RequestHarness) -> None:
    number = start(desk, Read(LIST), USER)
    change(desk, AclDeleteToken("user"))
    desk.run()
    assert [code(body) for body in desk.told.to(number)] == ["denied"]


def test_token_that_loses_permissions_does_not_get_the_shared_result(desk: RequestHarness) -> None:
    number = start(desk, Read(LIST), USER)
    change(desk, AclPutToken("user", hashed(USER)))
    desk.run()
    assert [code(body) for body in desk.told.to(number)] == ["busy"]


def test_queued_query_uses_the_permissions_at_its_snapshot(desk: RequestHarness) -> None:
    start(desk, Read(KvList("mine/k", lasting=True)), USER)
    queued = desk.put_in(Read(KvList("")), token=USER)
    change(desk, AclPutPolicy("some", '{"key": {"mine/a": "read"}}'))
    desk.run()
    assert sizes(desk.told.to(queued)) == [1]


def test_many_long_queries_of_one_connection_do_not_delay_another(desk: RequestHarness) -> None:
    many = [desk.put_in(Read(KvList("mine/k", containing=str(n))), token=ROOT, connection=b"a") for n in range(20)]
    desk.turn()
    other = desk.put_in(Read(LIST), token=ROOT, connection=b"b")
    while not desk.told.to(other):
        desk.turn()
    assert sum(bool(desk.told.to(number)) for number in many) <= 2


def test_small_read_overtakes_the_expensive_reads_of_another_connection(desk: RequestHarness) -> None:
    desk.world.budget.query = 1_000_000
    many = [desk.put_in(Read(KvList("mine/k", containing=str(n))), token=ROOT, connection=b"a") for n in range(20)]
    small = desk.ask(Read(KvGet("mine/a")), token=ROOT, connection=b"b")
    order = [number for number, _ in desk.told.codes() if number in (*many, small)]
    assert (order.index(small), len(order)) == (2, 21)


def test_500_subscriptions_of_one_connection_do_not_delay_another(desk: RequestHarness) -> None:
    many = {desk.put_in(Subscribe(n, KvList("mine/a", containing=str(n)), 8), token=USER) for n in range(1, 501)}
    other = desk.ask(Subscribe(1, KvList("mine/a"), 8), token=ROOT, connection=b"b")
    before = len(desk.told.bodies)
    change(desk, KvPut("mine/a", b"2"))
    desk.run()
    order = [number for number, _ in desk.told.codes()[before:] if number in many or number == other]
    assert (order.index(other) <= 1, len(order)) == (True, 501)


def test_number_of_snapshots_is_bounded(desk: RequestHarness) -> None:
    for n in range(10):
        desk.put_in(Read(KvList("mine/k", containing=str(n))), token=ROOT, connection=b"%d" % n)
    for _ in range(6):
        desk.turn()
    assert desk.world.observed.long_queries == query_runner.MAX_RUNS


def test_queries_time_out_whether_they_run_or_wait(desk: RequestHarness) -> None:
    running = start(desk, Read(LIST), budget_ms=50)
    waiting = desk.put_in(Read(KvList("mine/")), token=ROOT, budget_ms=50)
    desk.turn()
    desk.side.tick(desk.now + 0.06)
    desk.run()
    assert [code(body) for body in desk.told.to(running) + desk.told.to(waiting)] == ["timed-out"] * 2
    assert (has_tasks(), len(desk.side.reads.quota)) == (False, 0)


def test_query_is_aborted_when_the_wal_grows_too_much(desk: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(query_runner, "SOURCE_WAL_LIMIT_BYTES", 100_000)
    number = start(desk, Read(LIST))
    change(desk, KvPut("large", bytes(200_000)))
    desk.world.node.commit_state(desk.now)
    desk.side.tick(desk.now)
    desk.run()
    assert [code(body) for body in desk.told.to(number)] == ["busy"]
    assert desk.world.node.machine.checkpoint()


def test_queries_pause_for_a_blocked_checkpoint_but_not_for_ever(desk: RequestHarness) -> None:
    first = start(desk, Read(LIST))
    desk.world.node.checkpoint_blocked = True
    desk.side.tick(desk.now)
    second = desk.ask(Read(KvList("mine/")), token=ROOT, connection=b"b")
    desk.pass_time(0.5)
    assert (sizes(desk.told.to(first)), desk.told.to(second)) == ([KEYS], [])
    desk.pass_time(query_runner.CHECKPOINT_SECONDS)
    assert sizes(desk.told.to(second)) == [KEYS + 1]


def test_query_fails_when_the_state_is_lost(desk: RequestHarness) -> None:
    number = start(desk, Read(LIST))
    desk.turn()
    desk.world.node.lose_state("damaged", desk.now)
    desk.turn()
    assert ([code(body) for body in desk.told.to(number)], has_tasks()) == (["busy"], False)


def test_query_is_answered_without_a_snapshot_or_a_thread(
    desk: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_thread(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    def no_descriptor(machine: Machine, path: str) -> None:
        raise StorageError("too many open files")

    monkeypatch.setattr(threading.Thread, "start", no_thread)
    assert sizes([desk.answer(Read(LIST), token=ROOT)]) == [KEYS]
    monkeypatch.setattr(Machine, "snapshot", no_descriptor)
    assert sizes([desk.answer(Read(KvList("mine/")), token=ROOT)]) == [KEYS + 1]


def test_token_that_occupies_all_snapshots_yields_the_next_free_one(desk: RequestHarness) -> None:
    many = [
        desk.put_in(Read(KvList("mine/k", containing=str(n))), token=ROOT, connection=b"%d" % (n % 8))
        for n in range(40)
    ]
    for _ in range(8):
        desk.turn()
    other = desk.put_in(Read(LIST), token=USER, connection=b"b")
    while not desk.told.to(other):
        desk.turn()
    assert sum(bool(desk.told.to(number)) for number in many) <= query_runner.MAX_RUNS + 1
