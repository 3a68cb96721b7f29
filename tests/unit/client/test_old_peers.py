"""The core refuses peers before the previous release, and asks the leader if a follower can't read a request."""

import msgspec
import pytest

from coordd.errors import InvalidError, OutcomeUnknownError
from coordd.messages.client import (
    BatchResults,
    Error,
    Read,
    ReplyBody,
    Request,
    Servers,
    ServersRequest,
    Written,
)
from coordd.messages.command import Done
from coordd.messages.query import KvGet
from coordd.messages.reasons import PEER_TOO_OLD, UNREADABLE_REQUEST
from tests.unit.client.core_harness import CoreHarness, put, subscribe, view

AGENT = "ipc://agent"
WRITTEN = Written(Done(5))


@pytest.fixture
def harness() -> CoreHarness:
    return CoreHarness(AGENT, agent=True)


def reply_without_level(harness: CoreHarness, request: Request, body: ReplyBody) -> None:
    harness.core.received(AGENT, msgspec.msgpack.encode((request.id, body)), harness.now)
    harness.fetch()


@pytest.mark.parametrize("is_batch", [False, True])
def test_old_peer_is_refused_until_it_reconnects(harness: CoreHarness, is_batch: bool) -> None:
    sent = harness.submit(put())
    _, request = harness.fetch_one()
    reply_without_level(harness, request, BatchResults(((request.id, WRITTEN),)) if is_batch else WRITTEN)
    assert (type(harness.error(sent)), harness.error(sent).reason) == (OutcomeUnknownError, PEER_TOO_OLD)

    unsent = [harness.submit(put()), harness.submit(put(), numbered=True, or_once=True)]
    assert harness.core.next_deadline <= harness.now
    harness.advance(0)
    assert [type(harness.error(call)) for call in unsent] == [InvalidError] * 2
    assert (harness.sent[-1][1], list(harness.core.warnings)) == (request, [])

    harness.core.lost(AGENT, harness.now)
    harness.core.connected(AGENT, harness.now)
    harness.submit(put(), numbered=True, or_once=True)
    harness.registered()


def test_peer_is_used_again_once_a_reply_has_a_level(harness: CoreHarness) -> None:
    """A follower passes on the level of its leader, which can be upgraded while the connection stays."""
    harness.submit(put())
    reply_without_level(harness, harness.fetch_one()[1], WRITTEN)
    harness.submit(ServersRequest())
    harness.reply_to(*harness.list_requests(), Servers("", "", ()))
    call = harness.submit(put())
    harness.reply(*harness.fetch_one(), WRITTEN)
    assert harness.done[call] == WRITTEN


def test_subscription_at_an_old_peer_ends_without_a_view(harness: CoreHarness) -> None:
    _, subscription = subscribe(harness)
    harness.core.received(AGENT, msgspec.msgpack.encode((subscription.id, view(subscription, 5, 0))), harness.now)
    assert [error.reason for _, error in harness.core.take_views()] == [PEER_TOO_OLD]


def test_leader_is_asked_if_a_follower_cannot_read_the_request() -> None:
    harness, unreadable = CoreHarness("a:1", "b:1"), Error("invalid", "unreadable", reason=UNREADABLE_REQUEST)
    call = harness.submit(Read(KvGet("k"), "stale"))
    follower, request = harness.fetch_one()
    [leader] = {"a:1", "b:1"} - {follower}
    harness.core.servers.led_by(leader)
    harness.reply(follower, request, unreadable)
    server, request = harness.fetch_one()
    harness.reply(server, request, unreadable)
    assert (server, harness.error(call).reason) == (leader, UNREADABLE_REQUEST)
