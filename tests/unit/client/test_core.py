"""Tests the client core with a manual clock and scripted replies: retries, deduplication, server lists and subscriptions."""

import random
import sys

import msgspec
import pytest

from coordd.client.protocol.calls import Call, Policy, policy_of
from coordd.client.protocol.core import MAX_CALLS, OWN_CALLS, ClientCore
from coordd.client.protocol.exchange import Send
from coordd.client.protocol.sequencing import MAX_WINDOW
from coordd.client.protocol.servers import ServerList
from coordd.client.protocol.subscriptions import CREDIT, Subscription
from coordd.errors import BusyError, InvalidError, NoLeaderError, OutcomeUnknownError, RequestError, TimedOutError
from coordd.messages.archive import SaveRequest
from coordd.messages.client import (
    AgentBeat,
    Body,
    Credit,
    Error,
    Forwarding,
    InfoRequest,
    Keepalive,
    Ok,
    Progress,
    Read,
    RemoveServersRequest,
    Reply,
    Request,
    ServerInfo,
    Servers,
    ServersRequest,
    Subscribe,
    TransferRequest,
    Unsubscribe,
    Write,
    Written,
)
from coordd.messages.codec import decode_request, encode_reply, unwrap_forwarded, wrap_for_forwarding
from coordd.messages.command import Done, Failure, KvPut, RegisterClient, command_decoder, encode
from coordd.messages.datacenter import Elsewhere
from coordd.messages.keyspace import Deleted, DeleteRange, KvChange, KvOutcome
from coordd.messages.local import DeregisterService, ListLocalChecks, ListLocalServices, TraceQuestion
from coordd.messages.query import KvGet
from coordd.types import ServerId
from tests.unit.client.core_harness import EMPTY_RESULT, CoreHarness, indexes, put, subscribe, view

pytestmark = pytest.mark.slow


READ = Read(KvGet("k"))


@pytest.fixture
def harness() -> CoreHarness:
    """Return a core that is connected to the servers a and b."""
    return CoreHarness("a", "b")


def written(request: Request) -> Write:
    assert isinstance(request.body, Write)
    return request.body


# --- reads and deadlines ------------------------------------------------------------------------------------------------


def test_read_is_answered() -> None:
    harness = CoreHarness("a")
    call = harness.submit(READ)
    harness.reply(*harness.fetch_one(), EMPTY_RESULT)
    assert harness.done == {call: EMPTY_RESULT}


def test_request_waits_for_the_first_connection() -> None:
    harness = CoreHarness("a", connect=False)
    harness.submit(READ)
    assert not harness.fetch()
    harness.core.connected("a", harness.now)
    assert harness.fetch_one()[1].body == READ


@pytest.mark.parametrize("cancelled", [True, False])
def test_call_that_ends_without_a_reachable_server_leaves_no_state(cancelled: bool) -> None:
    harness = CoreHarness("a", connect=False)
    call = harness.submit(READ, timeout=3)
    if cancelled:
        harness.core.cancel(call)
    harness.advance(3)
    harness.done.clear()
    alone = object()
    assert sys.getrefcount(call) == sys.getrefcount(alone), "the core still refers to the call"


def test_finished_deduplicated_write_is_not_kept_behind_one_with_a_later_deadline() -> None:
    harness = CoreHarness("a", connect=False)
    harness.submit(put(), timeout=3600, numbered=True)
    call = harness.submit(put(), timeout=3, numbered=True)
    harness.advance(3)
    harness.done.clear()
    alone = object()
    assert sys.getrefcount(call) == sys.getrefcount(alone), "the core still refers to the call"


def test_each_attempt_carries_the_remaining_time() -> None:
    harness = CoreHarness("a", "b", "c")
    harness.submit(READ, timeout=10)
    _, first = harness.fetch_one()
    assert first.budget_ms == 10_000
    harness.advance(6.0)
    budgets = [request.budget_ms for _, request in harness.sent]
    assert len(budgets) >= 3
    assert budgets == sorted(budgets, reverse=True)
    assert budgets[1] == 9_000
    assert budgets[2] == 7_000


def test_unanswered_read_is_hedged_and_any_reply_counts() -> None:
    harness = CoreHarness("a", "b", "c")
    call = harness.submit(READ)
    first, request = harness.fetch_one()
    harness.advance(1.0)
    second, _ = harness.sent[-1]
    assert second != first
    harness.reply(first, request, EMPTY_RESULT)
    assert harness.done == {call: EMPTY_RESULT}
    harness.advance(20)
    assert len(harness.sent) == 2


def test_blocking_read_moves_to_a_new_leader_as_soon_as_it_is_known(harness: CoreHarness) -> None:
    """A lock waiter would otherwise learn of its grant only after its wait, and block the lock until then."""
    harness.submit(READ)
    old, request = harness.fetch_one()
    harness.reply(old, request, EMPTY_RESULT)
    body = Read(KvGet("k"), index=5, wait_ms=30_000)
    waiting = harness.submit(body, timeout=40, patience=31)
    assert harness.fetch_one()[0] == old
    harness.submit(READ)
    harness.advance(1.1)
    new, request = harness.sent[-1]
    assert new != old
    harness.reply(new, request, EMPTY_RESULT)
    server, request = harness.fetch_one()
    assert (server, request.body) == (new, body)
    harness.reply(old, harness.sent[1][1], Error("not-leader", "", new))
    assert not harness.fetch()
    harness.reply(new, request, EMPTY_RESULT)
    assert harness.done[waiting] == EMPTY_RESULT


def test_pending_write_moves_to_a_new_leader_as_soon_as_it_is_known(harness: CoreHarness) -> None:
    call = harness.submit(put(), timeout=60, numbered=True)
    harness.registered()
    old, _ = harness.fetch_one()
    harness.advance(1.1)
    new, request = harness.sent[-1]
    harness.reply(new, request, Error("not-leader", ""))
    harness.advance(0.3)
    assert (new, harness.sent[-1][0]) == ("b" if old == "a" else "a", old)
    harness.submit(READ)
    server, request = harness.fetch_one()
    assert server == new
    harness.reply(server, request, EMPTY_RESULT)
    server, request = harness.fetch_one()
    assert (server, written(request).number) == (new, 1)
    harness.reply(server, request, Written(Done(9)))
    assert call in harness.done


@pytest.mark.parametrize("body", [READ, put()])
def test_redirect_to_a_stalled_leader_tries_other_servers(harness: CoreHarness, body: Body) -> None:
    """The followers don't know yet that their leader is gone."""
    call = harness.submit(body, timeout=60, numbered=body is not READ)
    if body is not READ:
        harness.registered()
    old, _ = harness.fetch_one()
    harness.advance(1.1)
    new, request = harness.sent[-1]
    assert new != old
    harness.reply(new, request, Error("not-leader", "", old))
    harness.advance(5)
    server, request = harness.sent[-1]
    assert server == new
    harness.reply(server, request, EMPTY_RESULT if body is READ else Written(Done(9)))
    assert call in harness.done


def test_reply_counts_only_from_the_server_that_was_asked(harness: CoreHarness) -> None:
    harness.submit(READ)
    server, request = harness.fetch_one()
    harness.reply("b" if server == "a" else "a", request, EMPTY_RESULT)
    assert not harness.done
    harness.core.received(server, b"\xc1 no frame", harness.now)
    harness.reply(server, Request(1, 999, "", 1, READ), EMPTY_RESULT)
    assert not harness.done


@pytest.mark.parametrize("body", [READ, put(), TransferRequest()])
def test_unsent_call_times_out(body: Body) -> None:
    harness = CoreHarness("a", connect=False)
    call = harness.submit(body, timeout=3)
    harness.advance(3)
    assert isinstance(harness.error(call), TimedOutError)
    assert "a" in harness.error(call).text


def test_unanswered_read_times_out_and_an_unanswered_write_is_unknown() -> None:
    harness = CoreHarness("a")
    read, write, operator = harness.submit(READ, 3), harness.submit(put(), 3), harness.submit(TransferRequest(), 3)
    harness.advance(3)
    assert isinstance(harness.error(read), TimedOutError)
    assert isinstance(harness.error(write), OutcomeUnknownError)
    assert isinstance(harness.error(operator), OutcomeUnknownError)


# --- choice of the server ---


def test_leader_hint_is_followed_at_once_and_remembered() -> None:
    harness = CoreHarness("a", "b", "c")
    harness.submit(READ)
    first, request = harness.fetch_one()
    leader = next(name for name in "abc" if name != first)
    harness.reply(first, request, Error("not-leader", "", leader))
    server, request = harness.fetch_one()
    assert server == leader
    harness.reply(server, request, EMPTY_RESULT)
    for _ in range(10):
        harness.submit(READ)
        server, request = harness.fetch_one()
        assert server == leader
        harness.reply(server, request, EMPTY_RESULT)


def test_leader_hint_resets_the_backoff() -> None:
    harness = CoreHarness("a", "b", "c")
    harness.submit(put(), timeout=10)
    server, request = harness.fetch_one()
    for _ in range(8):
        harness.reply(server, request, Error("no-leader", ""))
        harness.advance(0.26)
        server, request = harness.sent[-1]
    leader = next(name for name in "abc" if name != server)
    harness.reply(server, request, Error("not-leader", "", leader))
    server, request = harness.fetch_one()
    assert server == leader
    harness.reply(server, request, Error("busy", "catching up"))
    before = len(harness.sent)
    harness.advance(0.09)
    assert len(harness.sent) == before + 1


def test_servers_that_redirect_to_each_other_are_retried_with_backoff(harness: CoreHarness) -> None:
    call = harness.submit(put(), timeout=5)
    harness.fetch()
    answered = 0
    start = harness.now
    while harness.now < start + 5 and call not in harness.done:
        for server, request in harness.sent[answered:]:
            answered += 1
            harness.reply(server, request, Error("not-leader", "", "b" if server == "a" else "a"))
        harness.fetch()
        harness.advance(0.01)
    assert 15 <= len(harness.sent) <= 80, len(harness.sent)
    assert isinstance(harness.error(call), NoLeaderError)


@pytest.mark.parametrize(
    ("code", "kind"), [("no-leader", NoLeaderError), ("busy", BusyError), ("timed-out", TimedOutError)]
)
@pytest.mark.parametrize("body", [READ, put(), TransferRequest()])
def test_refusal_without_effect_is_retried_until_the_deadline(code: str, kind: type[RequestError], body: Body) -> None:
    harness = CoreHarness("a", "b")
    call = harness.submit(body, timeout=4)
    harness.fetch()
    answered = 0
    while call not in harness.done:
        for server, request in harness.sent[answered:]:
            answered += 1
            harness.reply(server, request, Error(code, "no"))
        harness.advance(0.01)
    assert answered >= 10
    error = harness.error(call)
    assert isinstance(error, kind)
    assert error.text == "no"  # an agent's reason for not reaching the servers is kept


def test_write_whose_registration_times_out_reports_no_leader() -> None:
    """The registration's time budget must not exceed the write's, because an agent reports "no leader" only when the
    budget ends."""
    harness = CoreHarness("agent")
    call = harness.submit(put(), timeout=1.5, numbered=True)
    server, request = harness.fetch_one()
    assert 1000 < request.budget_ms <= 1500
    harness.advance(1.2)
    harness.reply(server, request, Error("no-leader", "no cluster yet"))
    harness.advance(0.3)
    error = harness.error(call)
    assert isinstance(error, NoLeaderError)
    assert error.text == "no cluster yet"


def test_leaders_refusal_is_reported_despite_later_redirects(harness: CoreHarness) -> None:
    call = harness.submit(put(), timeout=4)
    harness.fetch()
    answered = 0
    while call not in harness.done:
        for server, request in harness.sent[answered:]:
            answered += 1
            other = "a" if server == "b" else "b"
            harness.reply(
                server, request, Error("not-leader", "", other) if answered > 1 else Error("busy", "no space")
            )
        harness.advance(0.01)
    assert "no space" in str(harness.error(call))


def test_registration_has_a_shorter_timeout_than_its_write() -> None:
    harness = CoreHarness("a")
    harness.submit(put(), timeout=60, numbered=True)
    assert harness.fetch_one()[1].budget_ms == 5_000


def test_unknown_leader_hint_refreshes_the_server_list() -> None:
    harness = CoreHarness("a")
    harness.advance(5)
    harness.submit(READ)
    harness.reply(*harness.fetch_one(), Error("not-leader", "", "z"))
    harness.tick()
    bodies = [decode_request(send.frame).body for send in harness.core.take_sends(harness.now)]
    assert ServersRequest() in bodies


def test_lost_connection_moves_reads_to_another_server_at_once(harness: CoreHarness) -> None:
    call = harness.submit(READ)
    first, _ = harness.fetch_one()
    harness.core.lost(first, harness.now)
    second, request = harness.fetch_one()
    assert second != first
    harness.reply(second, request, EMPTY_RESULT)
    assert harness.done == {call: EMPTY_RESULT}


def test_requests_for_any_server_stick_to_one() -> None:
    harness = CoreHarness("a", "b", "c")
    servers = set()
    for _ in range(20):
        harness.submit(InfoRequest())
        server, request = harness.fetch_one()
        servers.add(server)
        harness.reply(server, request, Ok())
    assert len(servers) == 1


@pytest.mark.parametrize("body", [AgentBeat("n1"), Read(KvGet("k"), "stale")], ids=["beat", "stale read"])
@pytest.mark.parametrize("code", ["no-leader", "busy"])
def test_stale_read_moves_to_another_server_after_a_refusal(harness: CoreHarness, body: Body, code: str) -> None:
    harness.submit(body)
    first, request = harness.fetch_one()
    harness.reply(first, request, Error(code, "ask another"))
    harness.advance(0.1)
    second, request = harness.sent[-1]
    assert second != first
    harness.reply(second, request, Ok())
    harness.submit(body)
    assert harness.fetch_one()[0] == second, "it went back to the one that refuses"


# --- writes -----------------------------------------------------------------------------------------------------------------


def test_write_without_deduplication_is_not_retried_after_it_was_sent(harness: CoreHarness) -> None:
    lost, silent = harness.submit(put("lost")), harness.submit(put("silent"), timeout=30)
    for server in {server for server, _ in harness.fetch()}:
        if server != harness.sent[1][0]:
            harness.core.lost(server, harness.now)
    harness.advance(29)
    assert len(harness.sent) == 2, "sent twice"
    harness.core.lost(harness.sent[1][0], harness.now)
    harness.core.lost(harness.sent[0][0], harness.now)
    harness.fetch()
    assert isinstance(harness.error(lost), OutcomeUnknownError)
    assert isinstance(harness.error(silent), OutcomeUnknownError)


def test_unsent_write_without_deduplication_is_retried(harness: CoreHarness) -> None:
    call = harness.submit(put())
    sends = [send for send in harness.core.take_sends(harness.now) if decode_request(send.frame).body == put()]
    harness.core.not_sent(sends[0].request, harness.now)
    harness.advance(0.5)
    server, request = harness.sent[-1]
    harness.reply(server, request, Written(Done(9)))
    assert harness.done == {call: Written(Done(9))}


@pytest.mark.parametrize("other", ["result", "result first", "duplicate", "error", "lost", "silent"])
def test_reply_to_a_duplicate_waits_for_the_full_result(harness: CoreHarness, other: str) -> None:
    call = harness.submit(Write(msgspec.Raw(encode(KvChange(DeleteRange("k"))))), numbered=True)
    harness.registered()
    first = harness.fetch_one()
    harness.advance(1.2)
    copy, sent = harness.sent[-1], len(harness.sent)
    assert copy[0] != first[0]
    short, full = Written(Done(9)), Written(KvOutcome(9, 9, Deleted(1)))
    harness.reply(*copy, Forwarding(first[0]))
    if other == "result first":
        harness.reply(*first, full)
    harness.reply(*copy, short)
    assert (call in harness.done) == (other == "result first")
    if other == "lost":
        harness.core.lost(first[0], harness.now)
    elif other == "silent":
        harness.advance(1.1)
    else:
        harness.reply(*first, {"duplicate": short, "error": Error("outcome-unknown", "")}.get(other, full))
    harness.fetch()
    assert harness.done == {call: full if other.startswith("result") else short}
    assert len(harness.sent) == sent


@pytest.mark.parametrize("is_forwarded", [False, True])
def test_reply_does_not_wait_for_a_deposed_leader_or_a_result_without_details(
    harness: CoreHarness, is_forwarded: bool
) -> None:
    body = put() if is_forwarded else Write(msgspec.Raw(encode(KvChange(DeleteRange("k")))))
    call = harness.submit(body, numbered=True)
    harness.registered()
    old, _ = harness.fetch_one()
    harness.advance(1.2)
    if is_forwarded:
        harness.reply(*harness.sent[-1], Forwarding(old))
    harness.reply(*harness.sent[-1], Written(Done(9)))
    assert harness.done == {call: Written(Done(9))}


def test_deduplicated_writes_share_one_registration() -> None:
    harness = CoreHarness("a")
    calls = [harness.submit(put(str(n)), numbered=True) for n in range(3)]
    harness.registered(77)
    sent = harness.fetch()
    assert [(written(r).client, written(r).number, written(r).lowest) for _, r in sent] == [
        (77, n, 1) for n in (1, 2, 3)
    ]
    for server, request in sent:
        harness.reply(server, request, Written(Done(100)))
    assert list(harness.done) == calls
    harness.submit(put(), numbered=True)
    assert (written(harness.fetch_one()[1]).number, harness.sent[-1][1].body) == (4, Write(put().command, 77, 4, 4))


def test_lowest_outstanding_sequence_number_is_sent() -> None:
    harness = CoreHarness("a")
    for n in range(4):
        harness.submit(put(str(n)), numbered=True, timeout=30)
    harness.registered()
    sent = harness.fetch()
    for n in (1, 3):
        harness.reply(*sent[n], Written(Done(100)))
    harness.submit(put(), numbered=True)
    assert written(harness.fetch_one()[1]).lowest == 1
    harness.reply(*sent[0], Written(Done(100)))
    harness.submit(put(), numbered=True)
    assert written(harness.fetch_one()[1]).lowest == 3


@pytest.mark.parametrize(
    "body", [Read(KvGet("a"), index=7, wait_ms=9_000), wrap_for_forwarding("dc2", READ)], ids=["wait", "remote"]
)
def test_servers_are_notified_of_an_abandoned_wait(body: Body) -> None:
    harness = CoreHarness("a")
    call, quick = harness.submit(body), harness.submit(READ)
    (server, waiting), _ = harness.fetch()
    harness.core.cancel(quick)
    assert not harness.fetch()
    harness.core.cancel(call)
    assert [(to, request.body) for to, request in harness.fetch()] == [(server, Unsubscribe(0, waiting.id))]


def test_abandoned_write_is_not_outstanding() -> None:
    harness = CoreHarness("a")
    cancelled, timed_out = harness.submit(put("1"), numbered=True), harness.submit(put("2"), 2.0, numbered=True)
    harness.registered()
    harness.fetch()
    harness.core.cancel(cancelled)
    harness.advance(2.0)
    assert isinstance(harness.error(timed_out), OutcomeUnknownError)
    harness.submit(put("3"), numbered=True)
    assert written(harness.fetch()[0][1]).lowest == 3


@pytest.mark.parametrize("how", ["silence", "lost", "unknown"])
def test_unanswered_write_is_retried_with_its_sequence_number(harness: CoreHarness, how: str) -> None:
    call = harness.submit(put(), numbered=True)
    harness.registered()
    first, request = harness.fetch_one()
    if how == "lost":
        harness.core.lost(first, harness.now)
        harness.fetch()
    elif how == "unknown":
        harness.reply(first, request, Error("outcome-unknown", ""))
        harness.advance(0.5)
    else:
        harness.advance(1.0)
    second, again = harness.sent[-1]
    assert again.id != request.id
    assert (written(again).client, written(again).number) == (written(request).client, written(request).number)
    if how != "unknown":
        assert second != first
    harness.reply(second, again, Written(Done(9)))
    assert harness.done == {call: Written(Done(9))}


@pytest.mark.parametrize("where", ["result", "error"])
def test_rule_92_expired_registration_leaves_retried_writes_unknown(where: str) -> None:
    harness = CoreHarness("a")
    calls = [harness.submit(put(str(n)), numbered=True) for n in range(2)]
    harness.registered(77)
    sent = harness.fetch()
    harness.advance(1.0)
    unknown = Written(Failure(9, "unknown-client")) if where == "result" else Error("unknown-client", "")
    harness.reply(*sent[0], unknown)
    harness.reply(*sent[1], unknown)
    assert all(isinstance(harness.error(call), OutcomeUnknownError) for call in calls)
    assert not harness.fetch(), "retried automatically"
    new = harness.submit(put("new"), numbered=True)
    harness.registered(88)
    server, request = harness.fetch_one()
    assert (written(request).client, written(request).number) == (88, 1)
    harness.reply(server, request, Written(Done(9)))
    assert harness.done[new] == Written(Done(9))


def test_write_sent_once_is_retried_under_a_new_registration() -> None:
    """Its only attempt had no effect."""
    harness = CoreHarness("a")
    calls = [harness.submit(put(str(n)), numbered=True) for n in range(2)]
    harness.registered(77)
    for sent in harness.fetch():
        harness.reply(*sent, Error("unknown-client", ""))
    assert not harness.done
    harness.registered(88)
    sent_again = harness.fetch()
    assert sorted((written(request).client, written(request).number) for _, request in sent_again) == [(88, 1), (88, 2)]
    for server, request in sent_again:
        harness.reply(server, request, Written(Done(9)))
    assert set(harness.done) == set(calls)


def test_repeatedly_refused_write_blocks_no_others() -> None:
    harness = CoreHarness("a")
    refused = harness.submit(put("refused"), timeout=30, numbered=True)
    harness.registered()
    harness.fetch()
    number = 0
    for _ in range(3):
        server, request = harness.sent[-1]
        assert command_decoder.decode(written(request).command) == KvPut("refused", b"v")
        harness.reply(server, request, Error("busy", "quota exceeded"))
        harness.submit(put("other"), numbered=True)
        server, request = harness.fetch_one()
        assert written(request).lowest == written(request).number > number, "the refused write is still outstanding"
        number = written(request).number
        harness.reply(server, request, Written(Done(9)))
        harness.advance(0.5)
    harness.reply(*harness.sent[-1], Written(Done(9)))
    assert refused in harness.done


def test_rule_92_refused_retry_keeps_its_sequence_number(harness: CoreHarness) -> None:
    """The first attempt may still take effect."""
    harness.submit(put(), timeout=30, numbered=True)
    harness.registered()
    _, first = harness.fetch_one()
    harness.advance(1.0)
    server, second = harness.sent[-1]
    assert second.id != first.id
    harness.reply(server, second, Error("busy", "it is under way"))
    harness.submit(put("other"), numbered=True)
    harness.advance(0.5)
    again = [request for _, request in harness.sent if written(request).command == put().command]
    assert len(again) == 3
    assert {written(request).number for request in again} == {1}


@pytest.mark.parametrize("code", ["denied", "busy"])
def test_write_falls_back_to_one_attempt_without_a_registration(harness: CoreHarness, code: str) -> None:

    def submit(key: str) -> Call:
        return harness.submit(put(key), timeout=30, numbered=True, or_once=True)

    first = submit("first")
    harness.fetch()
    while not any(request.body == put("first") for _, request in harness.sent):
        requests, harness.sent = harness.sent, []
        for server, request in requests:
            harness.reply(server, request, Error(code, "no registration for you"))
        harness.advance(0.1)
    second = submit("second")
    assert harness.fetch()[-1][1].body == put("second"), "another registration was asked for"
    assert not {first, second} & harness.done.keys()
    harness.advance(5)
    assert [request.body for _, request in harness.sent].count(put("second")) == 1, "sent twice"


def with_an_unsent_write_of_an_expired_client() -> CoreHarness:
    """Return a core whose registration has expired, with one write that was retried and one that could not be sent."""
    harness = CoreHarness("a", "b")
    harness.submit(put("sent"), numbered=True)
    harness.registered(77)
    sent = harness.fetch_one()
    harness.advance(1.0)
    harness.submit(put("not sent"), numbered=True)
    [send] = harness.core.take_sends(harness.now)
    harness.core.not_sent(send.request, harness.now)
    harness.reply(*sent, Error("unknown-client", ""))
    return harness


def test_unsent_write_gets_a_sequence_number_of_the_new_registration() -> None:
    harness = with_an_unsent_write_of_an_expired_client()
    harness.registered(88)
    harness.advance(0.5)
    assert [(written(r).client, written(r).number) for _, r in harness.sent[-1:]] == [(88, 1)]
    assert command_decoder.decode(written(harness.sent[-1][1]).command) == KvPut("not sent", b"v")


def test_rule_92_write_is_not_sent_while_it_waits_for_a_sequence_number() -> None:
    harness = with_an_unsent_write_of_an_expired_client()
    server, registration = harness.fetch_one()
    harness.sent.clear()
    harness.advance(0.5)  # its next attempt is due long before the registration is answered
    assert not harness.sent
    harness.reply(server, registration, Written(Done(88)))
    _, request = harness.fetch_one()
    assert (written(request).client, written(request).number) == (88, 1)


def test_refused_retry_leaves_the_outcome_unknown(harness: CoreHarness) -> None:
    doubtful, certain = harness.submit(put("1"), numbered=True), harness.submit(put("2"), numbered=True)
    harness.registered()
    sent = harness.fetch()
    harness.reply(*sent[1], Error("denied", ""))
    assert harness.error(certain).code == "denied"
    harness.advance(1.0)
    harness.reply(*harness.sent[-1], Error("denied", ""))
    assert isinstance(harness.error(doubtful), OutcomeUnknownError)
    assert harness.error(doubtful).text.startswith("a server has not responded;"), "the deadline has not passed"


def with_two_attempts_at_a_slow_leader() -> tuple[CoreHarness, Call, list[tuple[str, Request]]]:
    """Return a write that was hedged and redirected back to the leader, and both its open attempts."""
    harness = CoreHarness("a", "b")
    call = harness.submit(put(), numbered=True)
    harness.registered()
    leader, first = harness.fetch_one()
    harness.advance(1.0)
    harness.reply_to(harness.pings[-1], Ok())
    harness.reply(*harness.sent[-1], Error("not-leader", "", leader))
    attempts = [(leader, first), harness.fetch_one()]
    assert list(call.attempts.values()) == [leader, leader]
    return harness, call, attempts


@pytest.mark.parametrize("denied", [0, 1], ids=["first", "second"])
@pytest.mark.parametrize("last_reply", [Error("denied", "no"), Written(Done(9))], ids=["denied", "written"])
def test_denied_write_waits_for_its_other_attempt(denied: int, last_reply: Error | Written) -> None:
    harness, call, attempts = with_two_attempts_at_a_slow_leader()
    harness.reply(*attempts.pop(denied), Error("denied", "no"))
    assert call not in harness.done
    harness.reply(*attempts.pop(), last_reply)
    assert harness.done[call] == last_reply if isinstance(last_reply, Written) else harness.error(call).code == "denied"


def test_internal_error_of_one_attempt_leaves_the_outcome_unknown() -> None:
    harness, call, attempts = with_two_attempts_at_a_slow_leader()
    harness.reply(*attempts[0], Error("internal", "a bug"))
    harness.reply(*attempts[1], Error("denied", "no"))
    assert isinstance(harness.error(call), OutcomeUnknownError)


def test_denied_write_waits_for_the_redirect_of_its_hedged_attempt(harness: CoreHarness) -> None:
    call = harness.submit(put(), numbered=True)
    harness.registered()
    leader, first = harness.fetch_one()
    harness.advance(1.0)
    harness.reply(leader, first, Error("denied", "no"))
    harness.reply(*harness.sent[-1], Error("not-leader", "", leader))
    harness.reply(*harness.fetch_one(), Error("denied", "no"))
    assert harness.error(call).code == "denied"


def test_denied_write_waits_for_its_other_attempt_only_until_the_deadline() -> None:
    harness, call, attempts = with_two_attempts_at_a_slow_leader()
    harness.reply(*attempts[1], Error("denied", "no"))
    harness.advance(10)
    assert isinstance(harness.error(call), OutcomeUnknownError)
    assert harness.error(call).text.startswith("no response before the deadline;")
    assert harness.error(call).text.endswith("another attempt was refused: no")


def test_lost_attempt_leaves_the_outcome_unknown(harness: CoreHarness) -> None:
    call = harness.submit(put(), timeout=3, numbered=True)
    harness.registered()
    first, _ = harness.fetch_one()
    harness.core.lost(first, harness.now)
    harness.fetch()
    answered = len(harness.sent) - 1
    while call not in harness.done:
        for server, request in harness.sent[answered:]:
            answered += 1
            harness.reply(server, request, Error("no-leader", ""))
        harness.advance(0.01)
    assert isinstance(harness.error(call), OutcomeUnknownError)


def test_unknown_outcome_names_its_cause_and_the_last_refusal() -> None:
    harness = CoreHarness("a")
    call, silent = (
        harness.submit(put("1"), timeout=3, numbered=True),
        harness.submit(put("2"), timeout=3, numbered=True),
    )
    harness.registered()
    first, _ = harness.fetch()
    harness.reply(*first, Error("outcome-unknown", "leadership was lost"))
    harness.advance(0.5)
    harness.reply(*harness.sent[-1], Error("busy", "no space left"))
    harness.advance(3)
    doubt = "the write may or may not have taken effect"
    assert harness.error(call).text == f"leadership was lost; {doubt}; another attempt was refused: no space left"
    assert harness.error(silent).text == f"no response before the deadline; {doubt}"


def test_result_of_a_retry_settles_the_outcome(harness: CoreHarness) -> None:
    call = harness.submit(put(), numbered=True)
    harness.registered()
    first, _ = harness.fetch_one()
    harness.core.lost(first, harness.now)
    harness.reply(*harness.fetch_one(), Written(Failure(9, "conflict", "fence")))
    assert harness.done[call] == Written(Failure(9, "conflict", "fence"))


def test_denied_registration_fails_its_writes() -> None:
    harness = CoreHarness("a")
    call = harness.submit(put(), numbered=True)
    harness.reply(*harness.fetch_one(), Error("denied", "no"))
    assert harness.error(call).code == "denied"


def test_client_id_in_use_is_generated_again() -> None:
    """An earlier attempt to register may have succeeded without its reply arriving."""
    harness = CoreHarness("a")
    call = harness.submit(put(), numbered=True)
    server, request = harness.fetch_one()
    harness.reply(server, request, Written(Failure(9, "conflict", "in use")))
    server, again = harness.fetch_one()
    first, second = (command_decoder.decode(written(attempt).command) for attempt in (request, again))
    assert isinstance(first, RegisterClient)
    assert isinstance(second, RegisterClient)
    assert first.id != second.id
    harness.reply(server, again, Written(Done(second.id)))
    server, request = harness.fetch_one()
    assert written(request).client == second.id
    harness.reply(server, request, Written(Done(10)))
    assert harness.done == {call: Written(Done(10))}


def test_window_of_sequence_numbers_is_bounded_and_slides() -> None:
    harness = CoreHarness("a")
    for n in range(MAX_WINDOW + 10):
        harness.submit(put(str(n)), numbered=True, timeout=30)
    harness.registered()
    sent = harness.fetch()
    assert len(sent) == MAX_WINDOW
    harness.reply(*sent[5], Written(Done(9)))
    assert not harness.fetch(), "the servers would have to keep too many results"
    harness.reply(*sent[0], Written(Done(9)))
    assert written(harness.fetch_one()[1]).number == MAX_WINDOW + 1


def test_relayed_write_keeps_its_sequence_number_and_token(harness: CoreHarness) -> None:
    body = Write(put().command, 5, 6, 4)
    call = harness.submit(body, timeout=5, token="theirs")
    first, request = harness.fetch_one()
    assert (request.body, request.token) == (body, "theirs")
    harness.core.lost(first, harness.now)
    server, request = harness.fetch_one()
    assert (request.body, request.token) == (body, "theirs")
    harness.reply(server, request, Written(Failure(9, "unknown-client")))
    assert harness.done[call] == Written(Failure(9, "unknown-client")), "the original client handles it"


def test_number_of_calls_is_bounded() -> None:
    harness = CoreHarness("a", connect=False)
    for _ in range(MAX_CALLS):
        harness.submit(READ)
    with pytest.raises(BusyError):
        harness.submit(READ)
    harness.advance(10)
    harness.submit(READ)


def test_forwarded_calls_leave_quota_for_the_clients_own() -> None:
    harness = CoreHarness("a", connect=False)
    for _ in range(MAX_CALLS - OWN_CALLS):
        harness.submit(READ, timeout=5, token="theirs")
    with pytest.raises(BusyError):
        harness.submit(READ, timeout=5, token="theirs")
    harness.submit(AgentBeat("n1", "", "run"), timeout=2)


# --- server lists and keepalives ---


def row(address: str, key: str, *, leader: bool = False) -> ServerInfo:
    return ServerInfo(ServerId("n#1"), "", address, key, True, leader)


def test_server_list_is_adopted_and_refreshed() -> None:
    harness = CoreHarness("a", connect=False)
    harness.core.connected("a", harness.now)
    [send] = harness.list_requests()
    reply = Servers("c1", "test", (row("a", "key-a"), row("b", "key-b")), 5)
    harness.reply_to(send, reply)
    assert harness.core.targets == {"a": "key-a", "b": "key-b"}
    harness.tick(29)
    assert not harness.list_requests()
    harness.tick(1)
    assert harness.list_requests()


def test_server_list_without_reachable_servers_is_refreshed_soon() -> None:
    """All servers have moved. They are reached by their names, and need time to agree on their addresses."""
    harness = CoreHarness("seed", connect=False)
    harness.core.connected("seed", harness.now)

    def lists_in(seconds: int, address: str, *, leader: bool) -> int:
        count = 0
        for _ in range(10 * seconds):
            for send in harness.list_requests():
                harness.reply_to(send, Servers("c1", "test", (row(address, "key-b", leader=leader),), 5))
                count += 1
            harness.tick(0.1)
        return count

    assert 10 <= lists_in(20, "old", leader=False) <= 15
    assert lists_in(120, "old", leader=True) < 12, "the leader may be unreachable only for this client"
    lists_in(30, "new", leader=True)
    harness.core.connected("new", harness.now)
    assert lists_in(25, "new", leader=True) <= 2, "one on the new connection, and the periodic one"


def test_old_empty_or_foreign_server_list_is_ignored() -> None:
    servers = ServerList({"a": "key-a"}, random.Random(1))
    servers.connected("a")
    servers.follow(Servers("c1", "", (row("a", "key-a"), row("b", "key-b")), 5))
    for wrong in (
        Servers("c1", "", (row("x", ""),), 4),
        Servers("c2", "", (row("x", ""),), 9),
        Servers("c1", "", (), 9),
    ):
        servers.follow(wrong)
        assert servers.targets == {"a": "key-a", "b": "key-b"}


def test_server_list_with_older_statuses_is_ignored() -> None:
    servers = ServerList({"a": "key-a"}, random.Random(1))
    newer = (row("a", "key-a"), msgspec.structs.replace(row("b", "key-b"), status="critical"))
    servers.follow(Servers("c1", "", newer, 5, status_index=9))
    servers.follow(Servers("c1", "", (row("a", "key-a"), row("b", "key-b")), 5, status_index=8))
    assert servers.members == newer


def test_connection_to_a_leader_that_removes_itself_stays_until_its_reply() -> None:
    harness = CoreHarness("a", "b", connect=False)
    for address in ("a", "b"):
        harness.core.connected(address, harness.now)
    first, _ = harness.list_requests()
    call = harness.submit(RemoveServersRequest(("its name",)))
    leader, request = harness.fetch_one()
    other = "b" if leader == "a" else "a"
    without_leader = Servers("c1", "", (row(other, f"key-{other}"),), 5)
    harness.reply_to(first, without_leader)
    assert leader in harness.core.targets
    harness.reply(leader, request, Ok())
    assert harness.done[call] == Ok()
    led_by_other = Servers("c1", "", (row(other, f"key-{other}", leader=True),), 5, term=2)
    harness.core.received(other, encode_reply(Reply(0, led_by_other)), harness.now)
    assert set(harness.core.targets) == {other}


def test_seed_is_kept_until_it_has_answered_a_non_idempotent_request() -> None:
    """A join port refuses such a request, which is then retried at a client port."""
    harness = CoreHarness("join", connect=False)
    harness.core.connected("join", harness.now)
    (listing,) = harness.list_requests()
    known = Servers("c1", "", (row("a", "key-a", leader=True),), 5)
    harness.reply_to(listing, known)
    call = harness.submit(TransferRequest())
    _, request = harness.fetch_one()
    harness.core.connected("a", harness.now)
    assert set(harness.core.targets) == {"join", "a"}
    harness.reply("join", request, Error("no-leader", "they answer at their client ports"))
    assert set(harness.core.targets) == {"a"}
    harness.advance(1)
    server, request = harness.sent[-1]
    harness.reply(server, request, Ok())
    assert (server, harness.done[call]) == ("a", Ok())


class JoinPorts(CoreHarness):
    """A core with three join ports as seeds. `reported` has each port's cluster id, or "" if it is silent."""

    def __init__(self) -> None:
        super().__init__("m1", "m2", "m3", connect=False)
        self.reported = dict.fromkeys(("m1", "m2", "m3"), "old")
        self.members = {"old": 3, "new": 3, "odd": 1}
        self.round_trip = 0.0
        self._in_flight: list[tuple[float, Send, Servers]] = []
        for address in self.reported:
            self.core.connected(address, self.now)
        self.run(1)

    def run(self, seconds: int) -> str:
        """Return the cluster that the client follows."""
        for _ in range(10 * seconds):
            for send in self.list_requests():
                if name := self.reported.get(send.server, ""):
                    rows = tuple(row(f"{name}{n}", "key", leader=n == 0) for n in range(self.members[name]))
                    self._in_flight.append((self.now + self.round_trip, send, Servers(name, "test", rows, 5)))
            while self._in_flight and self._in_flight[0][0] <= self.now:
                self.reply_to(*self._in_flight.pop(0)[1:])
            self.tick(0.1)
        return self.core.servers.cluster_id


def test_remembered_cluster_is_not_left_for_a_single_foreign_server() -> None:
    harness = JoinPorts()
    harness.core.servers.cluster_id, harness.core.servers.members = "before", ()
    harness.reported = {"m1": "odd", "m2": "", "m3": ""}
    assert harness.run(60) == "before"
    harness.reported = dict.fromkeys(harness.reported, "new")
    assert harness.run(60) == "new"


@pytest.mark.parametrize("round_trip", [0, 1.2, 4])
def test_client_follows_a_rebootstrapped_cluster(round_trip: float) -> None:
    harness = JoinPorts()
    harness.round_trip = round_trip
    harness.reported |= dict.fromkeys(("m1", "m2"), "new")
    harness.reported["m3"] = ""
    assert harness.run(60) == "new"
    assert {"new0", "new1", "new2"} <= harness.core.targets.keys()
    assert [text.startswith("the cluster was bootstrapped again") for text in harness.core.warnings] == [True]


@pytest.mark.parametrize(
    "reported",
    [
        {"m1": "odd"},
        {"m1": "odd", "m2": "", "m3": ""},
        {"m1": "odd", "m2": "odd", "m3": "odd"},
        {"m1": "new", "m2": "", "m3": ""},
        {"m1": "new", "m2": "new"},
    ],
)
def test_foreign_servers_do_not_take_over_the_client(reported: dict[str, str]) -> None:
    """Servers of another cluster answer at some of the client's join addresses. The client must stay with its own
    cluster."""
    harness = JoinPorts()
    harness.reported |= reported
    assert harness.run(60) == "old"
    harness.reported = dict.fromkeys(harness.reported, "old")
    assert harness.run(60) == "old"
    assert not any("bootstrapped again" in text for text in harness.core.warnings)


def test_rejected_key_is_reported_until_its_server_connects() -> None:
    servers = ServerList({"a": "key-a", "b": "key-b"}, random.Random(1))
    for address in ("b", "gone"):
        servers.rejected(address)
    assert servers.rejecting == ["b"]
    servers.connected("b")
    assert servers.rejecting == []
    agent = ServerList({"ipc:///agent": ""}, random.Random(1))
    agent.rejected("ipc:///agent")
    assert agent.rejecting == []


def test_second_key_is_tried_after_a_rejection() -> None:
    servers = ServerList({"a": "file"}, random.Random(1), {"a": "remembered"})
    servers.rejected("a")
    assert servers.targets == {"a": "remembered"}
    servers.rejected("a")
    assert servers.targets == {"a": "file"}
    servers.connected("a")
    between = ServerInfo(ServerId("a#1"), "a", "a", "file", True, True, "next")
    servers.follow(Servers("c1", "", (between,), 5))
    assert servers.targets == {"a": "file"}
    servers.rejected("a")
    assert servers.targets == servers.known == {"a": "next"}
    servers.follow(Servers("c1", "", (between,), 5))
    assert servers.targets == {"a": "next"}, "a connection that is up stays"
    servers.follow(Servers("c1", "", (msgspec.structs.replace(between, public_key="next", next_key=""),), 6))
    servers.rejected("a")
    assert servers.targets == {"a": "next"}, "the old key is forgotten"


def test_rejected_client_fetches_new_keys_from_the_others_once() -> None:
    harness = CoreHarness("a", "b", connect=False)
    harness.core.connected("a", harness.now)
    for expected in (1, 1, 0):
        sends = harness.list_requests()
        assert len(sends) == expected
        for send in sends:
            harness.reply_to(send, Servers("c1", "", (row("a", "key-a"), row("b", "key-b")), 5))
        harness.core.rejected("b")
        harness.tick(1)


def test_list_is_fetched_again_while_the_leader_rejects_the_listed_key() -> None:
    """After a key rotation, the first list may come from a server that has not caught up."""
    harness = CoreHarness("a", "b", connect=False)
    harness.core.connected("a", harness.now)
    harness.core.rejected("b")
    harness.tick()
    for _ in range(2):
        (send,) = harness.list_requests()
        stale = Servers("c1", "", (row("a", "key-a"), row("b", "key-b", leader=True)), 5)
        harness.core.received("a", encode_reply(Reply(send.request, stale)), harness.now)
        harness.tick(1)
    harness.submit(READ)
    harness.reply(*harness.fetch_one(), Error("not-leader", "", "b"))
    harness.tick()
    assert len(harness.list_requests()) == 1


def test_seeds_are_used_while_no_listed_server_is_connected() -> None:
    servers = ServerList({"seed": "key"}, random.Random(1))
    servers.connected("seed")
    servers.follow(Servers("c1", "", (row("b", "key-b"),), 5))
    assert set(servers.targets) == {"seed", "b"}
    servers.connected("b")
    assert set(servers.targets) == {"b"}
    servers.lost("b")
    assert set(servers.targets) == {"seed", "b"}


def test_seeds_are_used_again_if_connected_servers_are_silent() -> None:
    """Servers seem connected but silent if a proxy in between has lost them."""
    harness = CoreHarness("seed", connect=False)
    harness.core.connected("seed", harness.now)
    listing = Servers("c1", "", (row("b", "key-b"),), 5)
    [first] = harness.list_requests()
    harness.reply_to(first, listing)
    harness.core.connected("b", harness.now)
    assert set(harness.core.targets) == {"b"}
    call = harness.submit(READ)
    _, request = harness.fetch_one()
    harness.tick(5)
    assert set(harness.core.targets) == {"seed", "b"}
    harness.reply("b", request, EMPTY_RESULT)
    assert harness.done[call] == EMPTY_RESULT
    assert set(harness.core.targets) == {"b"}


def test_moved_leader_is_tried_at_its_seed_address() -> None:
    """The cluster still lists the leader's old address. A client must reach the leader at its new address in order to
    report the move."""
    servers = ServerList({"a-new": "key-a", "b": "key-b"}, random.Random(1))
    for address in ("a-new", "b"):
        servers.connected(address)
    servers.follow(Servers("c1", "", (row("a-old", "key-a", leader=True), row("b", "key-b")), 5))
    assert set(servers.targets) == {"a-new", "a-old", "b"}
    assert servers.choose(0.0, leading=True, avoid="b") == "a-new"
    servers.connected("a-old")
    assert set(servers.targets) == {"a-old", "b"}


def test_client_never_bypasses_its_agent_for_the_servers() -> None:
    core = ClientCore({"ipc:///agent": ""}, 0.0, rng=random.Random(1))
    core.connected("ipc:///agent", 0.0)
    call = core.new_call(READ, 0.0, timeout=100)
    core.start(call, 0.0)
    [send] = core.take_sends(0.0)
    core.received(send.server, encode_reply(Reply(send.request, Error("not-leader", "", "10.0.0.1:8311"))), 0.0)
    for now in range(100):
        core.tick(float(now))
        assert all(decode_request(later.frame).body == READ for later in core.take_sends(float(now)))
    assert set(core.targets) == {"ipc:///agent"}
    assert not call.finished


def test_request_for_one_server_is_not_hedged(harness: CoreHarness) -> None:
    call = harness.submit(InfoRequest(), timeout=10, server="b")
    server, request = harness.fetch_one()
    assert server == "b"
    harness.advance(9.5)
    assert len(harness.sent) == 1
    harness.reply(server, request, Ok())
    assert harness.done == {call: Ok()}
    unknown = harness.submit(InfoRequest(), timeout=1, server="z")
    harness.advance(1)
    assert "z could not be reached" in harness.error(unknown).text


def test_registration_is_kept_alive_at_the_leader() -> None:
    harness = CoreHarness("a")
    harness.advance(30)
    assert not [r for _, r in harness.sent if isinstance(r.body, Keepalive)]
    harness.submit(put(), numbered=True)
    harness.registered(77)
    harness.advance(10)
    assert Keepalive(77) in [r.body for _, r in harness.sent]


# --- subscriptions ------------------------------------------------------------------------------------------------------------


def test_views_arrive_in_order_and_a_gap_resubscribes() -> None:
    harness = CoreHarness("a")
    server, request = subscribe(harness)
    harness.reply(server, request, view(request, 5, 0))
    harness.reply(server, request, view(request, 9, 5))
    assert indexes(harness) == [5, 9]
    harness.reply(server, request, view(request, 20, 15))
    assert not harness.core.take_views(), "a view after a gap was delivered"
    _, again = harness.fetch_one()
    assert again.body == Subscribe(1, KvGet("k"), CREDIT - 2), "two are unread"
    harness.reply(server, request, view(request, 21, 20))
    harness.reply(server, request, view(request, 21, 0))
    assert not harness.core.take_views(), "a view of the old subscription was delivered"
    harness.reply(server, again, view(again, 21, 0))
    assert indexes(harness) == [21]


def test_subscription_moves_when_its_connection_is_lost(harness: CoreHarness) -> None:
    first, request = subscribe(harness)
    harness.core.lost(first, harness.now)
    second, again = harness.fetch_one()
    assert second != first
    assert again.body == request.body


def moved_to_lagging_server() -> tuple[CoreHarness, str, Request]:
    """Deliver a view at index 100, and then move the subscription to a server at index 50."""
    harness = CoreHarness("a", "b")
    first, request = subscribe(harness)
    harness.reply(first, request, view(request, 100, 0))
    assert indexes(harness) == [100]
    harness.core.lost(first, harness.now)
    second, request = harness.fetch_one()
    harness.reply(second, request, view(request, 50, 0))
    assert indexes(harness) == []
    return harness, second, request


def prove_current(harness: CoreHarness) -> tuple[str, Request]:
    """Report progress until the server has proved to be current. Return the next request."""
    harness.reply(*harness.probes[-1], Ok(progress=Progress("", 2_500, 1)))
    assert not harness.fetch(), "its state is older than the last view"
    harness.advance(2)
    harness.reply(*harness.probes[-1], Ok(progress=Progress("", 0, 1)))
    return harness.fetch_one()


def test_moved_subscription_delivers_no_older_view() -> None:
    harness, server, request = moved_to_lagging_server()
    for index, previous in ((70, 50), (90, 70), (99, 90)):
        harness.reply(server, request, view(request, index, previous))
    assert indexes(harness) == []
    assert [r.body for _, r in harness.fetch()] == [Credit(1, 4)], "skipped views return their credit"
    harness.reply(server, request, view(request, 101, 99))
    assert indexes(harness) == [101]


def test_moved_subscription_restarts_once_its_server_is_current() -> None:
    harness, server, _ = moved_to_lagging_server()
    target, again = prove_current(harness)
    assert (target, again.body) == (server, Subscribe(1, KvGet("k"), CREDIT - 1))
    harness.reply(server, again, view(again, 120, 0))
    assert indexes(harness) == [120]


def test_rebootstrapped_cluster_is_trusted_once_proved_current() -> None:
    harness, server, _ = moved_to_lagging_server()
    _, again = prove_current(harness)
    harness.reply(server, again, view(again, 50, 0))
    harness.reply(server, again, view(again, 51, 50))
    assert indexes(harness) == [50, 51]


def test_subscription_moves_when_its_server_does_not_answer(harness: CoreHarness) -> None:
    first, _ = subscribe(harness)
    harness.advance(5)
    moved = [server for server, request in harness.sent if isinstance(request.body, Subscribe)]
    assert moved[0] == first
    assert moved[-1] != first


def test_subscription_stays_at_a_stale_agent_until_the_agent_loses_it() -> None:
    harness = CoreHarness("agent", agent=True)
    server, request = subscribe(harness)
    harness.reply(server, request, view(request, 5, 0))
    for _ in range(15):
        harness.advance(2)
        harness.reply(*harness.probes[-1], Ok(progress=Progress("", -1, 1, ((1, 60_000),))))
    harness.advance(2)
    assert len(harness.sent) == 1
    harness.reply(*harness.probes[-1], Ok(progress=Progress("", -1, 0)))
    assert isinstance(harness.fetch_one()[1].body, Subscribe)


def test_probe_timeout_is_three_seconds(harness: CoreHarness) -> None:
    subscribe(harness)
    harness.advance(2.9)
    harness.reply(*harness.probes[-1], Ok(progress=Progress("", 0, 1)))
    harness.advance(2)
    assert len([r for _, r in harness.sent if isinstance(r.body, Subscribe)]) == 1


def test_subscription_waits_without_servers_and_after_a_refusal() -> None:
    harness = CoreHarness("a")
    server, request = subscribe(harness)
    harness.core.lost(server, harness.now)
    assert not harness.fetch()
    harness.core.connected(server, harness.now)
    _, request = harness.fetch_one()
    harness.reply(server, request, Error("no-leader", ""))
    assert not harness.fetch()
    harness.advance(0.5)
    assert isinstance(harness.sent[-1][1].body, Subscribe)


@pytest.mark.parametrize("code", ["no-leader", "busy"])
def test_refused_subscription_goes_to_another_server(harness: CoreHarness, code: str) -> None:
    first, request = subscribe(harness)
    harness.reply(first, request, Error(code, ""))
    harness.advance(0.5)
    [(second, again)] = [sent for sent in harness.sent[1:] if isinstance(sent[1].body, Subscribe)]
    assert second != first
    assert again.body == request.body


def test_refused_subscription_backs_off_and_is_logged_once() -> None:
    harness = CoreHarness("a")
    subscribe(harness)
    answered = 0
    for _ in range(300):
        subscribes = [(server, r) for server, r in harness.sent if isinstance(r.body, Subscribe)]
        for server, request in subscribes[answered:]:
            harness.reply(server, request, Error("busy", "no more of them"))
        answered = len(subscribes)
        harness.advance(0.2)
    assert 15 <= answered <= 40
    assert sum(text.endswith("keeps being rejected: no more of them") for text in harness.core.warnings) == 1


def test_denied_subscription_ends() -> None:
    harness = CoreHarness("a")
    server, request = subscribe(harness)
    harness.reply(server, request, Error("denied", "no"))
    [(subscription, error)] = harness.core.take_views()
    assert isinstance(error, RequestError)
    assert error.code == "denied"
    assert subscription.ended
    harness.advance(60)
    assert not [r for _, r in harness.sent[1:] if isinstance(r.body, Subscribe)]


def test_credit_is_returned_only_for_consumed_views() -> None:
    harness = CoreHarness("a")
    server, request = subscribe(harness)
    for index in range(1, 9):
        harness.reply(server, request, view(request, index, index - 1))
    views = harness.core.take_views()
    assert not harness.fetch()
    for subscription, _ in views:
        harness.core.taken(subscription, harness.now)
    assert sum(r.body.credit for _, r in harness.fetch() if isinstance(r.body, Credit)) == 8


def test_slow_subscriber_gets_no_more_from_other_servers_and_resumes_when_it_reads(harness: CoreHarness) -> None:
    server, request = subscribe(harness)
    index, unread = 0, list[Subscription]()
    for _ in range(5):
        assert isinstance(request.body, Subscribe)
        for previous in [0, *range(index + 1, index + 4)][: request.body.credit]:
            index += 1
            harness.reply(server, request, view(request, index, previous))
        unread += [subscription for subscription, _ in harness.core.take_views()]
        harness.core.lost(server, harness.now)
        harness.core.connected(server, harness.now)
        [(server, request)] = [sent for sent in harness.fetch() if isinstance(sent[1].body, Subscribe)]
    assert len(unread) == CREDIT
    for subscription in unread:
        harness.core.taken(subscription, harness.now)
    assert sum(r.body.credit for _, r in harness.fetch() if isinstance(r.body, Credit)) == CREDIT


def test_subscription_whose_credit_could_not_be_sent_is_recreated() -> None:
    harness = CoreHarness("a")
    server, request = subscribe(harness)
    for index in range(1, 9):
        harness.reply(server, request, view(request, index, index - 1))
    for subscription, _ in harness.core.take_views():
        harness.core.taken(subscription, harness.now)
    for send in harness.core.take_sends(harness.now):
        harness.core.not_sent(send.request, harness.now)
    harness.advance(0.5)
    [again] = [r for _, r in harness.sent[1:] if isinstance(r.body, Subscribe)]
    harness.reply(server, again, view(again, 9, 0))
    assert indexes(harness) == [9]


def test_unsubscribe_is_retried_until_it_is_sent() -> None:
    harness = CoreHarness("a")
    server, request = subscribe(harness)
    harness.reply(server, request, view(request, 1, 0))
    [(subscription, _)] = harness.core.take_views()
    harness.core.unsubscribe(subscription, harness.now)
    for _ in range(2):
        [send] = harness.core.take_sends(harness.now)
        harness.core.not_sent(send.request, harness.now)
        harness.tick(0.5)
    assert [(to, r.body) for to, r in harness.fetch()] == [(server, Unsubscribe(subscription.number))]
    harness.advance(5)
    assert not any(isinstance(r.body, Unsubscribe) for _, r in harness.fetch())


def test_agent_listings_are_idempotent() -> None:
    assert {policy_of(body) for body in (ListLocalServices(), ListLocalChecks(), TraceQuestion(b""))} == {Policy.REPEAT}
    assert policy_of(DeregisterService("web")) is Policy.ONCE


def test_forwarded_request_inherits_the_retry_policy_of_its_body() -> None:
    assert policy_of(wrap_for_forwarding("dc2", READ)) is Policy.REPEAT
    assert policy_of(wrap_for_forwarding("dc2", put())) is Policy.ONCE
    assert policy_of(wrap_for_forwarding("dc2", Write(put().command, 7, 1))) is Policy.NUMBERED
    assert policy_of(wrap_for_forwarding("dc2", wrap_for_forwarding("dc3", READ))) is Policy.ONCE
    assert policy_of(Elsewhere("dc2", msgspec.Raw(b"\xc0"))) is Policy.ONCE


def test_client_of_a_remote_datacenter_forwards_through_local_servers() -> None:
    harness = CoreHarness("a", "b", datacenter="dc2")
    call = harness.submit(READ, timeout=10)
    server, request = harness.fetch_one()
    assert request.body == wrap_for_forwarding("dc2", READ)
    harness.reply(server, request, EMPTY_RESULT)
    assert harness.done[call] == EMPTY_RESULT
    harness.submit(put(), timeout=10, numbered=True)
    server, request = harness.fetch_one()
    assert isinstance(request.body, Elsewhere)
    inner = unwrap_forwarded(request.body)
    assert isinstance(inner, Write)
    assert isinstance(command_decoder.decode(inner.command), RegisterClient)
    harness.reply(server, request, Written(Done(7)))
    server, request = harness.fetch_one()
    assert isinstance(request.body, Elsewhere)
    assert unwrap_forwarded(request.body) == Write(put().command, 7, 1, 1)
    harness.core.lost(server, harness.now)  # the other server can forward too, and deduplication makes that safe
    other, again = harness.fetch_one()
    assert other != server
    assert again.body == request.body


@pytest.mark.parametrize(
    ("body", "server"), [(InfoRequest(), "a"), (AgentBeat("n1"), ""), (SaveRequest(), ""), (ListLocalServices(), "")]
)
def test_requests_for_one_server_or_host_are_not_forwarded(body: Body, server: str) -> None:
    harness = CoreHarness("a", datacenter="dc2")
    with pytest.raises(InvalidError, match="dc2"):
        harness.submit(body, timeout=1, server=server)
    with pytest.raises(InvalidError, match="dc2"):
        harness.core.follow(harness.core.new_subscription(KvGet("k")), harness.now)


def test_only_a_leader_subscription_moves_with_the_leader(harness: CoreHarness) -> None:
    old, new = sorted(harness.core.servers.up)
    harness.core.servers.leader = old
    for at_leader in (True, False):
        subscription = harness.core.new_subscription(KvGet("k"))
        subscription.at_leader = at_leader
        harness.core.follow(subscription, harness.now)
    assert harness.fetch()[0][0] == old
    harness.core.servers.leader = new
    harness.core.tick(harness.now)
    assert [(server, type(request.body)) for server, request in harness.fetch()] == [
        (old, Unsubscribe),
        (new, Subscribe),
    ]
