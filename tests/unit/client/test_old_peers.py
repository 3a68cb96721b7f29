"""The core refuses peers before 0.9, and asks the leader if a follower can't read a request."""

from typing import cast

import msgspec
import pytest

from coordd.client.protocol.old_peers import PROBE, PROBE_INTERVAL_S, PROBE_TIMEOUT_S
from coordd.errors import InvalidError, OutcomeUnknownError
from coordd.messages.acl_query import Sso
from coordd.messages.client import BatchResults, Body, Error, Ok, Read, ReadResult, ReplyBody, Request, Written
from coordd.messages.command import Done
from coordd.messages.local import UpdateTtlCheck
from coordd.messages.query import KvGet, Tokens
from coordd.messages.reasons import PEER_TOO_OLD, UNREADABLE_REQUEST
from tests.unit.client.core_harness import EMPTY_RESULT, CoreHarness, indexes, put, subscribe, view

AGENT = "ipc://agent"
WRITTEN = Written(Done(5))
OF_0_8, OF_0_9 = ReadResult(5, Tokens(())), ReadResult(5, Sso())


@pytest.fixture
def harness() -> CoreHarness:
    return CoreHarness(AGENT, agent=True)


def reply_without_level(harness: CoreHarness, request: Request, body: ReplyBody) -> list[Request]:
    """Return the requests that the core sends in response."""
    harness.core.received(AGENT, msgspec.msgpack.encode((request.id, body)), harness.now)
    return [sent for _, sent in harness.fetch()]


def answer_and_take_probe(harness: CoreHarness, body: ReplyBody = WRITTEN) -> Request:
    [probe] = reply_without_level(harness, harness.fetch_one()[1], body)
    assert (probe.body, probe.token) == (PROBE, "")
    return probe


def test_peer_that_names_its_level_is_not_probed(harness: CoreHarness) -> None:
    call = harness.submit(put())
    harness.reply(*harness.fetch_one(), WRITTEN)
    assert (harness.done[call], harness.fetch()) == (WRITTEN, [])


def test_peer_of_0_9_is_probed_once(harness: CoreHarness) -> None:
    call = harness.submit(put())
    probe = answer_and_take_probe(harness)
    assert call not in harness.done
    reply_without_level(harness, probe, OF_0_9)
    assert harness.done[call] == WRITTEN
    harness.advance(2 * PROBE_INTERVAL_S)
    call = harness.submit(put())
    assert not reply_without_level(harness, harness.fetch_one()[1], WRITTEN)
    assert harness.done[call] == WRITTEN


@pytest.mark.parametrize("is_batch", [False, True])
def test_peer_of_0_8_is_refused_until_it_reconnects(harness: CoreHarness, is_batch: bool) -> None:
    sent = harness.submit(put())
    _, request = harness.fetch_one()
    [probe] = reply_without_level(harness, request, BatchResults(((request.id, WRITTEN),)) if is_batch else WRITTEN)
    reply_without_level(harness, probe, OF_0_8)
    assert (type(harness.error(sent)), harness.error(sent).reason) == (OutcomeUnknownError, PEER_TOO_OLD)

    unsent = [harness.submit(put()), harness.submit(put(), numbered=True, or_once=True)]
    assert harness.core.next_deadline <= harness.now
    harness.advance(0)
    assert [type(harness.error(call)) for call in unsent] == [InvalidError] * 2
    assert (harness.sent[-1][1], list(harness.core.warnings)) == (probe, [])

    harness.core.lost(AGENT, harness.now)
    harness.core.connected(AGENT, harness.now)
    harness.submit(put(), numbered=True, or_once=True)
    harness.registered()


@pytest.mark.parametrize("fault", ["silence", "deadline", "error", "disconnection"])
def test_unanswered_probe_refuses_nothing(harness: CoreHarness, fault: str) -> None:
    timeout = PROBE_TIMEOUT_S / 4 if fault == "deadline" else 60
    call = harness.submit(put(), timeout)
    probe = answer_and_take_probe(harness)
    if fault == "error":
        reply_without_level(harness, probe, Error("no-leader", "no state yet"))
    elif fault == "disconnection":
        harness.core.lost(AGENT, harness.now)
        harness.fetch()
    else:
        harness.advance(min(timeout, PROBE_TIMEOUT_S))
    assert harness.done[call] == WRITTEN


def test_unanswered_probe_is_repeated(harness: CoreHarness) -> None:
    harness.submit(put())
    answer_and_take_probe(harness)
    harness.advance(PROBE_INTERVAL_S)
    call = harness.submit(put())
    reply_without_level(harness, answer_and_take_probe(harness), OF_0_8)
    assert harness.error(call).reason == PEER_TOO_OLD


def test_cached_reads_do_not_wait_for_the_probe(harness: CoreHarness) -> None:
    call = harness.submit(Read(KvGet("k"), "stale"))
    probe = answer_and_take_probe(harness, EMPTY_RESULT)
    _, subscription = subscribe(harness)
    reply_without_level(harness, subscription, view(subscription, 5, 0))
    assert (harness.done[call], indexes(harness)) == (EMPTY_RESULT, [5])
    reply_without_level(harness, probe, OF_0_8)
    assert [error.reason for _, error in harness.core.take_views()] == [PEER_TOO_OLD]


def test_ttl_check_update_does_not_wait_for_the_probe(harness: CoreHarness) -> None:
    call = harness.submit(cast(Body, UpdateTtlCheck("web", "passing")))
    [send] = harness.core.take_sends(harness.now)
    harness.core.received(AGENT, msgspec.msgpack.encode((send.request, Ok())), harness.now)
    assert harness.core.take_completed() == [(call, Ok())]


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
