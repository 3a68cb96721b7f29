"""Tests the watch registry: wake-ups by topic, their order, credit, quotas and cleanup."""

import pytest

from coordd.errors import BusyError
from coordd.messages.client import Read, Subscribe
from coordd.messages.key_versions import ListVersions
from coordd.messages.query import KvGet, KvList, ListNodes, ListServices, Query, ServiceHealth
from coordd.messages.timeline import ListTimeline
from coordd.server.requests import watches as watches_module
from coordd.server.requests.watches import BlockedRead, Subscription, TrustLevel, Watches
from coordd.server.rpc.replies import Waiter, Waits
from coordd.state.queries import topics
from coordd.state.topics import ALL_TOKENS, Topic, token_topic
from tests.support.server.builders import expect


def make_watches(limit: int = 1000, idle: float = 30.0) -> Watches:
    return Watches(limit, idle, topics)


@pytest.fixture
def watches() -> Watches:
    return make_watches()


def waiter(request: int, connection: bytes = b"c", deadline: float = 1000.0) -> Waiter:
    return Waiter(connection, request, deadline)


def subscribe(
    watches: Watches,
    number: int,
    query: Query,
    *,
    credit: int = 8,
    connection: bytes = b"c",
    now: float = 0.0,
    trust_level: TrustLevel = "management",
    token: str = "",
) -> None:
    watches.subscribe(waiter(number, connection), token, Subscribe(number, query, credit), now, trust_level)


def block(
    watches: Watches,
    request: int,
    query: Query,
    until: float = 100.0,
    *,
    connection: bytes = b"c",
    trust_level: TrustLevel = "management",
    token: str = "",
) -> None:
    watches.block(waiter(request, connection), token, Read(query, index=1), until, trust_level)


def due(watches: Watches, limit: int = 1000) -> list[int]:
    """Take the due watches, and return their request ids."""
    return [watch.waiter.request for watch in watches.take_due(limit)]


# --- topics -----------------------------------------------------------------------------------------------------------


def test_blocking_read_is_woken_only_by_its_topic(watches: Watches) -> None:
    block(watches, 1, KvGet("a"))
    block(watches, 2, KvGet("b"))
    block(watches, 3, ServiceHealth("web"))
    assert due(watches) == []
    watches.changed([("kv", "b"), ("nodes",)])
    assert due(watches) == [2]
    watches.changed([("service", "web")])
    assert due(watches) == [3]


@pytest.mark.parametrize(
    ("prefix", "woken"),
    [("", True), ("a", True), ("a/", True), ("a/b", True), ("a/bc", False), ("b", False), ("a/b/", False)],
)
def test_key_wakes_the_watchers_of_its_prefixes(watches: Watches, prefix: str, woken: bool) -> None:
    block(watches, 1, KvList(prefix))
    block(watches, 2, KvList("zzz"))
    watches.changed([("kv", "a/b")])
    assert due(watches) == ([1] if woken else [])


def test_very_many_changes_wake_their_watches_and_all_prefixes(watches: Watches) -> None:
    for request, query in enumerate((KvGet("a/7"), KvGet("b"), KvList("a/"), KvList("c/"), ListNodes())):
        block(watches, request, query)
    watches.changed({("kv", f"a/{number}") for number in range(3_000)})
    assert due(watches) == [0, 2, 3]


def test_prefixes_are_found_while_any_watch_of_their_length_is_left(watches: Watches) -> None:
    block(watches, 1, KvList("aa"))
    subscribe(watches, 2, KvList("bb"))
    assert due(watches) == [2]
    watches.changed([("kv", "aa1")])
    (blocked,) = watches.take_due(10)
    watches.end(blocked)
    watches.changed([("kv", "bb1")])
    assert due(watches) == [2]
    watches.unsubscribe(b"c", 2)
    assert not watches._prefixes.has_prefixes
    assert not watches._by_topic


@pytest.mark.parametrize(
    ("query", "topic"),
    [
        (ListTimeline(), ("timeline",)),
        (ListTimeline(lock=""), ("locks",)),
        (ListTimeline(key="a"), ("kv", "a")),
        (ListVersions("a"), ("versions",)),
    ],
    ids=str,
)
def test_timeline_watches_wake_at_most_once_a_second(watches: Watches, query: Query, topic: Topic) -> None:
    block(watches, 1, query)
    subscribe(watches, 2, query)
    block(watches, 3, query, connection=b"gone")
    assert due(watches) == [2]
    woken = []
    for step in range(30):
        watches.changed([topic])
        watches.tick(step / 10)
        woken.append(due(watches))
    assert [sorted(requests) for requests in woken if requests] == [[1, 2, 3]] * 3
    watches.changed([ALL_TOKENS])
    assert sorted(due(watches)) == [1, 2, 3]


def test_change_of_one_token_wakes_only_its_watches(watches: Watches) -> None:
    block(watches, 1, KvGet("a"), token="changed")
    block(watches, 2, ListTimeline(), token="changed")
    block(watches, 3, KvGet("a"), token="other")
    watches.changed([("acl",), token_topic("changed"), token_topic("new")])
    assert due(watches) == [1, 2]


def test_change_of_all_tokens_wakes_every_watch(watches: Watches) -> None:
    block(watches, 1, KvGet("a"))
    block(watches, 2, ListNodes())
    watches.changed([ALL_TOKENS])
    assert sorted(due(watches)) == [1, 2]


def test_watchers_are_woken_in_fifo_order(watches: Watches) -> None:
    for request in (5, 3, 9, 1):
        block(watches, request, KvGet("a"))
    watches.changed([("kv", "a")])
    assert due(watches, 3) == [5, 3, 9]
    assert due(watches) == [1]


def test_several_changes_wake_once(watches: Watches) -> None:
    block(watches, 1, KvList("a"))
    watches.changed([("kv", "a1"), ("kv", "a2")])
    watches.changed([("kv", "a3")])
    assert due(watches) == [1]


# --- blocking reads ---------------------------------------------------------------------------------------------------


def test_blocking_read_is_due_when_its_wait_is_over(watches: Watches) -> None:
    block(watches, 1, KvGet("a"), until=10.0)
    block(watches, 2, KvGet("a"), until=20.0)
    watches.tick(9.9)
    assert due(watches) == []
    watches.tick(10.0)
    assert due(watches) == [1]


def test_blocking_reads_are_rechecked_when_leadership_is_lost_and_subscriptions_are_not(watches: Watches) -> None:
    block(watches, 1, KvGet("a"))
    subscribe(watches, 2, KvGet("a"))
    assert due(watches) == [2]
    watches.wake_blocked()
    assert due(watches) == [1]


# --- subscriptions ----------------------------------------------------------------------------------------------------


def test_subscription_is_due_at_once(watches: Watches) -> None:
    subscribe(watches, 1, KvGet("a"))
    assert due(watches) == [1]
    assert due(watches) == []


def test_changes_without_credit_are_coalesced(watches: Watches) -> None:
    subscribe(watches, 1, KvGet("a"), credit=1)
    subscription = expect(Subscription, *watches.take_due(1))
    subscription.credit, subscription.dirty = 0, False
    for _ in range(3):
        watches.changed([("kv", "a")])
    assert due(watches) == []
    assert subscription.dirty
    watches.credit(b"c", 1, 1, 0.0)
    assert due(watches) == [1]
    assert due(watches) == []


def test_credit_without_a_change_wakes_no_watcher(watches: Watches) -> None:
    subscribe(watches, 1, KvGet("a"))
    subscription = expect(Subscription, *watches.take_due(1))
    subscription.dirty = False
    watches.credit(b"c", 1, 5, 0.0)
    assert due(watches) == []
    assert subscription.credit == 13


@pytest.mark.parametrize(("credit", "kept"), [(1 << 40, 64), (-5, 0), (8, 8)])
def test_credit_is_clamped(watches: Watches, credit: int, kept: int) -> None:
    subscribe(watches, 1, KvGet("a"), credit=credit)
    subscription = expect(Subscription, *watches.take_due(1))
    assert subscription.credit == kept
    watches.credit(b"c", 1, 1 << 40, 0.0)
    assert subscription.credit == 64
    watches.credit(b"c", 1, -7, 0.0)
    assert subscription.credit == 64


def test_subscription_with_the_same_number_replaces_the_old_one(watches: Watches) -> None:
    subscribe(watches, 1, KvGet("a"))
    subscribe(watches, 1, KvGet("b"))
    assert len(watches) == 1
    assert due(watches) == [1]
    watches.changed([("kv", "a")])
    assert due(watches) == []
    watches.changed([("kv", "b")])
    assert due(watches) == [1]


def test_subscription_numbers_are_per_connection(watches: Watches) -> None:
    subscribe(watches, 1, KvGet("a"), connection=b"x")
    subscribe(watches, 1, KvGet("a"), connection=b"y")
    assert len(watches) == 2
    watches.unsubscribe(b"x", 1)
    watches.unsubscribe(b"x", 1)
    assert len(watches) == 1
    watches.changed([("kv", "a")])
    assert [watch.waiter.connection for watch in watches.take_due(10)] == [b"y"]


def test_silent_client_loses_its_subscriptions_and_learns_so_at_its_next_keepalive() -> None:
    watches = make_watches(idle=30.0)
    subscribe(watches, 1, KvGet("a"), connection=b"x", now=0.0)
    subscribe(watches, 1, KvGet("a"), connection=b"y", now=0.0)
    assert watches.heard(b"x", 20.0)
    watches.tick(30.1)
    assert len(watches) == 1
    assert watches.heard(b"x", 31.0)
    assert not watches.heard(b"y", 31.0)
    assert not watches.heard(b"never seen", 31.0)


def test_client_without_subscriptions_is_notified(watches: Watches) -> None:
    subscribe(watches, 1, KvGet("a"))
    watches.unsubscribe(b"c", 1)
    assert not watches.heard(b"c", 1.0)


def test_unsent_view_is_due_again_after_a_keepalive(watches: Watches) -> None:
    subscribe(watches, 1, KvGet("a"))
    assert due(watches) == [1]  # it stays dirty, as if the send had failed
    assert watches.heard(b"c", 1.0)
    assert due(watches) == [1]


def test_credit_and_resubscribing_signal_capacity_for_all(watches: Watches) -> None:
    subscribe(watches, 1, KvGet("a"))
    subscribe(watches, 2, KvGet("b"))
    assert due(watches) == [1, 2]
    watches.mark_send_buffer_full(b"c")
    watches.credit(b"c", 1, 1, 0.0)
    assert due(watches) == [1, 2]
    watches.mark_send_buffer_full(b"c")
    subscribe(watches, 3, KvGet("c"))
    assert due(watches) == [1, 2, 3]


def test_resubscribing_and_credit_count_as_keepalives() -> None:
    watches = make_watches(idle=30.0)
    subscribe(watches, 1, KvGet("a"), now=0.0)
    watches.credit(b"c", 1, 1, 25.0)
    watches.tick(50.0)
    assert len(watches) == 1


# --- limits -----------------------------------------------------------------------------------------------------------


def test_watches_are_limited_and_finished_ones_free_capacity() -> None:
    watches = make_watches(limit=2)
    subscribe(watches, 1, KvGet("a"), connection=b"x")
    block(watches, 2, KvGet("a"), connection=b"y")
    with pytest.raises(BusyError, match="too many"):
        block(watches, 3, KvGet("a"), connection=b"z")
    with pytest.raises(BusyError, match="too many"):
        subscribe(watches, 4, ListServices(), connection=b"z")
    assert len(watches) == 2
    watches.changed([("kv", "a")])
    blocked = next(watch for watch in watches.take_due(10) if isinstance(watch, BlockedRead))
    watches.end(blocked)
    block(watches, 5, KvGet("a"), connection=b"z")
    assert len(watches) == 2


def test_connection_gets_a_quarter_of_the_quota() -> None:
    watches = make_watches(limit=16)
    for connection in (b"1", b"2", b"3", b"4"):
        for request in range(2):
            block(watches, request, KvGet("a"), connection=connection)
            subscribe(watches, request, KvGet("a"), connection=connection)
        if connection != b"4":
            with pytest.raises(BusyError, match="over this connection"):
                subscribe(watches, 9, KvGet("a"), connection=connection)
    assert len(watches) == 16


def test_connection_quota_follows_the_limit() -> None:
    watches = make_watches(limit=4)
    watches.quota.maximum = 8
    block(watches, 1, KvGet("a"))
    block(watches, 2, KvGet("a"))
    with pytest.raises(BusyError, match="over this connection"):
        block(watches, 3, KvGet("a"))


def test_unauthenticated_clients_share_one_quota_over_all_connections() -> None:
    watches = make_watches(limit=16)
    for request in range(4):
        subscribe(watches, request, KvGet("a"), connection=b"%d" % request, trust_level="unauthenticated")
    with pytest.raises(BusyError, match="without a valid token"):
        block(watches, 5, KvGet("a"), connection=b"5", trust_level="unauthenticated")
    block(watches, 6, KvGet("a"), connection=b"5")
    watches.unsubscribe(b"0", 0)
    block(watches, 7, KvGet("a"), connection=b"5", trust_level="unauthenticated")


def test_token_quota_spans_connections_and_capacity_is_reserved_for_management() -> None:
    watches = make_watches(limit=32)
    for request in range(24):
        block(watches, request, KvGet("a"), connection=b"%d" % request, trust_level="known", token="one")
    with pytest.raises(BusyError, match="with this token"):
        block(watches, 24, KvGet("a"), connection=b"24", trust_level="known", token="one")
    for request in range(25, 31):
        block(watches, request, KvGet("a"), connection=b"%d" % request, trust_level="known", token="two")
    with pytest.raises(BusyError, match=r"subscriptions \(at most 32\); try"):
        block(watches, 31, KvGet("a"), connection=b"31", trust_level="known", token="two")
    for request in (32, 33):
        subscribe(watches, request, KvGet("a"), connection=b"32", token="root")
    with pytest.raises(BusyError, match=r"subscriptions \(at most 32\); try"):
        subscribe(watches, 34, KvGet("a"), connection=b"32", token="root")


def test_finished_watches_leave_no_state() -> None:
    watches = make_watches(idle=30.0)
    for number in range(50):
        subscribe(watches, number, KvList(f"p{number}"), connection=b"%d" % (number % 5))
        block(watches, 100 + number, KvGet(f"k{number}"), trust_level="known", token="t")
    watches.changed([ALL_TOKENS])
    for watch in watches.take_due(1000):
        if isinstance(watch, BlockedRead):
            watches.end(watch)
    watches.tick(30.1)
    assert len(watches) == 0
    assert not any(
        [
            watches._by_topic,
            watches._prefixes.has_prefixes,
            watches._blocked._of,
            watches._clients,
            watches.quota._used_by,
            watches.due,
        ]
    )


def test_blocked_read_is_found_without_scanning_all_others(watches: Watches, monkeypatch: pytest.MonkeyPatch) -> None:
    """A Raft group checks this for each woken watch, of which there may be thousands."""
    block(watches, 1, KvGet("a"))
    watches.wake_blocked()
    (first,) = watches.take_due(1)
    monkeypatch.setattr(Waits, "__iter__", None)
    assert watches.holds(first)
    block(watches, 1, KvGet("a"))
    assert not watches.holds(first)


# --- slices -----------------------------------------------------------------------------------------------------------


@pytest.fixture
def crowded(watches: Watches, monkeypatch: pytest.MonkeyPatch) -> Watches:
    """Twenty idle subscriptions to one key, of which a slice wakes four."""
    monkeypatch.setattr(watches_module, "MAX_WOKEN", 4)
    for number in range(20):
        subscribe(watches, number, KvGet("a"), credit=number // 10, connection=b"%d" % number)
    for watch in watches.take_due(1000):
        expect(Subscription, watch).dirty = False
    return watches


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
    block(crowded, 99, KvGet("b"), token="other", trust_level="known")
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
