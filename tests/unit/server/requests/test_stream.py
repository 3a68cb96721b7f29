"""A server sends snapshots and deltas, and a client's subscription assembles views from them."""

from collections import Counter
from typing import Any

import msgspec
import pytest

from coordd.access.authorizer import ALLOW_ALL
from coordd.errors import BusyError, InvalidError
from coordd.messages import command as c
from coordd.messages.client import Credit, Error, Keepalive, Read, ReadResult, Reply, Subscribe, View
from coordd.messages.codec import decode_reply, encode_reply, encode_value
from coordd.messages.command import KvPut
from coordd.messages.keyspace import AFTER_ALL_REVISIONS, KeyDelta, ListKvEvents
from coordd.messages.query import Health, KvGet, KvList, ListNodes, ServiceHealth
from coordd.messages.stream import Checkpoint, Delta
from coordd.server.requests import stream
from coordd.server.requests.client_handler import SocketReplies
from coordd.server.rpc import answer_cache
from coordd.server.rpc.replies import Waiter
from coordd.server.runtime.metrics import ServerMetrics
from coordd.state.machine import StateView
from coordd.state.stream import catalog, changelog
from coordd.state.stream.feeds import Feeds
from tests.support.server.builders import expect, write
from tests.support.server.harness import RecordingSocket, RequestHarness
from tests.unit.server.requests.subscriber import ALL_NODES, ONE_NODE, WEB, Subscriber, grant, register, run

pytestmark = pytest.mark.slow


@pytest.fixture
def web(single: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> RequestHarness:
    """A server with five instances of web, which fill three pages."""
    monkeypatch.setattr(catalog, "MAX_ENTRIES", 2)
    for node in range(5):
        register(single, node)
    return single


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Counts how often results are built and encoded."""
    counts = Counter[str]()

    def spy(owner: object, name: str) -> None:
        original = getattr(owner, name)

        def counted(*args: Any) -> Any:
            counts[name] += 1
            return original(*args)

        monkeypatch.setattr(owner, name, counted)

    for owner, name in ((Feeds, "page"), (Feeds, "changes"), (StateView, "query"), (answer_cache, "encode_value")):
        spy(owner, name)
    return counts


def test_snapshot_comes_in_pages_and_yields_one_view(web: RequestHarness) -> None:
    subscriber = Subscriber(web)
    assert [(delta.snapshot, delta.more) for delta in subscriber.read()] == [
        (True, True),
        (False, True),
        (False, False),
    ]
    assert len(subscriber.views) == 1
    assert subscriber.is_current()
    assert subscriber.views[0].changed == expect(ReadResult, web.request(Read(WEB))).index


def test_delta_has_only_the_changed_entry_and_the_others_stay_the_same_objects(web: RequestHarness) -> None:
    subscriber = Subscriber(web)
    subscriber.read()
    index = register(web, 3, "critical")
    (delta,) = subscriber.read()
    assert [entry.node.node for entry in expect(Health, delta.value).entries] == ["n3"]
    assert (delta.changed, subscriber.is_current()) == (index, True)
    before, after = (expect(Health, view.value).entries for view in subscriber.views)
    assert [old is new for old, new in zip(before, after, strict=True)] == [True, True, True, False, True]
    run(web, c.Deregister("n0"))
    assert [delta.removed for delta in subscriber.read()] == [("n0\0web",)]
    assert subscriber.is_current()


def test_size_of_a_delta_does_not_depend_on_the_service(web: RequestHarness) -> None:
    subscriber, sizes = Subscriber(web), []
    for nodes in (5, 50):
        for node in range(nodes):
            register(web, node)
        subscriber.read()
        register(web, 0, "critical")
        sizes += [len(encode_reply(Reply(1, delta))) for delta in subscriber.read()]
    assert len(sizes) == 2
    assert sizes[1] <= sizes[0] + 16


def test_changes_of_one_command_appear_together(web: RequestHarness) -> None:
    subscriber = Subscriber(web)
    subscriber.read()
    run(web, c.Register("n9", "10.0.0.1", services=tuple(c.ServiceDefinition(name, "web") for name in "abcde")))
    assert [delta.more for delta in subscriber.read()] == [True, True, False]
    assert len(subscriber.views) == 2
    assert subscriber.is_current()


def test_changes_between_pages_complete_the_snapshot(web: RequestHarness) -> None:
    for node in range(5, 20):
        register(web, node)
    subscriber = Subscriber(web)  # its credit lasts for eight of the ten pages
    register(web, 0, "critical")
    run(web, c.Deregister("n1"))
    assert sum(delta.snapshot for delta in subscriber.read()) == 1
    assert len(subscriber.views) == 1
    assert subscriber.is_current()


def test_pages_and_deltas_are_built_once_for_tokens_that_see_everything(
    web: RequestHarness, calls: Counter[str]
) -> None:
    subscribers = []
    for number in range(4):
        grant(web, f"token{number}", ALL_NODES)
        subscribers.append(Subscriber(web, token=f"token{number}"))
        subscribers[-1].read()
    assert calls["page"] == 3
    calls.clear()
    register(web, 2, "warning")
    assert [len(subscriber.read()) for subscriber in subscribers] == [1] * 4
    assert calls == {"changes": 1, "encode_value": 1}


def test_whole_view_is_built_once_beside_other_requests(web: RequestHarness, calls: Counter[str]) -> None:
    for number in range(4):
        view = expect(View, web.request(Subscribe(1, WEB), connection=b"old%d" % number))
        assert expect(ReadResult, web.request(Read(WEB, index=1, wait_ms=1000))).value is view.value
        run(web, c.KvPut("other", b"%d" % number))
        web.request(Read(KvList("other")))
    assert calls["query"] == 1 + 4
    register(web, 0, "critical")
    assert expect(Health, expect(ReadResult, web.request(Read(WEB))).value).entries[0].status == "critical"
    assert calls["query"] == 1 + 4 + 1


def test_reply_is_sent_with_the_cached_encoding(web: RequestHarness) -> None:
    delta, socket = Subscriber(web).read()[0], RecordingSocket()
    answers = SocketReplies(socket, ServerMetrics(), web.clients.reads._cache)
    assert web.clients.reads._cache.encoded(delta.value) is not None
    web.clients.reads._cache._by_value[id(delta.value)] = msgspec.Raw(encode_value(Health(())))
    answers.send_to(Waiter(b"c", 1, 1.0), delta)
    assert decode_reply(socket.frames[0]).body == msgspec.structs.replace(delta, value=Health(()))


def test_cache_is_bounded_in_bytes_and_empties_when_idle(web: RequestHarness) -> None:
    cache = web.clients.reads._cache
    cache.lru.max_size = 50_000
    for number in range(10):
        run(web, c.KvPut(f"k{number}", bytes(10_000)))
        web.request(Read(KvList(f"k{number}")))
    assert 40_000 < cache.lru.size <= 50_000
    web.advance(answer_cache.IDLE_S + 0.2)
    assert cache.lru.size == 0


def test_query_without_a_feed_gets_views(web: RequestHarness) -> None:
    for query in (KvGet("a"), ServiceHealth("web", times=True), ListNodes(address="10.0.0.1")):
        assert isinstance(web.request(Subscribe(1, query, deltas=True)), View)


def test_slow_subscriber_gets_each_entry_once(web: RequestHarness) -> None:
    subscriber = Subscriber(web)
    subscriber.read()
    web.replies.blocked.add(subscriber.connection)
    for _ in range(10):
        register(web, 1, "critical")
        register(web, 1, "warning")
    web.replies.blocked.clear()
    web.send(Keepalive(), connection=subscriber.connection)
    assert [len(expect(Health, delta.value).entries) for delta in subscriber.read()] == [1]
    assert subscriber.is_current()


def test_subscriber_that_falls_off_the_ring_gets_a_snapshot(
    web: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changelog, "MAX_ENTRIES", 2)
    subscriber = Subscriber(web)
    subscriber.read()
    web.replies.blocked.add(subscriber.connection)
    run(web, c.Deregister("n0"))
    for node in range(1, 4):
        register(web, node, "critical")
    web.replies.blocked.clear()
    web.send(Keepalive(), connection=subscriber.connection)
    assert subscriber.read()[0].snapshot
    assert subscriber.is_current()


def test_resubscription_resumes_at_the_checkpoint(web: RequestHarness) -> None:
    subscriber = Subscriber(web)
    subscriber.read()
    register(web, 4, "critical")  # this delta is lost with the connection
    subscriber.subscribe()
    assert [(delta.snapshot, len(expect(Health, delta.value).entries)) for delta in subscriber.read()] == [(False, 1)]
    subscriber.subscribe()
    assert [(delta.snapshot, delta.value) for delta in subscriber.read()] == [(False, Health(()))]
    assert subscriber.is_current()


@pytest.mark.parametrize(("ahead", "other_history"), [(1, 0), (0, 1)])
def test_checkpoint_of_another_history_or_the_future_gets_a_snapshot(
    web: RequestHarness, ahead: int, other_history: int
) -> None:
    last = Subscriber(web).read()[-1]
    resume = Checkpoint(last.index + ahead, last.history + other_history)
    assert expect(Delta, web.request(Subscribe(1, WEB, 1, True, resume))).snapshot


def test_filtered_stream_reveals_no_hidden_change(web: RequestHarness) -> None:
    grant(web, "narrow", ONE_NODE)
    index = expect(ReadResult, web.request(Read(WEB), token="narrow")).index
    register(web, 2, "critical")
    subscriber = Subscriber(web, token="narrow")
    subscriber.read()
    assert (subscriber.nodes, subscriber.views[-1].filtered, subscriber.views[-1].changed) == (["n1"], True, index)
    register(web, 3, "critical")
    run(web, c.Deregister("n4"))
    assert subscriber.read() == []
    index = register(web, 1, "critical")
    assert [(delta.changed, delta.removed) for delta in subscriber.read()] == [(index, ())]


def test_change_of_permissions_restarts_only_the_affected_stream(web: RequestHarness) -> None:
    for token, rules in (("changed", ALL_NODES), ("wide", ALL_NODES), ("narrow", ONE_NODE)):
        grant(web, token, rules)
    changed, *others = (Subscriber(web, token=token) for token in ("changed", "wide", "narrow"))
    for subscriber in (changed, *others):
        subscriber.read()
    grant(web, "changed", ONE_NODE)
    assert (changed.read()[0].snapshot, changed.nodes) == (True, ["n1"])
    grant(web, "changed", ALL_NODES)
    assert (changed.read()[0].snapshot, changed.is_current()) == (True, True)
    run(web, c.AclDeleteToken("id-changed"))
    assert expect(Error, web.replies.to(changed.request)[-1]).code == "denied"
    assert [subscriber.read() for subscriber in others] == [[], []]


def test_no_stream_resumes_across_a_change_of_permissions(web: RequestHarness) -> None:
    grant(web, "changed", ALL_NODES)
    subscriber = Subscriber(web, token="changed")
    subscriber.read()
    for rules, nodes in ((ONE_NODE, 1), (ALL_NODES, 5)):
        grant(web, "changed", rules)
        subscriber.subscribe()
        assert (subscriber.read()[0].snapshot, len(subscriber.nodes)) == (True, nodes)


def test_snapshots_wait_for_the_rate_limit_and_deltas_do_not(
    web: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "SNAPSHOT_BURST_BYTES", 3 * stream.MIN_PAGE_BYTES)
    web.advance(0.1)
    first, *waiting = (Subscriber(web) for _ in range(3))
    register(web, 0, "critical")
    assert [len(subscriber.read()) for subscriber in (first, *waiting)] == [4, 0, 0]
    web.advance(1)
    for subscriber in waiting:
        subscriber.read()
        assert subscriber.is_current()
    assert not web.clients.watches.throttled


# --- progress ---------------------------------------------------------------------------------------------------------


def instance(node: int, port: int = 0, checks: int = 1) -> c.Register:
    definitions = tuple(c.CheckDefinition(f"c{number}", "up", "passing", "web") for number in range(checks))
    return c.Register(
        f"n{node}", "10.0.0.1", services=(c.ServiceDefinition("web", "web", port=port),), checks=definitions
    )


def run_together(server: RequestHarness, commands: list[c.Register]) -> None:
    for command in commands:
        server.enqueue(write(command))
    server.run()


def deploy(server: RequestHarness, subscriber: Subscriber, nodes: int, turns: int) -> list[Delta]:
    """Change ten instances at a time, more than the chunks in between hold. Return the deltas, and
    check each view against the state at its index."""
    machine, deltas, states = server.node.machine, list[Delta](), {}
    for turn in range(turns):
        for number in range(10 * turn, 10 * turn + 10):
            server.enqueue(write(instance(number % nodes, port=1 + number)))
        states[machine.applied] = machine.query(WEB, ALLOW_ALL).value
        server.run_once()
        server.persist()
        server.deliver_peer_responses()
        deltas += subscriber.receive()
    states[machine.applied] = machine.query(WEB, ALLOW_ALL).value
    assert all(view.value == states[view.index] for view in subscriber.views if view.index >= min(states))
    return deltas


@pytest.mark.parametrize("checks", [5, 40])
def test_burst_of_changes_costs_no_snapshot_and_no_task(single: RequestHarness, checks: int) -> None:
    run_together(single, [instance(node, checks=checks) for node in range(150)])
    subscriber, tasks = Subscriber(single), single.metrics.long_queries
    subscriber.read()
    assert subscriber.is_current()
    run_together(single, [instance(node, port=1, checks=checks) for node in range(150)])
    assert not any(delta.snapshot for delta in subscriber.read())
    assert subscriber.is_current()
    assert single.metrics.long_queries == tasks


@pytest.mark.parametrize("has_snapshots", [True, False])
def test_chunks_above_the_budget_continue_without_a_tick(
    web: RequestHarness, has_snapshots: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_snapshots:
        monkeypatch.setattr(web.node, "open_snapshot", lambda now: None)
    web.budget.query = 5
    subscriber = Subscriber(web)
    assert len(subscriber.read()) == 3
    for port in (1, 2):
        run_together(web, [instance(node, port) for node in range(5)])
        assert [delta.snapshot for delta in subscriber.read()] == [False] * 3
        assert subscriber.is_current()


def test_subscriptions_of_one_connection_have_one_task_at_a_time(web: RequestHarness) -> None:
    web.budget.query = web.budget.slice = 1
    requests = [web.enqueue(Subscribe(number, query, 64, True)) for number, query in enumerate((WEB, ListNodes(), WEB))]
    web.run_once()
    assert (len(web.node.queries._runs), web.node.queries._waiting) == (1, {})
    web.run()
    assert [expect(Delta, web.replies.to(request)[-1]).more for request in requests] == [False] * 3


def test_failed_task_is_retried_if_transient_and_else_ends_the_subscription(
    web: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors = [InvalidError("permanent"), BusyError("transient")]

    def fail(*_: object) -> None:
        raise errors.pop()

    web.budget.query = 1
    monkeypatch.setattr(Feeds, "use_changelog", fail)
    subscriber = Subscriber(web)
    assert web.replies.to(subscriber.request) == []
    web.advance(0.2)
    assert [expect(Error, body).code for body in web.replies.to(subscriber.request)] == ["invalid"]


@pytest.mark.parametrize("ring", [1000, 8])
def test_view_completes_regularly_while_writes_outpace_the_chunks(
    web: RequestHarness, ring: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changelog, "MAX_ENTRIES", ring)
    run_together(web, [instance(node) for node in range(20)])
    subscriber = Subscriber(web)
    deltas = deploy(web, subscriber, nodes=20, turns=40)
    assert len(subscriber.views) >= 3
    assert ring == 8 or sum(delta.snapshot for delta in deltas) == 1
    web.run()
    subscriber.read()
    assert subscriber.is_current()


def test_evicted_batch_continues_at_the_position(web: RequestHarness) -> None:
    run_together(web, [instance(node) for node in range(20)])
    subscriber = Subscriber(web)
    subscriber.read()
    (watch,) = web.clients.watches.subscriptions_of(subscriber.connection)
    assert watch.stream is not None
    watch.stream.is_outpaced, watch.credit = True, 2
    run_together(web, [instance(node, port=1) for node in range(20)])
    assert watch.stream.batch is not None
    web.clients.reads.forget()
    web.send(Credit(subscriber.subscription.number, 8), connection=subscriber.connection)
    assert [(delta.snapshot, len(expect(Health, delta.value).entries)) for delta in subscriber.read()] == [
        (False, 2)
    ] * 10
    assert subscriber.is_current()


def test_long_run_of_hidden_changes_sends_nothing(web: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catalog, "MAX_TOUCHES", 2)
    grant(web, "narrow", ONE_NODE)
    subscriber = Subscriber(web, token="narrow")
    subscriber.read()
    run(web, c.Register("n9", "10.0.0.1", services=tuple(c.ServiceDefinition(name, "web") for name in "abcdefg")))
    assert subscriber.read() == []
    assert [watch.dirty for watch in web.clients.watches.subscriptions_of(subscriber.connection)] == [False]


def test_writes_to_a_long_key_are_pushed(single: RequestHarness) -> None:
    key = "k" * 2000
    request = single.send(Subscribe(1, ListKvEvents(key, None, after_index=AFTER_ALL_REVISIONS), 8, True))
    run(single, KvPut(key, b"1"))
    deltas = [expect(KeyDelta, expect(Delta, body).value) for body in single.replies.to(request)]
    assert [change.pair.value for delta in deltas for change in delta.changes] == [b"1"]


def test_long_service_name_gets_an_empty_snapshot(single: RequestHarness) -> None:
    request = single.send(Subscribe(1, ServiceHealth("s" * 2000), 8, True))
    assert [expect(Delta, body).value for body in single.replies.to(request)] == [Health(())]
    assert not single.clients.watches.throttled
