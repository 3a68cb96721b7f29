"""The core asks for deltas, assembles views, and resumes after a gap or at another server."""

from coordd.client.protocol.subscriptions import CREDIT
from coordd.messages.client import Credit, Error, Request, Subscribe, View
from coordd.messages.query import ListNodes, NodeInfo, Nodes
from coordd.messages.stream import Checkpoint, Delta
from tests.support.server.builders import expect
from tests.unit.client.core_harness import CoreHarness

HISTORY = 7


def nodes(names: str) -> Nodes:
    return Nodes(tuple(NodeInfo(name, "", "", {}, {}, 1, 1) for name in names))


def delta(sequence: int, index: int, names: str, removed: str = "", **flags: bool) -> Delta:
    return Delta(1, sequence, index, HISTORY, nodes(names), tuple(removed), **flags)


def views(harness: CoreHarness) -> list[tuple[int, object]]:
    return [(expect(View, view).index, expect(View, view).value) for _, view in harness.core.take_views()]


def subscribed(*, filtered: bool = False) -> tuple[CoreHarness, str, Request]:
    """Return a core whose application has the view a, c at index 10."""
    harness = CoreHarness("a", "b")
    harness.core.follow(harness.core.new_subscription(ListNodes()), harness.now)
    server, request = harness.fetch_one()
    assert request.body == Subscribe(1, ListNodes(), CREDIT, deltas=True)
    harness.reply(server, request, delta(1, 10, "ac", snapshot=True, filtered=filtered))
    assert views(harness) == [(10, nodes("ac"))]
    return harness, server, request


def test_incomplete_deltas_return_credit_and_yield_no_view() -> None:
    harness, server, request = subscribed()
    for sequence, name in enumerate("bdef", 2):
        harness.reply(server, request, delta(sequence, 11, name, more=True))
    assert (views(harness), harness.fetch_one()[1].body) == ([], Credit(1, CREDIT // 2))
    harness.reply(server, request, delta(6, 12, "", removed="cez"))
    assert views(harness) == [(12, nodes("abdf"))]


def test_gap_resumes_at_the_last_complete_view() -> None:
    harness, server, request = subscribed()
    harness.reply(server, request, delta(2, 11, "x", snapshot=True, more=True))
    harness.reply(server, request, delta(4, 12, "z"))
    server, again = harness.fetch_one()
    assert (views(harness), expect(Subscribe, again.body).resume) == ([], Checkpoint(10, HISTORY))
    harness.reply(server, again, delta(1, 12, "b"))
    assert views(harness) == [(12, nodes("abc"))]


def test_filtered_view_does_not_resume() -> None:
    harness, server, _ = subscribed(filtered=True)
    harness.core.lost(server, harness.now)
    assert expect(Subscribe, harness.fetch_one()[1].body).resume is None


def test_repeated_filtered_snapshot_yields_no_view() -> None:
    harness, server, request = subscribed(filtered=True)
    harness.reply(server, request, delta(2, 11, "ac", snapshot=True, filtered=True))
    harness.reply(server, request, delta(3, 12, "a", snapshot=True, filtered=True))
    assert views(harness) == [(12, nodes("a"))]


def test_view_of_a_server_that_has_lost_its_state_does_not_resume() -> None:
    harness, server, request = subscribed()
    harness.reply(server, request, Error("no-leader", "this server's state is damaged"))
    harness.advance(0.5)
    _, again = harness.sent[-1]
    assert again.id != request.id
    assert expect(Subscribe, again.body).resume is None


def test_older_server_sends_views_and_a_newer_one_a_snapshot_again() -> None:
    harness, new, _ = subscribed()
    harness.core.lost(new, harness.now)
    old, request = harness.fetch_one()
    harness.reply(old, request, View(1, 11, 0, nodes("b")))
    assert views(harness) == [(11, nodes("b"))]
    harness.reply(old, request, View(1, 13, 12, nodes("")))  # a gap
    server, request = harness.fetch_one()
    assert expect(Subscribe, request.body).resume is None
    harness.reply(server, request, delta(1, 13, "c", snapshot=True))
    assert views(harness) == [(13, nodes("c"))]


def test_snapshot_of_a_lagging_server_is_withheld_until_it_catches_up() -> None:
    harness, server, _ = subscribed()
    harness.core.lost(server, harness.now)
    server, request = harness.fetch_one()
    harness.reply(server, request, delta(1, 8, "a", snapshot=True))
    harness.reply(server, request, delta(2, 10, "c"))
    assert views(harness) == [(10, nodes("ac"))]
