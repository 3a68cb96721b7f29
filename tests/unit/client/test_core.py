"""The core alone: a clock that the test turns, servers that are names, frames that the test answers."""

import random
import sys

import msgspec
import pytest

from coordd.client.calls import Call, Policy, policy_of
from coordd.client.core import MAX_CALLS, OWN_CALLS, ClientCore
from coordd.client.exchange import Send
from coordd.client.sequencing import MAX_WINDOW
from coordd.client.servers import ServerList
from coordd.client.subscriptions import CREDIT, Subscription
from coordd.errors import BusyError, InvalidError, NoLeaderError, OutcomeUnknownError, RequestError, TimedOutError
from coordd.messages.archive import SaveRequest
from coordd.messages.client import (
    AgentBeat,
    Body,
    Credit,
    Error,
    InfoRequest,
    Keepalive,
    Ok,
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
    View,
    Write,
    Written,
)
from coordd.messages.codec import decode_request, encode_reply, unwrap_forwarded, wrap_for_forwarding
from coordd.messages.command import Done, Failure, KvPut, RegisterClient, command_decoder
from coordd.messages.datacenter import Elsewhere
from coordd.messages.local import DeregisterService, ListLocalChecks, ListLocalServices, TraceQuestion
from coordd.messages.query import KvGet
from coordd.types import ServerId
from tests.unit.client.core_harness import EMPTY_RESULT, CoreHarness, indexes, put, subscribe, view

READ = Read(KvGet("k"))


def written(request: Request) -> Write:
    assert isinstance(request.body, Write)
    return request.body


# --- reads and deadlines ------------------------------------------------------------------------------------------------


def test_a_read_is_answered() -> None:
    harness = CoreHarness("a")
    call = harness.submit(READ)
    harness.reply(*harness.fetch_one(), EMPTY_RESULT)
    assert harness.done == {call: EMPTY_RESULT}


def test_a_request_waits_for_the_first_connection() -> None:
    harness = CoreHarness("a", connect=False)
    harness.submit(READ)
    assert not harness.fetch()
    harness.core.connected("a", harness.now)
    assert harness.fetch_one()[1].body == READ


@pytest.mark.parametrize("given_up", [True, False])
def test_call_that_ends_without_a_reachable_server_leaves_no_state(given_up: bool) -> None:
    harness = CoreHarness("a", connect=False)
    call = harness.submit(READ, timeout=3)
    if given_up:
        harness.core.cancel(call)
    harness.wait(3)
    harness.done.clear()
    alone = object()
    assert sys.getrefcount(call) == sys.getrefcount(alone), "only this function knows it"


def test_finished_deduplicated_write_is_not_kept_behind_one_with_a_later_deadline() -> None:
    harness = CoreHarness("a", connect=False)
    harness.submit(put(), timeout=3600, numbered=True)
    call = harness.submit(put(), timeout=3, numbered=True)
    harness.wait(3)
    harness.done.clear()
    alone = object()
    assert sys.getrefcount(call) == sys.getrefcount(alone), "only this function knows it"


def test_each_attempt_carries_less_time() -> None:
    harness = CoreHarness("a", "b", "c")
    harness.submit(READ, timeout=10)
    _, first = harness.fetch_one()
    assert first.budget_ms == 10_000
    harness.wait(6.0)
    budgets = [request.budget_ms for _, request in harness.sent]
    assert len(budgets) >= 3
    assert budgets == sorted(budgets, reverse=True)
    assert budgets[1] == 9_000
    assert budgets[2] == 7_000


def test_an_unanswered_read_goes_to_another_server_and_any_answer_counts() -> None:
    harness = CoreHarness("a", "b", "c")
    call = harness.submit(READ)
    first, request = harness.fetch_one()
    harness.wait(1.0)
    second, _ = harness.sent[-1]
    assert second != first
    harness.reply(first, request, EMPTY_RESULT)
    assert harness.done == {call: EMPTY_RESULT}
    harness.wait(20)
    assert len(harness.sent) == 2


def test_waiter_at_a_stalled_leader_moves_to_the_next_one_as_soon_as_it_answers() -> None:
    """Who waits for a lock would else hear of its grant when the wait is over, and have kept it from everybody until then."""
    harness = CoreHarness("a", "b")
    harness.submit(READ)
    old, request = harness.fetch_one()
    harness.reply(old, request, EMPTY_RESULT)
    body = Read(KvGet("k"), index=5, wait_ms=30_000)
    waiting = harness.submit(body, timeout=40, patience=31)
    assert harness.fetch_one()[0] == old
    harness.submit(READ)
    harness.wait(1.1)
    new, request = harness.sent[-1]
    assert new != old
    harness.reply(new, request, EMPTY_RESULT)
    server, request = harness.fetch_one()
    assert (server, request.body) == (new, body)
    harness.reply(old, harness.sent[1][1], Error("not-leader", "", new))
    assert not harness.fetch()
    harness.reply(new, request, EMPTY_RESULT)
    assert harness.done[waiting] == EMPTY_RESULT


def test_a_write_that_waits_for_a_lost_leader_goes_to_the_next_one_as_soon_as_it_answers() -> None:
    harness = CoreHarness("a", "b")
    call = harness.submit(put(), timeout=60, numbered=True)
    harness.registered()
    old, _ = harness.fetch_one()
    harness.wait(1.1)
    new, request = harness.sent[-1]
    harness.reply(new, request, Error("not-leader", ""))
    harness.wait(0.3)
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
def test_redirect_to_a_stalled_leader_tries_other_servers(body: Body) -> None:
    """The others do not know yet that it is gone."""
    harness = CoreHarness("a", "b")
    call = harness.submit(body, timeout=60, numbered=body is not READ)
    if body is not READ:
        harness.registered()
    old, _ = harness.fetch_one()
    harness.wait(1.1)
    new, request = harness.sent[-1]
    assert new != old
    harness.reply(new, request, Error("not-leader", "", old))
    harness.wait(5)
    server, request = harness.sent[-1]
    assert server == new
    harness.reply(server, request, EMPTY_RESULT if body is READ else Written(Done(9)))
    assert call in harness.done


def test_an_answer_counts_only_from_the_server_that_was_asked() -> None:
    harness = CoreHarness("a", "b")
    harness.submit(READ)
    server, request = harness.fetch_one()
    harness.reply("b" if server == "a" else "a", request, EMPTY_RESULT)
    assert not harness.done
    harness.core.received(server, b"\xc1 no frame", harness.now)
    harness.reply(server, Request(1, 999, "", 1, READ), EMPTY_RESULT)
    assert not harness.done


@pytest.mark.parametrize("body", [READ, put(), TransferRequest()])
def test_nothing_was_sent_so_it_timed_out(body: Body) -> None:
    harness = CoreHarness("a", connect=False)
    call = harness.submit(body, timeout=3)
    harness.wait(3)
    assert isinstance(harness.error(call), TimedOutError)
    assert "a" in harness.error(call).text


def test_an_unanswered_read_times_out_and_an_unanswered_write_is_unknown() -> None:
    harness = CoreHarness("a")
    read, write, operator = harness.submit(READ, 3), harness.submit(put(), 3), harness.submit(TransferRequest(), 3)
    harness.wait(3)
    assert isinstance(harness.error(read), TimedOutError)
    assert isinstance(harness.error(write), OutcomeUnknownError)
    assert isinstance(harness.error(operator), OutcomeUnknownError)


# --- whom to ask ----------------------------------------------------------------------------------------------------------


def test_the_named_leader_is_asked_at_once_and_remembered() -> None:
    harness = CoreHarness("a", "b", "c")
    harness.submit(READ)
    first, request = harness.fetch_one()
    leader = next(each for each in "abc" if each != first)
    harness.reply(first, request, Error("not-leader", "", leader))
    server, request = harness.fetch_one()
    assert server == leader
    harness.reply(server, request, EMPTY_RESULT)
    for _ in range(10):
        harness.submit(READ)
        server, request = harness.fetch_one()
        assert server == leader
        harness.reply(server, request, EMPTY_RESULT)


def test_a_leader_that_was_waited_for_is_asked_at_once() -> None:
    """However long the pauses have become meanwhile; and if it is not ready yet, it is asked again soon."""
    harness = CoreHarness("a", "b", "c")
    harness.submit(put(), timeout=10)
    server, request = harness.fetch_one()
    for _ in range(8):
        harness.reply(server, request, Error("no-leader", ""))
        harness.wait(0.26)
        server, request = harness.sent[-1]
    leader = next(each for each in "abc" if each != server)
    harness.reply(server, request, Error("not-leader", "", leader))
    server, request = harness.fetch_one()
    assert server == leader
    harness.reply(server, request, Error("busy", "catching up"))
    before = len(harness.sent)
    harness.wait(0.09)
    assert len(harness.sent) == before + 1


def test_servers_that_redirect_to_each_other_are_retried_with_backoff() -> None:
    harness = CoreHarness("a", "b")
    call = harness.submit(put(), timeout=5)
    harness.fetch()
    answered = 0
    start = harness.now
    while harness.now < start + 5 and call not in harness.done:
        for server, request in harness.sent[answered:]:
            answered += 1
            harness.reply(server, request, Error("not-leader", "", "b" if server == "a" else "a"))
        harness.fetch()
        harness.wait(0.01)
    assert 15 <= len(harness.sent) <= 80, len(harness.sent)
    assert isinstance(harness.error(call), NoLeaderError)


@pytest.mark.parametrize(
    ("code", "kind"), [("no-leader", NoLeaderError), ("busy", BusyError), ("timed-out", TimedOutError)]
)
@pytest.mark.parametrize("body", [READ, put(), TransferRequest()])
def test_a_refusal_without_effect_is_tried_on_until_the_deadline(
    code: str, kind: type[RequestError], body: Body
) -> None:
    harness = CoreHarness("a", "b")
    call = harness.submit(body, timeout=4)
    harness.fetch()
    answered = 0
    while call not in harness.done:
        for server, request in harness.sent[answered:]:
            answered += 1
            harness.reply(server, request, Error(code, "no"))
        harness.wait(0.01)
    assert answered >= 10
    error = harness.error(call)
    assert isinstance(error, kind)
    assert error.text == "no"  # an agent tells here why it can't reach the servers


def test_write_whose_registration_times_out_reports_no_leader() -> None:
    """An agent answers at the end of the time that it was given, which must not be after the write's own."""
    harness = CoreHarness("agent")
    call = harness.submit(put(), timeout=1.5, numbered=True)
    server, request = harness.fetch_one()
    assert 1000 < request.budget_ms <= 1500
    harness.wait(1.2)
    harness.reply(server, request, Error("no-leader", "no cluster has been founded"))
    harness.wait(0.3)
    error = harness.error(call)
    assert isinstance(error, NoLeaderError)
    assert error.text == "no cluster has been founded"


def test_why_the_leader_refuses_is_not_forgotten_over_a_redirection() -> None:
    harness = CoreHarness("a", "b")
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
        harness.wait(0.01)
    assert "no space" in str(harness.error(call))


def test_a_registration_is_not_waited_for_as_long_as_a_patient_write() -> None:
    harness = CoreHarness("a")
    harness.submit(put(), timeout=60, numbered=True)
    assert harness.fetch_one()[1].budget_ms == 5_000


def test_a_leader_that_we_do_not_know_makes_us_ask_for_the_list() -> None:
    harness = CoreHarness("a")
    harness.wait(5)
    harness.submit(READ)
    harness.reply(*harness.fetch_one(), Error("not-leader", "", "z"))
    harness.core.tick(harness.now)
    bodies = [decode_request(send.frame).body for send in harness.core.take_sends(harness.now)]
    assert ServersRequest() in bodies


def test_lost_connection_moves_reads_to_another_server_at_once() -> None:
    harness = CoreHarness("a", "b")
    call = harness.submit(READ)
    first, _ = harness.fetch_one()
    harness.core.lost(first, harness.now)
    second, request = harness.fetch_one()
    assert second != first
    harness.reply(second, request, EMPTY_RESULT)
    assert harness.done == {call: EMPTY_RESULT}


def test_requests_that_any_server_answers_stay_at_one() -> None:
    harness = CoreHarness("a", "b", "c")
    asked = set()
    for _ in range(20):
        harness.submit(InfoRequest())
        server, request = harness.fetch_one()
        asked.add(server)
        harness.reply(server, request, Ok())
    assert len(asked) == 1


@pytest.mark.parametrize("body", [AgentBeat("n1"), Read(KvGet("k"), "stale")], ids=["beat", "stale read"])
@pytest.mark.parametrize("code", ["no-leader", "busy"])
def test_stale_read_moves_to_another_server_after_a_refusal(body: Body, code: str) -> None:
    harness = CoreHarness("a", "b")
    harness.submit(body)
    first, request = harness.fetch_one()
    harness.reply(first, request, Error(code, "ask another"))
    harness.wait(0.1)
    second, request = harness.sent[-1]
    assert second != first
    harness.reply(second, request, Ok())
    harness.submit(body)
    assert harness.fetch_one()[0] == second, "it went back to the one that refuses"


# --- writes -----------------------------------------------------------------------------------------------------------------


def test_a_one_shot_is_not_repeated_when_it_may_have_been_taken() -> None:
    harness = CoreHarness("a", "b")
    lost, silent = harness.submit(put("lost")), harness.submit(put("silent"), timeout=30)
    for server in {server for server, _ in harness.fetch()}:
        if server != harness.sent[1][0]:
            harness.core.lost(server, harness.now)
    harness.wait(29)
    assert len(harness.sent) == 2, "sent twice"
    harness.core.lost(harness.sent[1][0], harness.now)
    harness.core.lost(harness.sent[0][0], harness.now)
    harness.fetch()
    assert isinstance(harness.error(lost), OutcomeUnknownError)
    assert isinstance(harness.error(silent), OutcomeUnknownError)


def test_a_one_shot_that_was_never_sent_is_tried_on() -> None:
    harness = CoreHarness("a", "b")
    call = harness.submit(put())
    sends = [send for send in harness.core.take_sends(harness.now) if decode_request(send.frame).body == put()]
    harness.core.not_sent(sends[0].request, harness.now)
    harness.wait(0.5)
    server, request = harness.sent[-1]
    harness.reply(server, request, Written(Done(9)))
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
    "body", [Read(KvGet("a"), index=7, wait_ms=9_000), wrap_for_forwarding("dc2", READ)], ids=["wait", "elsewhere"]
)
def test_servers_are_notified_of_an_abandoned_wait(body: Body) -> None:
    harness = CoreHarness("a")
    call, quick = harness.submit(body), harness.submit(READ)
    (server, waiting), _ = harness.fetch()
    harness.core.cancel(quick)
    assert not harness.fetch()
    harness.core.cancel(call)
    assert [(to, one.body) for to, one in harness.fetch()] == [(server, Unsubscribe(0, waiting.id))]


def test_abandoned_write_is_not_outstanding() -> None:
    harness = CoreHarness("a")
    given_up, timed_out = harness.submit(put("1"), numbered=True), harness.submit(put("2"), 2.0, numbered=True)
    harness.registered()
    harness.fetch()
    harness.core.cancel(given_up)
    harness.wait(2.0)
    assert isinstance(harness.error(timed_out), OutcomeUnknownError)
    harness.submit(put("3"), numbered=True)
    assert written(harness.fetch()[0][1]).lowest == 3


@pytest.mark.parametrize("how", ["silence", "lost", "unknown"])
def test_a_write_without_an_answer_is_sent_again_under_its_number(how: str) -> None:
    harness = CoreHarness("a", "b")
    call = harness.submit(put(), numbered=True)
    harness.registered()
    first, request = harness.fetch_one()
    if how == "lost":
        harness.core.lost(first, harness.now)
        harness.fetch()
    elif how == "unknown":
        harness.reply(first, request, Error("outcome-unknown", ""))
        harness.wait(0.5)
    else:
        harness.wait(1.0)
    second, again = harness.sent[-1]
    assert again.id != request.id
    assert (written(again).client, written(again).number) == (written(request).client, written(request).number)
    if how != "unknown":
        assert second != first
    harness.reply(second, again, Written(Done(9)))
    assert harness.done == {call: Written(Done(9))}


@pytest.mark.parametrize("where", ["result", "error"])
def test_rule_92_an_expired_registration_leaves_what_was_sent_twice_unknown(where: str) -> None:
    harness = CoreHarness("a")
    calls = [harness.submit(put(str(n)), numbered=True) for n in range(2)]
    harness.registered(77)
    sent = harness.fetch()
    harness.wait(1.0)
    unknown = Written(Failure(9, "unknown-client")) if where == "result" else Error("unknown-client", "")
    harness.reply(*sent[0], unknown)
    harness.reply(*sent[1], unknown)
    assert all(isinstance(harness.error(call), OutcomeUnknownError) for call in calls)
    assert not harness.fetch(), "sent again by itself"
    new = harness.submit(put("new"), numbered=True)
    harness.registered(88)
    server, request = harness.fetch_one()
    assert (written(request).client, written(request).number) == (88, 1)
    harness.reply(server, request, Written(Done(9)))
    assert harness.done[new] == Written(Done(9))


def test_a_write_that_was_sent_once_under_an_expired_registration_goes_out_under_the_next() -> None:
    """That attempt had no effect."""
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


def test_a_write_that_is_refused_for_long_holds_up_no_others() -> None:
    harness = CoreHarness("a")
    refused = harness.submit(put("refused"), timeout=30, numbered=True)
    harness.registered()
    harness.fetch()
    number = 0
    for _ in range(3):
        server, request = harness.sent[-1]
        assert command_decoder.decode(written(request).command) == KvPut("refused", b"v")
        harness.reply(server, request, Error("busy", "you have your share"))
        harness.submit(put("other"), numbered=True)
        server, request = harness.fetch_one()
        assert written(request).lowest == written(request).number > number, "the one that was refused is outstanding"
        number = written(request).number
        harness.reply(server, request, Written(Done(9)))
        harness.wait(0.5)
    harness.reply(*harness.sent[-1], Written(Done(9)))
    assert refused in harness.done


def test_rule_92_a_refusal_of_a_repeated_write_leaves_it_its_number() -> None:
    """The first attempt may still take effect."""
    harness = CoreHarness("a", "b")
    harness.submit(put(), timeout=30, numbered=True)
    harness.registered()
    _, first = harness.fetch_one()
    harness.wait(1.0)
    server, second = harness.sent[-1]
    assert second.id != first.id
    harness.reply(server, second, Error("busy", "it is under way"))
    harness.submit(put("other"), numbered=True)
    harness.wait(0.5)
    again = [request for _, request in harness.sent if written(request).command == put().command]
    assert len(again) == 3
    assert {written(request).number for request in again} == {1}


@pytest.mark.parametrize("code", ["denied", "busy"])
def test_without_a_registration_a_write_is_sent_once_if_that_will_do(code: str) -> None:
    harness = CoreHarness("a", "b")

    def submit(key: str) -> Call:
        return harness.submit(put(key), timeout=30, numbered=True, or_once=True)

    first = submit("first")
    harness.fetch()
    while not any(request.body == put("first") for _, request in harness.sent):
        asked, harness.sent = harness.sent, []
        for server, request in asked:
            harness.reply(server, request, Error(code, "no registration for you"))
        harness.wait(0.1)
    second = submit("second")
    assert harness.fetch()[-1][1].body == put("second"), "another registration was asked for"
    assert not {first, second} & harness.done.keys()
    harness.wait(5)
    assert [request.body for _, request in harness.sent].count(put("second")) == 1, "sent twice"


def with_an_unsent_write_of_an_expired_client() -> CoreHarness:
    """One numbered write was sent twice and the next found no room; then the answer to the first is that nobody knows the
    client."""
    harness = CoreHarness("a", "b")
    harness.submit(put("sent"), numbered=True)
    harness.registered(77)
    sent = harness.fetch_one()
    harness.wait(1.0)
    harness.submit(put("not sent"), numbered=True)
    [send] = harness.core.take_sends(harness.now)
    harness.core.not_sent(send.request, harness.now)
    harness.reply(*sent, Error("unknown-client", ""))
    return harness


def test_what_was_never_sent_gets_a_number_of_the_new_registration() -> None:
    harness = with_an_unsent_write_of_an_expired_client()
    harness.registered(88)
    harness.wait(0.5)
    assert [(written(r).client, written(r).number) for _, r in harness.sent[-1:]] == [(88, 1)]
    assert command_decoder.decode(written(harness.sent[-1][1]).command) == KvPut("not sent", b"v")


def test_rule_92_a_write_that_waits_for_its_next_number_is_not_sent_without_one() -> None:
    harness = with_an_unsent_write_of_an_expired_client()
    server, registration = harness.fetch_one()
    harness.sent.clear()
    harness.wait(0.5)  # its next attempt is due long before the registration is answered
    assert not harness.sent
    harness.reply(server, registration, Written(Done(88)))
    _, request = harness.fetch_one()
    assert (written(request).client, written(request).number) == (88, 1)


def test_a_refusal_of_a_repeated_write_does_not_say_that_the_first_had_no_effect() -> None:
    harness = CoreHarness("a", "b")
    doubtful, certain = harness.submit(put("1"), numbered=True), harness.submit(put("2"), numbered=True)
    harness.registered()
    sent = harness.fetch()
    harness.reply(*sent[1], Error("denied", ""))
    assert harness.error(certain).code == "denied"
    harness.wait(1.0)
    harness.reply(*harness.sent[-1], Error("denied", ""))
    assert isinstance(harness.error(doubtful), OutcomeUnknownError)


def test_a_lost_attempt_leaves_a_doubt_whatever_comes_after() -> None:
    harness = CoreHarness("a", "b")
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
        harness.wait(0.01)
    assert isinstance(harness.error(call), OutcomeUnknownError)


def test_an_unknown_outcome_says_where_the_doubt_comes_from_and_why_another_attempt_was_refused() -> None:
    harness = CoreHarness("a")
    call, silent = (
        harness.submit(put("1"), timeout=3, numbered=True),
        harness.submit(put("2"), timeout=3, numbered=True),
    )
    harness.registered()
    first, _ = harness.fetch()
    harness.reply(*first, Error("outcome-unknown", "leadership was lost"))
    harness.wait(0.5)
    harness.reply(*harness.sent[-1], Error("busy", "no space left"))
    harness.wait(3)
    doubt = "the write may or may not have taken effect"
    assert harness.error(call).text == f"leadership was lost; {doubt}; another attempt was refused: no space left"
    assert harness.error(silent).text == f"no response before the deadline; {doubt}"


def test_a_result_is_believed_whatever_was_in_doubt_before() -> None:
    harness = CoreHarness("a", "b")
    call = harness.submit(put(), numbered=True)
    harness.registered()
    first, _ = harness.fetch_one()
    harness.core.lost(first, harness.now)
    harness.reply(*harness.fetch_one(), Written(Failure(9, "conflict", "fence")))
    assert harness.done[call] == Written(Failure(9, "conflict", "fence"))


def test_a_denied_registration_fails_those_that_wait_for_it() -> None:
    harness = CoreHarness("a")
    call = harness.submit(put(), numbered=True)
    harness.reply(*harness.fetch_one(), Error("denied", "no"))
    assert harness.error(call).code == "denied"


def test_client_id_in_use_is_generated_again() -> None:
    """An earlier attempt to register got through and its answer was lost; nobody need see it."""
    harness = CoreHarness("a")
    call = harness.submit(put(), numbered=True)
    server, request = harness.fetch_one()
    harness.reply(server, request, Written(Failure(9, "conflict", "in use")))
    server, again = harness.fetch_one()
    first, second = (command_decoder.decode(written(each).command) for each in (request, again))
    assert isinstance(first, RegisterClient)
    assert isinstance(second, RegisterClient)
    assert first.id != second.id
    harness.reply(server, again, Written(Done(second.id)))
    server, request = harness.fetch_one()
    assert written(request).client == second.id
    harness.reply(server, request, Written(Done(10)))
    assert harness.done == {call: Written(Done(10))}


def test_the_window_of_numbers_is_bounded_and_moves_on() -> None:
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


def test_a_passed_on_write_keeps_its_number_and_its_token() -> None:
    harness = CoreHarness("a", "b")
    body = Write(put().command, 5, 6, 4)
    call = harness.submit(body, timeout=5, token="theirs")
    first, request = harness.fetch_one()
    assert (request.body, request.token) == (body, "theirs")
    harness.core.lost(first, harness.now)
    server, request = harness.fetch_one()
    assert (request.body, request.token) == (body, "theirs")
    harness.reply(server, request, Written(Failure(9, "unknown-client")))
    assert harness.done[call] == Written(Failure(9, "unknown-client")), "it is for its own client to deal with"


def test_the_number_of_calls_is_bounded() -> None:
    harness = CoreHarness("a", connect=False)
    for _ in range(MAX_CALLS):
        harness.submit(READ)
    with pytest.raises(BusyError):
        harness.submit(READ)
    harness.wait(10)
    harness.submit(READ)


def test_forwarded_calls_leave_quota_for_the_clients_own() -> None:
    harness = CoreHarness("a", connect=False)
    for _ in range(MAX_CALLS - OWN_CALLS):
        harness.submit(READ, timeout=5, token="theirs")
    with pytest.raises(BusyError):
        harness.submit(READ, timeout=5, token="theirs")
    harness.submit(AgentBeat("n1", "", "run"), timeout=2)


# --- upkeep -----------------------------------------------------------------------------------------------------------------


def asked_for_list(harness: CoreHarness) -> list[Send]:
    return [
        send for send in harness.core.take_sends(harness.now) if decode_request(send.frame).body == ServersRequest()
    ]


def row(address: str, key: str, *, leader: bool = False) -> ServerInfo:
    return ServerInfo(ServerId("n#1"), "", address, key, True, leader)


def test_the_list_of_servers_is_followed() -> None:
    harness = CoreHarness("a", connect=False)
    harness.core.connected("a", harness.now)
    [send] = asked_for_list(harness)
    reply = Servers("c1", "test", (row("a", "key-a"), row("b", "key-b")), 5)
    harness.core.received(send.server, encode_reply(Reply(send.request, reply)), harness.now)
    assert harness.core.targets == {"a": "key-a", "b": "key-b"}
    harness.now += 29
    harness.core.tick(harness.now)
    assert not asked_for_list(harness)
    harness.now += 1
    harness.core.tick(harness.now)
    assert asked_for_list(harness)


def test_server_list_without_reachable_servers_is_refreshed_soon() -> None:
    """All servers have moved. They are found by their names, and need a while to agree on where they are."""
    harness = CoreHarness("seed", connect=False)
    harness.core.connected("seed", harness.now)

    def lists_in(seconds: int, address: str, *, leader: bool) -> int:
        count = 0
        for _ in range(10 * seconds):
            for send in asked_for_list(harness):
                reply = Reply(send.request, Servers("c1", "test", (row(address, "key-b", leader=leader),), 5))
                harness.core.received(send.server, encode_reply(reply), harness.now)
                count += 1
            harness.now += 0.1
            harness.core.tick(harness.now)
        return count

    assert 10 <= lists_in(20, "old", leader=False) <= 15
    assert lists_in(120, "old", leader=True) < 12, "perhaps this client reaches no other one"
    lists_in(30, "new", leader=True)
    harness.core.connected("new", harness.now)
    assert lists_in(25, "new", leader=True) <= 1


def test_a_list_that_is_old_empty_or_foreign_is_not_followed() -> None:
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


def test_a_leader_that_removes_itself_is_listened_to_until_it_has_answered() -> None:
    harness = CoreHarness("a", "b", connect=False)
    for address in ("a", "b"):
        harness.core.connected(address, harness.now)
    (first,) = asked_for_list(harness)
    call = harness.submit(RemoveServersRequest(("its name",)))
    leader, request = harness.fetch_one()
    other = "b" if leader == "a" else "a"
    without_leader = Servers("c1", "", (row(other, f"key-{other}"),), 5)
    harness.core.received(first.server, encode_reply(Reply(first.request, without_leader)), harness.now)
    assert leader in harness.core.targets
    harness.reply(leader, request, Ok())
    assert harness.done[call] == Ok()
    harness.now += 1
    harness.core.tick(harness.now)
    (second,) = asked_for_list(harness)
    harness.core.received(second.server, encode_reply(Reply(second.request, without_leader)), harness.now)
    assert set(harness.core.targets) == {other}


def test_a_first_address_is_kept_until_it_has_answered_what_must_not_be_repeated() -> None:
    """The port where servers meet refuses such a request, and it goes on at a client port."""
    harness = CoreHarness("meeting", connect=False)
    harness.core.connected("meeting", harness.now)
    (listing,) = asked_for_list(harness)
    known = Servers("c1", "", (row("a", "key-a", leader=True),), 5)
    harness.core.received(listing.server, encode_reply(Reply(listing.request, known)), harness.now)
    call = harness.submit(TransferRequest())
    _, request = harness.fetch_one()
    harness.core.connected("a", harness.now)
    assert set(harness.core.targets) == {"meeting", "a"}
    harness.reply("meeting", request, Error("no-leader", "they answer at their client ports"))
    assert set(harness.core.targets) == {"a"}
    harness.wait(1)
    server, request = harness.sent[-1]
    harness.reply(server, request, Ok())
    assert (server, harness.done[call]) == ("a", Ok())


class Sites(CoreHarness):
    """Three addresses where servers meet. Each says to which cluster it belongs, or nothing."""

    def __init__(self) -> None:
        super().__init__("m1", "m2", "m3", connect=False)
        self.says = dict.fromkeys(("m1", "m2", "m3"), "old")
        self.members = {"old": 3, "new": 3, "odd": 1}
        for address in self.says:
            self.core.connected(address, self.now)
        self.run(1)

    def run(self, seconds: int) -> str:
        """Return the cluster that the client follows."""
        for _ in range(10 * seconds):
            for send in asked_for_list(self):
                if name := self.says.get(send.server, ""):
                    rows = tuple(row(f"{name}{n}", "key", leader=n == 0) for n in range(self.members[name]))
                    reply = Reply(send.request, Servers(name, "test", rows, 5))
                    self.core.received(send.server, encode_reply(reply), self.now)
            self.now += 0.1
            self.core.tick(self.now)
        return self.core.servers.cluster_id


def test_a_client_that_remembers_its_cluster_is_not_led_away_at_its_start() -> None:
    harness = Sites()
    harness.core.servers.cluster_id, harness.core.servers.members = "before", ()
    harness.says = {"m1": "odd", "m2": "", "m3": ""}
    assert harness.run(60) == "before"
    harness.says = dict.fromkeys(harness.says, "new")
    assert harness.run(60) == "new"


def test_client_follows_a_rebootstrapped_cluster() -> None:
    harness = Sites()
    harness.says |= dict.fromkeys(("m1", "m2"), "new")
    harness.says["m3"] = ""
    assert harness.run(60) == "new"
    assert {"new0", "new1", "new2"} <= harness.core.targets.keys()
    assert [text.startswith("the cluster was bootstrapped again") for text in harness.core.complaints] == [True]


@pytest.mark.parametrize(
    "says",
    [
        {"m1": "odd"},
        {"m1": "odd", "m2": "", "m3": ""},
        {"m1": "odd", "m2": "odd", "m3": "odd"},
        {"m1": "new", "m2": "", "m3": ""},
        {"m1": "new", "m2": "new"},
    ],
)
def test_servers_of_another_cluster_do_not_lead_away_from_ones_own(says: dict[str, str]) -> None:
    """One that was founded alone, one that speaks for a whole cluster, and several while the own one still answers."""
    harness = Sites()
    harness.says |= says
    assert harness.run(60) == "old"
    harness.says = dict.fromkeys(harness.says, "old")
    assert harness.run(60) == "old"
    assert not any("bootstrapped again" in text for text in harness.core.complaints)


def test_a_key_is_doubted_until_its_server_is_up() -> None:
    servers = ServerList({"a": "key-a", "b": "key-b"}, random.Random(1))
    for address in ("b", "gone"):
        servers.rejected(address)
    assert servers.rejecting == ["b"]
    servers.connected("b")
    assert servers.rejecting == []
    agent = ServerList({"ipc:///agent": ""}, random.Random(1))
    agent.rejected("ipc:///agent")
    assert agent.rejecting == []


def test_where_one_of_two_keys_is_rejected_the_other_is_tried() -> None:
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
        asked = asked_for_list(harness)
        assert len(asked) == expected
        for send in asked:
            reply = Reply(send.request, Servers("c1", "", (row("a", "key-a"), row("b", "key-b")), 5))
            harness.core.received(send.server, encode_reply(reply), harness.now)
        harness.core.rejected("b")
        harness.now += 1
        harness.core.tick(harness.now)


def test_list_is_fetched_again_while_the_leader_rejects_the_listed_key() -> None:
    """After a key rotation, the first list may come from a server that has not caught up."""
    harness = CoreHarness("a", "b", connect=False)
    harness.core.connected("a", harness.now)
    harness.core.rejected("b")
    harness.core.tick(harness.now)
    for _ in range(2):
        (send,) = asked_for_list(harness)
        stale = Servers("c1", "", (row("a", "key-a"), row("b", "key-b", leader=True)), 5)
        harness.core.received("a", encode_reply(Reply(send.request, stale)), harness.now)
        harness.now += 1
        harness.core.tick(harness.now)
    harness.submit(READ)
    harness.reply(*harness.fetch_one(), Error("not-leader", "", "b"))
    harness.core.tick(harness.now)
    assert len(asked_for_list(harness)) == 1


def test_first_addresses_stay_in_reserve() -> None:
    servers = ServerList({"seed": "key"}, random.Random(1))
    servers.connected("seed")
    servers.follow(Servers("c1", "", (row("b", "key-b"),), 5))
    assert set(servers.targets) == {"seed", "b"}
    servers.connected("b")
    assert set(servers.targets) == {"b"}
    servers.lost("b")
    assert set(servers.targets) == {"seed", "b"}


def test_first_addresses_are_used_again_when_the_listed_ones_are_connected_and_silent() -> None:
    """As behind a forwarder that has lost the servers."""
    harness = CoreHarness("seed", connect=False)
    harness.core.connected("seed", harness.now)
    listing = Servers("c1", "", (row("b", "key-b"),), 5)
    [first] = asked_for_list(harness)
    harness.core.received(first.server, encode_reply(Reply(first.request, listing)), harness.now)
    harness.core.connected("b", harness.now)
    assert set(harness.core.targets) == {"b"}
    call = harness.submit(READ)
    _, request = harness.fetch_one()
    harness.now += 5
    harness.core.tick(harness.now)
    assert set(harness.core.targets) == {"seed", "b"}
    harness.reply("b", request, EMPTY_RESULT)
    assert harness.done[call] == EMPTY_RESULT
    assert set(harness.core.targets) == {"b"}


def test_a_leader_that_has_moved_is_sought_where_it_was_first() -> None:
    """The servers learn of a move from a client, who must reach it for that."""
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
        assert all(decode_request(each.frame).body == READ for each in core.take_sends(float(now)))
    assert set(core.targets) == {"ipc:///agent"}
    assert not call.finished


def test_a_server_that_is_asked_alone_gets_all_the_time() -> None:
    harness = CoreHarness("a", "b")
    call = harness.submit(InfoRequest(), timeout=10, server="b")
    server, request = harness.fetch_one()
    assert server == "b"
    harness.wait(9.5)
    assert len(harness.sent) == 1
    harness.reply(server, request, Ok())
    assert harness.done == {call: Ok()}
    stranger = harness.submit(InfoRequest(), timeout=1, server="z")
    harness.wait(1)
    assert "z could not be reached" in harness.error(stranger).text


def test_a_registration_is_kept_alive_at_the_leader() -> None:
    harness = CoreHarness("a")
    harness.wait(30)
    assert not [r for _, r in harness.sent if isinstance(r.body, Keepalive)]
    harness.submit(put(), numbered=True)
    harness.registered(77)
    harness.wait(10)
    assert Keepalive(77) in [r.body for _, r in harness.sent]


# --- subscriptions ------------------------------------------------------------------------------------------------------------


def test_views_arrive_in_order_and_a_gap_resubscribes() -> None:
    harness = CoreHarness("a")
    server, request = subscribe(harness)
    harness.reply(server, request, view(request, 5, 0))
    harness.reply(server, request, view(request, 9, 5))
    assert [each.index for _, each in harness.core.take_views() if isinstance(each, View)] == [5, 9]
    harness.reply(server, request, view(request, 20, 15))
    assert not harness.core.take_views(), "a view with a gap was given on"
    _, again = harness.fetch_one()
    assert again.body == Subscribe(1, KvGet("k"), CREDIT - 2), "two are unread"
    harness.reply(server, request, view(request, 21, 20))
    harness.reply(server, request, view(request, 21, 0))
    assert not harness.core.take_views(), "a view of the stretch with the gap was given on"
    harness.reply(server, again, view(again, 21, 0))
    assert [each.index for _, each in harness.core.take_views() if isinstance(each, View)] == [21]


def test_a_subscription_moves_when_its_connection_is_lost() -> None:
    harness = CoreHarness("a", "b")
    first, request = subscribe(harness)
    harness.core.lost(first, harness.now)
    second, again = harness.fetch_one()
    assert second != first
    assert again.body == request.body


def moved_to_one_that_lags() -> tuple[CoreHarness, str, Request]:
    """A view of index 100 was shown; the next server has only 50."""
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
    """Confirm probes as an older server does, until it has proved to be current. Return the next request."""
    for _ in range(3):
        harness.reply(*harness.probes[-1], Ok())
        assert not harness.fetch(), "its state may be 5 s old"
        harness.wait(2)
    harness.reply(*harness.probes[-1], Ok())
    return harness.fetch_one()


def test_a_subscriber_that_moves_is_not_shown_an_older_state() -> None:
    harness, server, request = moved_to_one_that_lags()
    for index, previous in ((70, 50), (90, 70), (99, 90)):
        harness.reply(server, request, view(request, index, previous))
    assert indexes(harness) == []
    assert [r.body for _, r in harness.fetch()] == [Credit(1, 4)], "what is not shown uses up no credit"
    harness.reply(server, request, view(request, 101, 99))
    assert indexes(harness) == [101]


def test_a_subscriber_hears_when_the_server_has_caught_up_though_nothing_changes() -> None:
    harness, server, _ = moved_to_one_that_lags()
    asked, again = prove_current(harness)
    assert (asked, again.body) == (server, Subscribe(1, KvGet("k"), CREDIT - 1))
    harness.reply(server, again, view(again, 120, 0))
    assert indexes(harness) == [120]


def test_rebootstrapped_cluster_is_trusted_once_proved_current() -> None:
    harness, server, _ = moved_to_one_that_lags()
    _, again = prove_current(harness)
    harness.reply(server, again, view(again, 50, 0))
    harness.reply(server, again, view(again, 51, 50))
    assert indexes(harness) == [50, 51]


def test_a_subscription_moves_when_its_server_does_not_answer() -> None:
    harness = CoreHarness("a", "b")
    first, _ = subscribe(harness)
    harness.wait(5)
    moved = [server for server, request in harness.sent if isinstance(request.body, Subscribe)]
    assert moved[0] == first
    assert moved[-1] != first


def test_an_agent_that_can_not_vouch_for_its_state_keeps_the_subscriptions_until_it_has_lost_them() -> None:
    harness = CoreHarness("agent", agent=True)
    server, request = subscribe(harness)
    harness.reply(server, request, view(request, 5, 0))
    for _ in range(15):
        harness.wait(2)
        harness.reply(*harness.probes[-1], Error("no-leader", "no server can be reached"))
    harness.wait(0.5)
    assert len(harness.sent) == 1
    harness.reply(*harness.probes[-1], Error("not-found", "subscribe again"))
    assert isinstance(harness.fetch_one()[1].body, Subscribe)


def test_a_server_has_three_seconds_to_say_that_it_is_there() -> None:
    harness = CoreHarness("a", "b")
    subscribe(harness)
    harness.wait(2.9)
    harness.reply(*harness.probes[-1], Ok())
    harness.wait(2)
    assert len([r for _, r in harness.sent if isinstance(r.body, Subscribe)]) == 1


def test_a_subscription_waits_without_servers_and_after_a_refusal() -> None:
    harness = CoreHarness("a")
    server, request = subscribe(harness)
    harness.core.lost(server, harness.now)
    assert not harness.fetch()
    harness.core.connected(server, harness.now)
    _, request = harness.fetch_one()
    harness.reply(server, request, Error("no-leader", ""))
    assert not harness.fetch()
    harness.wait(0.5)
    assert isinstance(harness.sent[-1][1].body, Subscribe)


@pytest.mark.parametrize("code", ["no-leader", "busy"])
def test_a_refused_subscription_goes_to_another_server(code: str) -> None:
    harness = CoreHarness("a", "b")
    first, request = subscribe(harness)
    harness.reply(first, request, Error(code, ""))
    harness.wait(0.5)
    [(second, again)] = [each for each in harness.sent[1:] if isinstance(each[1].body, Subscribe)]
    assert second != first
    assert again.body == request.body


def test_refused_subscription_backs_off_and_is_logged_once() -> None:
    harness = CoreHarness("a")
    subscribe(harness)
    answered = 0
    for _ in range(300):
        asked = [(server, r) for server, r in harness.sent if isinstance(r.body, Subscribe)]
        for server, request in asked[answered:]:
            harness.reply(server, request, Error("busy", "no more of them"))
        answered = len(asked)
        harness.wait(0.2)
    assert 15 <= answered <= 40
    assert [text.endswith("keeps being rejected: no more of them") for text in harness.core.complaints] == [True]


def test_a_denied_subscription_ends() -> None:
    harness = CoreHarness("a")
    server, request = subscribe(harness)
    harness.reply(server, request, Error("denied", "no"))
    [(subscription, error)] = harness.core.take_views()
    assert isinstance(error, RequestError)
    assert error.code == "denied"
    assert subscription.ended
    harness.wait(60)
    assert not [r for _, r in harness.sent[1:] if isinstance(r.body, Subscribe)]


def test_credit_is_given_back_only_for_what_was_taken() -> None:
    harness = CoreHarness("a")
    server, request = subscribe(harness)
    for index in range(1, 9):
        harness.reply(server, request, view(request, index, index - 1))
    views = harness.core.take_views()
    assert not harness.fetch()
    for subscription, _ in views:
        harness.core.taken(subscription, harness.now)
    assert sum(r.body.credit for _, r in harness.fetch() if isinstance(r.body, Credit)) == 8


def test_slow_subscriber_gets_no_more_from_other_servers_and_resumes_when_it_reads() -> None:
    harness = CoreHarness("a", "b")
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
        [(server, request)] = [each for each in harness.fetch() if isinstance(each[1].body, Subscribe)]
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
    harness.wait(0.5)
    [again] = [r for _, r in harness.sent[1:] if isinstance(r.body, Subscribe)]
    harness.reply(server, again, view(again, 9, 0))
    assert [each.index for _, each in harness.core.take_views() if isinstance(each, View)] == [9]


def test_unsubscribe_is_retried_until_it_is_sent() -> None:
    harness = CoreHarness("a")
    server, request = subscribe(harness)
    harness.reply(server, request, view(request, 1, 0))
    [(subscription, _)] = harness.core.take_views()
    harness.core.unsubscribe(subscription, harness.now)
    for _ in range(2):
        [send] = harness.core.take_sends(harness.now)
        harness.core.not_sent(send.request, harness.now)
        harness.now += 0.5
        harness.core.tick(harness.now)
    assert [(to, r.body) for to, r in harness.fetch()] == [(server, Unsubscribe(subscription.number))]
    harness.wait(5)
    assert not any(isinstance(r.body, Unsubscribe) for _, r in harness.fetch())


def test_lists_of_the_agent_change_nothing() -> None:
    """One whose answer is lost is no write that may have taken effect."""
    assert {policy_of(one) for one in (ListLocalServices(), ListLocalChecks(), TraceQuestion(b""))} == {Policy.REPEAT}
    assert policy_of(DeregisterService("web")) is Policy.ONCE


def test_a_request_to_another_datacenter_is_repeated_only_if_the_one_in_it_may_be() -> None:
    assert policy_of(wrap_for_forwarding("dc2", READ)) is Policy.REPEAT
    assert policy_of(wrap_for_forwarding("dc2", put())) is Policy.ONCE
    assert policy_of(wrap_for_forwarding("dc2", Write(put().command, 7, 1))) is Policy.NUMBERED
    assert policy_of(wrap_for_forwarding("dc2", wrap_for_forwarding("dc3", READ))) is Policy.ONCE
    assert policy_of(Elsewhere("dc2", msgspec.Raw(b"\xc0"))) is Policy.ONCE


def test_a_client_of_another_datacenter_asks_it_through_the_servers_here() -> None:
    """Reads, the registration and numbered writes cross. The list of servers is that of here, since these are asked."""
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
    harness.core.lost(server, harness.now)  # the other server has a way there, too, and the number makes it safe
    other, again = harness.fetch_one()
    assert other != server
    assert again.body == request.body


@pytest.mark.parametrize(
    ("body", "server"), [(InfoRequest(), "a"), (AgentBeat("n1"), ""), (SaveRequest(), ""), (ListLocalServices(), "")]
)
def test_what_belongs_to_one_server_or_host_does_not_cross(body: Body, server: str) -> None:
    harness = CoreHarness("a", datacenter="dc2")
    with pytest.raises(InvalidError, match="dc2"):
        harness.submit(body, timeout=1, server=server)
    with pytest.raises(InvalidError, match="dc2"):
        harness.core.follow(harness.core.new_subscription(KvGet("k")), harness.now)
