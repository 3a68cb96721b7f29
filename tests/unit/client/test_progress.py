"""The client core confirms its subscriptions from progress reports, and moves those that lag."""

from collections.abc import Callable

import pytest

from coordd.client.freshness import Freshness
from coordd.client.protocol.subscriptions import Subscription
from coordd.messages.client import Error, Ok, Progress, ReplyBody, Request, Subscribe
from coordd.messages.codec import decode_request
from coordd.messages.query import KvGet
from tests.unit.client.core_harness import PROBE, CoreHarness, indexes, subscribe, view


class Subscriber(CoreHarness):
    """Has one subscription, with a view at index 100."""

    def __init__(self, *servers: str) -> None:
        super().__init__(*servers)
        self.core.servers.cluster_id = "id"
        self.first_server, request = subscribe(self)
        self.reply(self.first_server, request, view(request, 100, 0))
        self.subscription: Subscription = self.core.take_views()[0][0]
        self.core.taken(self.subscription, self.now)

    def report(self, server: str, age_ms: int = 0, **fields: object) -> None:
        """Answer the server's last probe."""
        request = next(request for probed, request in reversed(self.probes) if probed == server)
        progress = Progress(**{"cluster_id": "id", "age_ms": age_ms, "first_request": 1, **fields})
        self.reply(server, request, Ok(progress=progress))
        self.fetch()

    @property
    def subscribes(self) -> list[tuple[str, Request]]:
        return [(server, request) for server, request in self.sent if isinstance(request.body, Subscribe)]

    @property
    def age(self) -> float:
        return self.subscription.freshness.age(self.now)


def test_subscription_without_a_first_view_is_reported() -> None:
    harness = CoreHarness("a")
    subscribe(harness)
    for _ in range(16):
        harness.advance(1)
    assert sum("may be outdated" in text for text in harness.core.warnings) == 1


def test_freshness_is_zero_until_a_confirmation_is_overdue() -> None:
    freshness = Freshness(100.0)
    assert freshness.age(100.5) == 0.5
    freshness.confirm(99.0, 3.0)
    assert [freshness.age(now) for now in (101.0, 102.0, 103.0)] == [0, 0, 4]
    freshness.confirm(50.0, 3.0)
    assert freshness.age(103.0) == 4
    freshness.lapse()
    assert freshness.age(101.0) == 2


def test_age_counts_from_the_probe_and_includes_the_age_of_the_state() -> None:
    harness = Subscriber("a")
    harness.advance(1.5)
    harness.report("a", 20_000)
    assert harness.age == pytest.approx(21.5)


@pytest.mark.parametrize("fields", [{"age_ms": -1}, {"cluster_id": "another"}, {"behind": ((1, -1),)}])
def test_report_without_evidence_confirms_nothing(fields: dict[str, object]) -> None:
    harness = Subscriber("a")
    harness.report("a")
    for _ in range(3):
        harness.advance(2)
        harness.report("a", **fields)
    assert harness.age == pytest.approx(6)


def test_busy_subscription_is_as_current_as_its_last_complete_view() -> None:
    harness = Subscriber("a")
    for _ in range(20):
        harness.report("a", behind=((1, 300),))
        assert harness.age == 0
        harness.advance(2)
    assert len(harness.subscribes) == 1


def test_subscription_that_the_server_has_dropped_is_made_again() -> None:
    harness = Subscriber("a")
    harness.report("a", first_request=harness.subscription.request + 1)
    assert len(harness.subscribes) == 2


@pytest.mark.parametrize(("age_of_other_ms", "moves"), [(0, True), (4_000, False), (-1, False)])
def test_subscription_leaves_a_stale_server_only_for_a_newer_one(age_of_other_ms: int, moves: bool) -> None:
    harness = Subscriber("a", "b")
    other = "b" if harness.first_server == "a" else "a"
    harness.report(harness.first_server, 4_000)
    harness.report(other, age_of_other_ms, first_request=0)
    assert [server for server, _ in harness.subscribes] == [harness.first_server, *[other] * moves]


def test_older_view_is_accepted_only_from_a_server_that_has_caught_up() -> None:
    harness = Subscriber("a", "b")
    harness.advance(1)
    harness.core.lost(harness.first_server, harness.now)
    server, request = harness.fetch_one()
    harness.reply(server, request, view(request, 50, 0))
    harness.report(server, 1_500)
    assert (indexes(harness), len(harness.subscribes)) == ([], 2)
    harness.advance(2)
    harness.report(server, 1_500)
    _, again = harness.subscribes[2]
    harness.reply(server, again, view(again, 50, 0))
    [(_, delivered)] = harness.core.take_views()
    assert (delivered.index, delivered.reset) == (50, True)


def test_watchdog_waits_twice_as_long_after_each_restart() -> None:
    harness, restarted_at = Subscriber("a"), []
    harness.report("a")
    began = harness.now
    for _ in range(45):
        harness.advance(2)
        before = harness.core.watchdog.restarts
        harness.report("a", behind=((1, -1),))
        restarted_at += [harness.now - began] * (harness.core.watchdog.restarts - before)
    assert restarted_at == [16, 38, 80]
    assert len(harness.subscribes) == 4


def test_watchdog_ignores_outages_and_slow_applications() -> None:
    harness = Subscriber("a")
    for age_s in range(0, 60, 2):
        harness.report("a", age_s * 1000)
        harness.advance(2)
    _, request = harness.subscribes[0]
    harness.reply("a", request, view(request, 101, 100))
    for _ in range(30):
        harness.report("a", behind=((1, -1),))
        harness.advance(2)
    assert harness.core.watchdog.restarts == 0


def answer_probes(harness: Subscriber, seconds: int, reply_of: Callable[[str], ReplyBody]) -> None:
    answered = 0
    for _ in range(seconds):
        while answered < len(harness.probes):
            server, request = harness.probes[answered]
            answered += 1
            harness.reply(server, request, reply_of(server))
            harness.fetch()
        harness.advance(1)


def test_subscription_seldom_moves_between_servers_that_refuse_probes() -> None:
    harness = Subscriber("a", "b", "c")
    answer_probes(harness, 59, lambda server: Error("busy", "too many requests"))
    assert 4 <= len(harness.subscribes) <= 7


@pytest.mark.parametrize("cluster_id", ["id", "another"])
def test_first_view_has_the_age_of_its_server_at_once(cluster_id: str) -> None:
    harness = CoreHarness("a")
    harness.core.servers.cluster_id = "id"
    subscription = harness.core.new_subscription(KvGet("k"))
    subscription.freshness = Freshness(harness.now)
    harness.core.follow(subscription, harness.now)
    for send in harness.core.take_sends(harness.now):  # the server answers in this order
        request = decode_request(send.frame)
        if request.body != PROBE:
            harness.reply("a", request, view(request, 100, 0))
            break
        harness.reply("a", request, Ok(progress=Progress(cluster_id, 20_000, 1)))
    assert indexes(harness) == [100]
    assert subscription.freshness.age(harness.now) == pytest.approx(20)
