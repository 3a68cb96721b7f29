"""The client core confirms its subscriptions from progress reports, and moves those that lag."""

from collections.abc import Callable

import pytest

from coordd.client.freshness import Freshness
from coordd.client.subscriptions import Subscription
from coordd.messages.client import Error, Ok, Progress, ReplyBody, Request, Subscribe
from tests.unit.client.core_harness import World, indexes, subscribe, view


class Subscriber(World):
    """Has one subscription, with a view at index 100."""

    def __init__(self, *servers: str) -> None:
        super().__init__(*servers)
        self.core.servers.cluster_id = "id"
        self.home, request = subscribe(self)
        self.reply(self.home, request, view(request, 100, 0))
        self.subscription: Subscription = self.core.take_views()[0][0]
        self.core.taken(self.subscription, self.now)

    def report(self, server: str, age_ms: int = 0, **fields: object) -> None:
        """Answer the server's last probe."""
        request = next(request for probed, request in reversed(self.probes) if probed == server)
        progress = Progress(**{"cluster_id": "id", "age_ms": age_ms, "first_request": 1, **fields})  # type: ignore[arg-type]
        self.reply(server, request, Ok(progress=progress))
        self.fetch()

    @property
    def subscribes(self) -> list[tuple[str, Request]]:
        return [(server, request) for server, request in self.sent if isinstance(request.body, Subscribe)]

    @property
    def age(self) -> float:
        return self.subscription.freshness.age(self.now)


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
    world = Subscriber("a")
    world.wait(1.5)
    world.report("a", 20_000)
    assert world.age == pytest.approx(21.5)


@pytest.mark.parametrize("fields", [{"age_ms": -1}, {"cluster_id": "another"}, {"behind": ((1, -1),)}])
def test_report_without_evidence_confirms_nothing(fields: dict[str, object]) -> None:
    world = Subscriber("a")
    world.report("a")
    for _ in range(3):
        world.wait(2)
        world.report("a", **fields)  # type: ignore[arg-type]
    assert world.age == pytest.approx(6)


def test_busy_subscription_is_as_current_as_its_last_complete_view() -> None:
    world = Subscriber("a")
    for _ in range(20):
        world.report("a", behind=((1, 300),))
        assert world.age == 0
        world.wait(2)
    assert len(world.subscribes) == 1


def test_subscription_that_the_server_has_dropped_is_made_again() -> None:
    world = Subscriber("a")
    world.report("a", first_request=world.subscription.request + 1)
    assert len(world.subscribes) == 2


@pytest.mark.parametrize(("age_of_other_ms", "moves"), [(0, True), (4_000, False), (-1, False)])
def test_subscription_leaves_a_stale_server_only_for_a_newer_one(age_of_other_ms: int, moves: bool) -> None:
    world = Subscriber("a", "b")
    other = "b" if world.home == "a" else "a"
    world.report(world.home, 4_000)
    world.report(other, age_of_other_ms, first_request=0)
    assert [server for server, _ in world.subscribes] == [world.home, *[other] * moves]


def test_older_view_is_accepted_only_from_a_server_that_has_caught_up() -> None:
    world = Subscriber("a", "b")
    world.wait(1)
    world.core.lost(world.home, world.now)
    server, request = world.one()
    world.reply(server, request, view(request, 50, 0))
    world.report(server, 1_500)
    assert (indexes(world), len(world.subscribes)) == ([], 2)
    world.wait(2)
    world.report(server, 1_500)
    _, again = world.subscribes[2]
    world.reply(server, again, view(again, 50, 0))
    [(_, delivered)] = world.core.take_views()
    assert (delivered.index, delivered.reset) == (50, True)  # type: ignore[union-attr]


def test_watchdog_waits_twice_as_long_after_each_restart() -> None:
    world, restarted_at = Subscriber("a"), []
    world.report("a")
    began = world.now
    for _ in range(45):
        world.wait(2)
        before = world.core.watchdog.restarts
        world.report("a", behind=((1, -1),))
        restarted_at += [world.now - began] * (world.core.watchdog.restarts - before)
    assert restarted_at == [16, 38, 80]
    assert len(world.subscribes) == 4


def test_watchdog_ignores_outages_and_slow_applications() -> None:
    world = Subscriber("a")
    for age_s in range(0, 60, 2):
        world.report("a", age_s * 1000)
        world.wait(2)
    _, request = world.subscribes[0]
    world.reply("a", request, view(request, 101, 100))
    for _ in range(30):
        world.report("a", behind=((1, -1),))
        world.wait(2)
    assert world.core.watchdog.restarts == 0


def answer_probes(world: Subscriber, seconds: int, reply_of: Callable[[str], ReplyBody]) -> None:
    answered = 0
    for _ in range(seconds):
        while answered < len(world.probes):
            server, request = world.probes[answered]
            answered += 1
            world.reply(server, request, reply_of(server))
            world.fetch()
        world.wait(1)


def test_subscription_seldom_moves_between_older_servers_without_a_quorum() -> None:
    world = Subscriber("a", "b", "c")
    answer_probes(world, 59, lambda server: Error("no-leader", "cut off"))
    assert 4 <= len(world.subscribes) <= 7


def test_subscription_leaves_a_stale_server_for_an_older_one() -> None:
    """An older server reports its state only to a client that has subscriptions there."""
    world = Subscriber("a", "b", "c")

    def reply_of(server: str) -> ReplyBody:
        if server == world.home:
            return Ok(progress=Progress("id", 4_000, 1))
        return Ok() if server == world.subscription.server else Error("not-found", "no subscriptions")

    answer_probes(world, 10, reply_of)
    assert [server == world.home for server, _ in world.subscribes] == [True, False]
