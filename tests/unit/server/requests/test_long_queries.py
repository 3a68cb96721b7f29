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
from coordd.messages.query import KvGet, KvList, KvPairs, ListChecks, Query, ServiceHealth
from coordd.server.runtime import query_runner
from coordd.state.machine import Machine
from coordd.state.rows import Rows
from tests.support.garbage import no_collector
from tests.support.server.builders import expect, write
from tests.support.server.harness import MakeServer, RequestHarness, code
from tests.unit.server.acl_setup import ROOT, USER, hashed, secured
from tests.unit.server.work import WorkPerTurn
from tests.unit.state.example_queries import QUERIES

pytestmark = pytest.mark.slow


KEYS = 384
LIST = KvList("mine/k")


@pytest.fixture
def server(make_server: MakeServer) -> RequestHarness:
    server = secured(make_server)
    for first in range(0, KEYS, 64):
        change(server, Transaction(tuple(Step(change=KvPut(f"mine/k{first + n}", b"v")) for n in range(64))))
    server.budget.query, server.budget.slice = 400, 300
    return server


def change(server: RequestHarness, command: Command) -> None:
    """Apply a command in as few loop iterations as possible."""
    number = server.enqueue(write(command), token=ROOT, connection=b"writer")
    while not server.replies.to(number):
        server.run_once()
        server.persist()
        server.deliver_peer_responses()
    assert not isinstance(expect(Written, server.replies.to(number)[0]).result, Failure)


def start(server: RequestHarness, body: Read | Subscribe, token: str = ROOT, budget_ms: int = 10_000) -> int:
    """Send a request, and run the loop until its query has a snapshot."""
    before, number = server.metrics.long_queries, server.enqueue(body, token=token, budget_ms=budget_ms)
    server.run_once()
    assert (server.metrics.long_queries, server.replies.to(number)) == (before + 1, [])
    return number


def sizes(bodies: list[ReplyBody]) -> list[int]:
    return [len(expect(KvPairs, body.value).pairs) for body in bodies if isinstance(body, ReadResult | View)]


def has_tasks() -> bool:
    for thread in threading.enumerate():
        if thread.name == "task":
            thread.join(5)
    return any(thread.name == "task" for thread in threading.enumerate())


@pytest.mark.parametrize(("after", "snapshots"), [("", 0), ("n1\0web", 2)], ids=["first", "later"])
def test_later_page_of_the_catalog_is_not_attempted_on_the_loop(
    server: RequestHarness, after: str, snapshots: int
) -> None:
    before = server.metrics.long_queries
    for query in (ListChecks(after=after), ServiceHealth("web", after=after)):
        expect(ReadResult, server.request(Read(query), token=ROOT))
    assert server.metrics.long_queries - before == snapshots


def test_snapshot_is_freed_without_the_garbage_collector(server: RequestHarness) -> None:
    with no_collector(Rows) as left:
        assert code(server.request(Read(LIST), token=ROOT)) == "ReadResult"
        assert server.metrics.long_queries == 1
        assert not has_tasks()
        assert not left()


@pytest.mark.parametrize("query", [LIST, KvRead(ReadRange("mine/", "mine0"))], ids=["list", "range"])
def test_no_iteration_exceeds_the_budget(server: RequestHarness, query: Query, monkeypatch: pytest.MonkeyPatch) -> None:
    server.node.machine.commit()  # otherwise the query also flushes the buffered keys, outside its budget
    work = WorkPerTurn(server, monkeypatch)
    assert code(server.request(Read(query), token=ROOT)) == "ReadResult"
    assert work.maximum < 1_200 < 2_400 < work.total


@pytest.mark.parametrize("token", [ROOT, USER])
def test_every_query_has_the_same_result_on_a_snapshot(server: RequestHarness, token: str) -> None:
    for query in QUERIES.values():
        replies = []
        for budget in (1_000_000, 0):
            server.budget.query = budget
            server.clients.reads.forget()
            replies.append(server.request(Read(query), token=token))
        assert replies[0] == replies[1], query
    assert server.metrics.long_queries > 5


def test_result_is_of_one_index_while_writes_continue(server: RequestHarness) -> None:
    number = start(server, Read(LIST))
    change(server, KvPut("mine/k-new", b""))
    assert server.replies.to(number) == []
    later = server.send(Read(LIST), token=ROOT)
    assert sizes(server.replies.to(number) + server.replies.to(later)) == [KEYS, KEYS + 1]


def test_blocking_read_misses_no_change_during_its_query(server: RequestHarness) -> None:
    index = expect(ReadResult, server.request(Read(KvList("")), token=USER)).index
    server.clients.reads.forget()
    number = start(server, Read(KvList(""), index=index, wait_ms=5_000), USER)
    change(server, KvPut("mine/k-new", b""))
    server.run()
    assert sizes(server.replies.to(number)) == [KEYS + 2]
    assert not server.clients.watches


def test_blocking_read_stays_blocked_if_its_query_shows_no_change(server: RequestHarness) -> None:
    server.budget.query = 0
    number = server.send(Read(LIST, index=server.node.machine.applied, wait_ms=1_000), token=ROOT)
    assert (server.replies.to(number), len(server.clients.watches)) == ([], 1)
    server.advance(1.2)
    assert sizes(server.replies.to(number)) == [KEYS]


def test_cancelled_blocking_read_gets_no_reply(server: RequestHarness) -> None:
    number = start(server, Read(LIST, index=1, wait_ms=1_000))
    server.send(Unsubscribe(0, number), token=ROOT)
    assert (server.replies.to(number), len(server.clients.watches), len(server.clients.reads.quota)) == ([], 0, 0)


def test_subscription_misses_no_change_during_its_query(server: RequestHarness) -> None:
    number = start(server, Subscribe(1, LIST, 8))
    change(server, KvPut("mine/k-new", b""))
    server.run()
    assert sizes(server.replies.to(number)) == [KEYS, KEYS + 1]


def test_watchers_share_one_run(server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    numbers = [server.enqueue(Subscribe(1, LIST, 8), token=ROOT, connection=b"%d" % n) for n in range(50)]
    server.run()
    work, before = WorkPerTurn(server, monkeypatch), server.metrics.long_queries
    change(server, KvPut("mine/k-new", b""))
    server.run()
    assert [sizes(server.replies.to(number)) for number in numbers] == [[KEYS, KEYS + 1]] * 50
    assert (server.metrics.long_queries - before, work.total < 6_000) == (1, True)


def test_token_that_is_deleted_during_the_query_gets_no_result(server: RequestHarness) -> None:
    number = start(server, Read(LIST), USER)
    change(server, AclDeleteToken("user"))
    server.run()
    assert server.codes(number) == ["denied"]


def test_token_that_loses_permissions_does_not_get_the_shared_result(server: RequestHarness) -> None:
    number = start(server, Read(LIST), USER)
    change(server, AclPutToken("user", hashed(USER)))
    server.run()
    assert server.codes(number) == ["busy"]


def test_queued_query_uses_the_permissions_at_its_snapshot(server: RequestHarness) -> None:
    start(server, Read(KvList("mine/k", lasting=True)), USER)
    queued = server.enqueue(Read(KvList("")), token=USER)
    change(server, AclPutPolicy("some", '{"key": {"mine/a": "read"}}'))
    server.run()
    assert sizes(server.replies.to(queued)) == [1]


def test_many_long_queries_of_one_connection_do_not_delay_another(server: RequestHarness) -> None:
    many = [server.enqueue(Read(KvList("mine/k", containing=str(n))), token=ROOT, connection=b"a") for n in range(20)]
    server.run_once()
    other = server.enqueue(Read(LIST), token=ROOT, connection=b"b")
    while not server.replies.to(other):
        server.run_once()
    assert sum(bool(server.replies.to(number)) for number in many) <= 2


def test_small_read_overtakes_the_expensive_reads_of_another_connection(server: RequestHarness) -> None:
    server.budget.query = 1_000_000
    many = [server.enqueue(Read(KvList("mine/k", containing=str(n))), token=ROOT, connection=b"a") for n in range(20)]
    small = server.send(Read(KvGet("mine/a")), token=ROOT, connection=b"b")
    order = [number for number, _ in server.replies.codes() if number in (*many, small)]
    assert (order.index(small), len(order)) == (2, 21)


def test_500_subscriptions_of_one_connection_do_not_delay_another(server: RequestHarness) -> None:
    many = {server.enqueue(Subscribe(n, KvList("mine/a", containing=str(n)), 8), token=USER) for n in range(1, 501)}
    other = server.send(Subscribe(1, KvList("mine/a"), 8), token=ROOT, connection=b"b")
    before = len(server.replies.bodies)
    change(server, KvPut("mine/a", b"2"))
    server.run()
    order = [number for number, _ in server.replies.codes()[before:] if number in many or number == other]
    assert (order.index(other) <= 1, len(order)) == (True, 501)


def test_number_of_snapshots_is_bounded(server: RequestHarness) -> None:
    for n in range(10):
        server.enqueue(Read(KvList("mine/k", containing=str(n))), token=ROOT, connection=b"%d" % n)
    for _ in range(6):
        server.run_once()
    assert server.metrics.long_queries == query_runner.MAX_RUNS


def test_queries_time_out_whether_they_run_or_wait(server: RequestHarness) -> None:
    running = start(server, Read(LIST), budget_ms=50)
    waiting = server.enqueue(Read(KvList("mine/")), token=ROOT, budget_ms=50)
    server.run_once()
    server.clients.tick(server.now + 0.06)
    server.run()
    assert [code(body) for body in server.replies.to(running) + server.replies.to(waiting)] == ["timed-out"] * 2
    assert (has_tasks(), len(server.clients.reads.quota)) == (False, 0)


def test_query_is_aborted_when_the_wal_grows_too_much(server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(query_runner, "SOURCE_WAL_LIMIT_BYTES", 100_000)
    number = start(server, Read(LIST))
    change(server, KvPut("large", bytes(200_000)))
    server.node.commit_state(server.now)
    server.clients.tick(server.now)
    server.run()
    assert server.codes(number) == ["busy"]
    assert server.node.machine.checkpoint()


def test_queries_pause_for_a_blocked_checkpoint_for_a_bounded_time(server: RequestHarness) -> None:
    first = start(server, Read(LIST))
    server.node.checkpoint_blocked = True
    server.clients.tick(server.now)
    second = server.send(Read(KvList("mine/")), token=ROOT, connection=b"b")
    server.advance(0.5)
    assert (sizes(server.replies.to(first)), server.replies.to(second)) == ([KEYS], [])
    server.advance(query_runner.CHECKPOINT_S)
    assert sizes(server.replies.to(second)) == [KEYS + 1]


def test_query_fails_when_the_state_is_lost(server: RequestHarness) -> None:
    number = start(server, Read(LIST))
    server.run_once()
    server.node.lose_state("damaged", server.now)
    server.run_once()
    assert (server.codes(number), has_tasks()) == (["busy"], False)


def test_query_is_answered_without_a_snapshot_or_a_thread(
    server: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_thread(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    def no_descriptor(machine: Machine, path: str) -> None:
        raise StorageError("too many open files")

    monkeypatch.setattr(threading.Thread, "start", no_thread)
    assert sizes([server.request(Read(LIST), token=ROOT)]) == [KEYS]
    monkeypatch.setattr(Machine, "snapshot", no_descriptor)
    assert sizes([server.request(Read(KvList("mine/")), token=ROOT)]) == [KEYS + 1]


def test_token_that_occupies_all_snapshots_yields_the_next_free_one(server: RequestHarness) -> None:
    many = [
        server.enqueue(Read(KvList("mine/k", containing=str(n))), token=ROOT, connection=b"%d" % (n % 8))
        for n in range(40)
    ]
    for _ in range(8):
        server.run_once()
    other = server.enqueue(Read(LIST), token=USER, connection=b"b")
    while not server.replies.to(other):
        server.run_once()
    assert sum(bool(server.replies.to(number)) for number in many) <= query_runner.MAX_RUNS + 1
