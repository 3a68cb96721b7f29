"""What sleeps until its data change: who is woken, in which order, how often, and who is forgotten."""

import pytest

from coordd.errors import BusyError
from coordd.messages.client import Read, Subscribe
from coordd.messages.query import KvGet, KvList, ListNodes, ListServices, Query, ServiceHealth
from coordd.messages.timeline import ListTimeline
from coordd.server.requests import watches as watches_module
from coordd.server.requests.watches import BlockedRead, Standing, Subscription, Watches
from coordd.server.rpc.replies import Waiter, Waits
from coordd.state.queries import topics
from coordd.state.topics import ALL_TOKENS, Topic, token_topic
from tests.unit.server.builders import expect


def watches(limit: int = 1000, idle: float = 30.0) -> Watches:
    return Watches(limit, idle, topics)


@pytest.fixture
def w() -> Watches:
    return watches()


def waiter(request: int, connection: bytes = b"c", deadline: float = 1000.0) -> Waiter:
    return Waiter(connection, request, deadline)


def subscribe(
    w: Watches,
    number: int,
    query: Query,
    *,
    credit: int = 8,
    connection: bytes = b"c",
    now: float = 0.0,
    standing: Standing = "management",
    token: str = "",
) -> None:
    w.subscribe(waiter(number, connection), token, Subscribe(number, query, credit), now, standing)


def block(
    w: Watches,
    request: int,
    query: Query,
    until: float = 100.0,
    *,
    connection: bytes = b"c",
    standing: Standing = "management",
    token: str = "",
) -> None:
    w.block(waiter(request, connection), token, Read(query, index=1), until, standing)


def due(w: Watches, limit: int = 1000) -> list[int]:
    """The requests of those that are due, and that were taken."""
    return [watch.waiter.request for watch in w.take_due(limit)]


# --- topics -----------------------------------------------------------------------------------------------------------


def test_a_blocking_read_is_woken_by_its_topic_alone(w: Watches) -> None:
    block(w, 1, KvGet("a"))
    block(w, 2, KvGet("b"))
    block(w, 3, ServiceHealth("web"))
    assert due(w) == []
    w.changed([("kv", "b"), ("nodes",)])
    assert due(w) == [2]
    w.changed([("service", "web")])
    assert due(w) == [3]


@pytest.mark.parametrize(
    ("prefix", "woken"),
    [("", True), ("a", True), ("a/", True), ("a/b", True), ("a/bc", False), ("b", False), ("a/b/", False)],
)
def test_key_wakes_the_watchers_of_its_prefixes(w: Watches, prefix: str, woken: bool) -> None:
    block(w, 1, KvList(prefix))
    block(w, 2, KvList("zzz"))
    w.changed([("kv", "a/b")])
    assert due(w) == ([1] if woken else [])


def test_very_many_changes_wake_their_watches_and_all_prefixes(w: Watches) -> None:
    for request, query in enumerate((KvGet("a/7"), KvGet("b"), KvList("a/"), KvList("c/"), ListNodes())):
        block(w, request, query)
    w.changed({("kv", f"a/{number}") for number in range(3_000)})
    assert due(w) == [0, 2, 3]


def test_prefixes_are_found_while_any_watch_of_their_length_is_left(w: Watches) -> None:
    block(w, 1, KvList("aa"))
    subscribe(w, 2, KvList("bb"))
    assert due(w) == [2]
    w.changed([("kv", "aa1")])
    (blocked,) = w.take_due(10)
    w.end(blocked)
    w.changed([("kv", "bb1")])
    assert due(w) == [2]
    w.unsubscribe(b"c", 2)
    assert not w._prefix_lengths
    assert not w._by_topic


@pytest.mark.parametrize(
    ("query", "topic"),
    [
        (ListTimeline(), ("timeline",)),
        (ListTimeline(lock=""), ("locks",)),
        (ListTimeline(key="a"), ("kv", "a")),
    ],
    ids=str,
)
def test_the_timeline_changes_all_the_time_and_wakes_once_a_second(w: Watches, query: Query, topic: Topic) -> None:
    block(w, 1, query)
    subscribe(w, 2, query)
    block(w, 3, query, connection=b"gone")
    assert due(w) == [2]
    woken = []
    for step in range(30):
        w.changed([topic])
        w.tick(step / 10)
        woken.append(due(w))
    assert [sorted(one) for one in woken if one] == [[1, 2, 3]] * 3
    w.changed([ALL_TOKENS])
    assert sorted(due(w)) == [1, 2, 3]


def test_a_change_of_one_token_wakes_only_its_watches(w: Watches) -> None:
    block(w, 1, KvGet("a"), token="changed")
    block(w, 2, ListTimeline(), token="changed")
    block(w, 3, KvGet("a"), token="other")
    w.changed([("acl",), token_topic("changed"), token_topic("new")])
    assert due(w) == [1, 2]


def test_a_change_of_all_tokens_wakes_everyone(w: Watches) -> None:
    block(w, 1, KvGet("a"))
    block(w, 2, ListNodes())
    w.changed([ALL_TOKENS])
    assert sorted(due(w)) == [1, 2]


def test_watchers_are_woken_in_fifo_order(w: Watches) -> None:
    for request in (5, 3, 9, 1):
        block(w, request, KvGet("a"))
    w.changed([("kv", "a")])
    assert due(w, 3) == [5, 3, 9]
    assert due(w) == [1]


def test_several_changes_wake_once(w: Watches) -> None:
    block(w, 1, KvList("a"))
    w.changed([("kv", "a1"), ("kv", "a2")])
    w.changed([("kv", "a3")])
    assert due(w) == [1]


# --- blocking reads ---------------------------------------------------------------------------------------------------


def test_a_blocking_read_is_due_when_its_wait_is_over(w: Watches) -> None:
    block(w, 1, KvGet("a"), until=10.0)
    block(w, 2, KvGet("a"), until=20.0)
    w.tick(9.9)
    assert due(w) == []
    w.tick(10.0)
    assert due(w) == [1]


def test_blocking_reads_are_rechecked_when_leadership_is_lost_and_subscriptions_are_not(w: Watches) -> None:
    block(w, 1, KvGet("a"))
    subscribe(w, 2, KvGet("a"))
    assert due(w) == [2]
    w.wake_blocked()
    assert due(w) == [1]


# --- subscriptions ----------------------------------------------------------------------------------------------------


def test_a_subscription_is_due_at_once(w: Watches) -> None:
    subscribe(w, 1, KvGet("a"))
    assert due(w) == [1]
    assert due(w) == []


def test_without_credit_changes_are_folded_into_one(w: Watches) -> None:
    subscribe(w, 1, KvGet("a"), credit=1)
    subscription = expect(Subscription, *w.take_due(1))
    subscription.credit, subscription.dirty = 0, False
    for _ in range(3):
        w.changed([("kv", "a")])
    assert due(w) == []
    assert subscription.dirty
    w.credit(b"c", 1, 1, 0.0)
    assert due(w) == [1]
    assert due(w) == []


def test_credit_without_a_change_wakes_no_watcher(w: Watches) -> None:
    subscribe(w, 1, KvGet("a"))
    subscription = expect(Subscription, *w.take_due(1))
    subscription.dirty = False
    w.credit(b"c", 1, 5, 0.0)
    assert due(w) == []
    assert subscription.credit == 13


@pytest.mark.parametrize(("credit", "kept"), [(1 << 40, 64), (-5, 0), (8, 8)])
def test_credit_is_bounded_from_the_first(w: Watches, credit: int, kept: int) -> None:
    subscribe(w, 1, KvGet("a"), credit=credit)
    subscription = expect(Subscription, *w.take_due(1))
    assert subscription.credit == kept
    w.credit(b"c", 1, 1 << 40, 0.0)
    assert subscription.credit == 64
    w.credit(b"c", 1, -7, 0.0)
    assert subscription.credit == 64


def test_subscribing_again_under_a_number_replaces(w: Watches) -> None:
    subscribe(w, 1, KvGet("a"))
    subscribe(w, 1, KvGet("b"))
    assert len(w) == 1
    assert due(w) == [1]
    w.changed([("kv", "a")])
    assert due(w) == []
    w.changed([("kv", "b")])
    assert due(w) == [1]


def test_numbers_belong_to_their_connection(w: Watches) -> None:
    subscribe(w, 1, KvGet("a"), connection=b"x")
    subscribe(w, 1, KvGet("a"), connection=b"y")
    assert len(w) == 2
    w.unsubscribe(b"x", 1)
    w.unsubscribe(b"x", 1)
    assert len(w) == 1
    w.changed([("kv", "a")])
    assert [watch.waiter.connection for watch in w.take_due(10)] == [b"y"]


def test_silent_client_loses_its_subscriptions_and_learns_so_at_its_next_keepalive() -> None:
    w = watches(idle=30.0)
    subscribe(w, 1, KvGet("a"), connection=b"x", now=0.0)
    subscribe(w, 1, KvGet("a"), connection=b"y", now=0.0)
    assert w.heard(b"x", 20.0)
    w.tick(30.1)
    assert len(w) == 1
    assert w.heard(b"x", 31.0)
    assert not w.heard(b"y", 31.0)
    assert not w.heard(b"never seen", 31.0)


def test_client_without_subscriptions_is_notified(w: Watches) -> None:
    subscribe(w, 1, KvGet("a"))
    w.unsubscribe(b"c", 1)
    assert not w.heard(b"c", 1.0)


def test_a_view_that_could_not_be_sent_is_due_when_its_client_is_heard(w: Watches) -> None:
    subscribe(w, 1, KvGet("a"))
    assert due(w) == [1]  # and it stays dirty: nobody could send it
    assert w.heard(b"c", 1.0)
    assert due(w) == [1]


def test_credit_and_resubscribing_signal_capacity_for_all(w: Watches) -> None:
    subscribe(w, 1, KvGet("a"))
    subscribe(w, 2, KvGet("b"))
    assert due(w) == [1, 2]
    w.found_no_room(b"c")
    w.credit(b"c", 1, 1, 0.0)
    assert due(w) == [1, 2]
    w.found_no_room(b"c")
    subscribe(w, 3, KvGet("c"))
    assert due(w) == [1, 2, 3]


def test_resubscribing_and_credit_count_as_keepalives() -> None:
    w = watches(idle=30.0)
    subscribe(w, 1, KvGet("a"), now=0.0)
    w.credit(b"c", 1, 1, 25.0)
    w.tick(50.0)
    assert len(w) == 1


# --- limits -----------------------------------------------------------------------------------------------------------


def test_watches_are_limited_and_finished_ones_free_capacity() -> None:
    w = watches(limit=2)
    subscribe(w, 1, KvGet("a"), connection=b"x")
    block(w, 2, KvGet("a"), connection=b"y")
    with pytest.raises(BusyError, match="too many"):
        block(w, 3, KvGet("a"), connection=b"z")
    with pytest.raises(BusyError, match="too many"):
        subscribe(w, 4, ListServices(), connection=b"z")
    assert len(w) == 2
    w.changed([("kv", "a")])
    blocked = next(watch for watch in w.take_due(10) if isinstance(watch, BlockedRead))
    w.end(blocked)
    block(w, 5, KvGet("a"), connection=b"z")
    assert len(w) == 2


def test_one_connection_takes_its_share_and_several_take_all() -> None:
    w = watches(limit=16)
    for connection in (b"1", b"2", b"3", b"4"):
        for request in range(2):
            block(w, request, KvGet("a"), connection=connection)
            subscribe(w, request, KvGet("a"), connection=connection)
        if connection != b"4":
            with pytest.raises(BusyError, match="over this connection"):
                subscribe(w, 9, KvGet("a"), connection=connection)
    assert len(w) == 16


def test_a_share_follows_the_limit_when_that_changes() -> None:
    w = watches(limit=4)
    w.quota.maximum = 8
    block(w, 1, KvGet("a"))
    block(w, 2, KvGet("a"))
    with pytest.raises(BusyError, match="over this connection"):
        block(w, 3, KvGet("a"))


def test_unauthenticated_clients_share_one_quota_over_all_connections() -> None:
    w = watches(limit=16)
    for request in range(4):
        subscribe(w, request, KvGet("a"), connection=b"%d" % request, standing="stranger")
    with pytest.raises(BusyError, match="without a valid token"):
        block(w, 5, KvGet("a"), connection=b"5", standing="stranger")
    block(w, 6, KvGet("a"), connection=b"5")
    w.unsubscribe(b"0", 0)
    block(w, 7, KvGet("a"), connection=b"5", standing="stranger")


def test_token_quota_spans_connections_and_capacity_is_reserved_for_management() -> None:
    w = watches(limit=32)
    for request in range(24):
        block(w, request, KvGet("a"), connection=b"%d" % request, standing="known", token="one")
    with pytest.raises(BusyError, match="with this token"):
        block(w, 24, KvGet("a"), connection=b"24", standing="known", token="one")
    for request in range(25, 31):
        block(w, request, KvGet("a"), connection=b"%d" % request, standing="known", token="two")
    with pytest.raises(BusyError, match="subscriptions; try"):
        block(w, 31, KvGet("a"), connection=b"31", standing="known", token="two")
    for request in (32, 33):
        subscribe(w, request, KvGet("a"), connection=b"32", token="root")
    with pytest.raises(BusyError, match="subscriptions; try"):
        subscribe(w, 34, KvGet("a"), connection=b"32", token="root")


def test_finished_watches_leave_no_state() -> None:
    w = watches(idle=30.0)
    for number in range(50):
        subscribe(w, number, KvList(f"p{number}"), connection=b"%d" % (number % 5))
        block(w, 100 + number, KvGet(f"k{number}"), standing="known", token="t")
    w.changed([ALL_TOKENS])
    for watch in w.take_due(1000):
        if isinstance(watch, BlockedRead):
            w.end(watch)
    w.tick(30.1)
    assert len(w) == 0
    assert not any([w._by_topic, w._prefix_lengths, w._blocked._of, w._clients, w.quota._used_by, w.due])


def test_blocked_read_is_found_without_scanning_all_others(w: Watches, monkeypatch: pytest.MonkeyPatch) -> None:
    """A group asks this of each watch that was woken, of which there may be thousands."""
    block(w, 1, KvGet("a"))
    w.wake_blocked()
    (first,) = w.take_due(1)
    monkeypatch.setattr(Waits, "__iter__", None)
    assert w.holds(first)
    block(w, 1, KvGet("a"))
    assert not w.holds(first)


# --- slices -----------------------------------------------------------------------------------------------------------


@pytest.fixture
def crowded(w: Watches, monkeypatch: pytest.MonkeyPatch) -> Watches:
    """Twenty idle subscriptions to one key, of which a slice wakes four."""
    monkeypatch.setattr(watches_module, "MAX_WOKEN", 4)
    for number in range(20):
        subscribe(w, number, KvGet("a"), credit=number // 10, connection=b"%d" % number)
    for watch in w.take_due(1000):
        expect(Subscription, watch).dirty = False
    return w


@pytest.mark.parametrize("topic", [ALL_TOKENS, ("groups",), token_topic(""), ("kv", "a")])
def test_many_watches_are_woken_in_slices_without_waiting_for_a_tick(crowded: Watches, topic: Topic) -> None:
    crowded.changed([topic])
    assert len(crowded.due) == 4
    woken: list[int] = []
    while crowded.due:
        woken += due(crowded, 2)
    assert woken == list(range(20))


def test_repeated_changes_do_not_starve_the_end_of_the_backlog(crowded: Watches) -> None:
    woken: set[int] = set()
    for _ in range(10):
        crowded.wake_all()
        woken.update(due(crowded, 2))
    assert len(woken) == 20


def test_single_watch_does_not_wait_for_the_backlog(crowded: Watches) -> None:
    block(crowded, 99, KvGet("b"), token="other", standing="known")
    crowded.changed([("kv", "a"), ("kv", "b")])
    assert 99 in due(crowded, 2)


def test_subscription_in_the_backlog_is_listed_as_dirty(crowded: Watches) -> None:
    crowded.wake_all()
    assert [subscription.dirty for subscription in crowded.subscriptions_of(b"19")] == [True]


def test_backlog_continues_at_the_tick_if_all_due_watches_are_removed(crowded: Watches) -> None:
    crowded.wake_all()
    for number in (0, 1, 2, 3, 4):
        crowded.gone(b"%d" % number)
    crowded.tick(1.0)
    assert [watch.waiter.request for watch in crowded.due] == [5, 6, 7, 8]
