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
from tests.unit.client.core_harness import FOUND, World, indexes, put, subscribe, view

READ = Read(KvGet("k"))


def written(request: Request) -> Write:
    assert isinstance(request.body, Write)
    return request.body


# --- reads and deadlines ------------------------------------------------------------------------------------------------


def test_a_read_is_answered() -> None:
    world = World("a")
    call = world.submit(READ)
    world.reply(*world.one(), FOUND)
    assert world.done == {call: FOUND}


def test_a_request_waits_for_the_first_connection() -> None:
    world = World("a", connect=False)
    world.submit(READ)
    assert not world.fetch()
    world.core.connected("a", world.now)
    assert world.one()[1].body == READ


@pytest.mark.parametrize("given_up", [True, False])
def test_call_that_ends_without_a_reachable_server_leaves_no_state(given_up: bool) -> None:
    world = World("a", connect=False)
    call = world.submit(READ, timeout=3)
    if given_up:
        world.core.cancel(call)
    world.wait(3)
    world.done.clear()
    alone = object()
    assert sys.getrefcount(call) == sys.getrefcount(alone), "only this function knows it"


def test_finished_deduplicated_write_is_not_kept_behind_one_with_a_later_deadline() -> None:
    world = World("a", connect=False)
    world.submit(put(), timeout=3600, numbered=True)
    call = world.submit(put(), timeout=3, numbered=True)
    world.wait(3)
    world.done.clear()
    alone = object()
    assert sys.getrefcount(call) == sys.getrefcount(alone), "only this function knows it"


def test_each_attempt_carries_less_time() -> None:
    world = World("a", "b", "c")
    world.submit(READ, timeout=10)
    _, first = world.one()
    assert first.budget_ms == 10_000
    world.wait(6.0)
    budgets = [request.budget_ms for _, request in world.sent]
    assert len(budgets) >= 3
    assert budgets == sorted(budgets, reverse=True)
    assert budgets[1] == 9_000
    assert budgets[2] == 7_000


def test_an_unanswered_read_goes_to_another_server_and_any_answer_counts() -> None:
    world = World("a", "b", "c")
    call = world.submit(READ)
    first, request = world.one()
    world.wait(1.0)
    second, _ = world.sent[-1]
    assert second != first
    world.reply(first, request, FOUND)
    assert world.done == {call: FOUND}
    world.wait(20)
    assert len(world.sent) == 2


def test_waiter_at_a_stalled_leader_moves_to_the_next_one_as_soon_as_it_answers() -> None:
    """Who waits for a lock would else hear of its grant when the wait is over, and have kept it from everybody until then."""
    world = World("a", "b")
    world.submit(READ)
    old, request = world.one()
    world.reply(old, request, FOUND)
    body = Read(KvGet("k"), index=5, wait_ms=30_000)
    waiting = world.submit(body, timeout=40, patience=31)
    assert world.one()[0] == old
    world.submit(READ)
    world.wait(1.1)
    new, request = world.sent[-1]
    assert new != old
    world.reply(new, request, FOUND)
    server, request = world.one()
    assert (server, request.body) == (new, body)
    world.reply(old, world.sent[1][1], Error("not-leader", "", new))
    assert not world.fetch()
    world.reply(new, request, FOUND)
    assert world.done[waiting] == FOUND


def test_a_write_that_waits_for_a_lost_leader_goes_to_the_next_one_as_soon_as_it_answers() -> None:
    world = World("a", "b")
    call = world.submit(put(), timeout=60, numbered=True)
    world.registered()
    old, _ = world.one()
    world.wait(1.1)
    new, request = world.sent[-1]
    world.reply(new, request, Error("not-leader", ""))
    world.wait(0.3)
    assert (new, world.sent[-1][0]) == ("b" if old == "a" else "a", old)
    world.submit(READ)
    server, request = world.one()
    assert server == new
    world.reply(server, request, FOUND)
    server, request = world.one()
    assert (server, written(request).number) == (new, 1)
    world.reply(server, request, Written(Done(9)))
    assert call in world.done


@pytest.mark.parametrize("body", [READ, put()])
def test_redirect_to_a_stalled_leader_tries_other_servers(body: Body) -> None:
    """The others do not know yet that it is gone."""
    world = World("a", "b")
    call = world.submit(body, timeout=60, numbered=body is not READ)
    if body is not READ:
        world.registered()
    old, _ = world.one()
    world.wait(1.1)
    new, request = world.sent[-1]
    assert new != old
    world.reply(new, request, Error("not-leader", "", old))
    world.wait(5)
    server, request = world.sent[-1]
    assert server == new
    world.reply(server, request, FOUND if body is READ else Written(Done(9)))
    assert call in world.done


def test_an_answer_counts_only_from_the_server_that_was_asked() -> None:
    world = World("a", "b")
    world.submit(READ)
    server, request = world.one()
    world.reply("b" if server == "a" else "a", request, FOUND)
    assert not world.done
    world.core.received(server, b"\xc1 no frame", world.now)
    world.reply(server, Request(1, 999, "", 1, READ), FOUND)
    assert not world.done


@pytest.mark.parametrize("body", [READ, put(), TransferRequest()])
def test_nothing_was_sent_so_it_timed_out(body: Body) -> None:
    world = World("a", connect=False)
    call = world.submit(body, timeout=3)
    world.wait(3)
    assert isinstance(world.error(call), TimedOutError)
    assert "a" in world.error(call).text


def test_an_unanswered_read_times_out_and_an_unanswered_write_is_unknown() -> None:
    world = World("a")
    read, write, operator = world.submit(READ, 3), world.submit(put(), 3), world.submit(TransferRequest(), 3)
    world.wait(3)
    assert isinstance(world.error(read), TimedOutError)
    assert isinstance(world.error(write), OutcomeUnknownError)
    assert isinstance(world.error(operator), OutcomeUnknownError)


# --- whom to ask ----------------------------------------------------------------------------------------------------------


def test_the_named_leader_is_asked_at_once_and_remembered() -> None:
    world = World("a", "b", "c")
    world.submit(READ)
    first, request = world.one()
    leader = next(each for each in "abc" if each != first)
    world.reply(first, request, Error("not-leader", "", leader))
    server, request = world.one()
    assert server == leader
    world.reply(server, request, FOUND)
    for _ in range(10):
        world.submit(READ)
        server, request = world.one()
        assert server == leader
        world.reply(server, request, FOUND)


def test_a_leader_that_was_waited_for_is_asked_at_once() -> None:
    """However long the pauses have become meanwhile; and if it is not ready yet, it is asked again soon."""
    world = World("a", "b", "c")
    world.submit(put(), timeout=10)
    server, request = world.one()
    for _ in range(8):
        world.reply(server, request, Error("no-leader", ""))
        world.wait(0.26)
        server, request = world.sent[-1]
    leader = next(each for each in "abc" if each != server)
    world.reply(server, request, Error("not-leader", "", leader))
    server, request = world.one()
    assert server == leader
    world.reply(server, request, Error("busy", "catching up"))
    before = len(world.sent)
    world.wait(0.09)
    assert len(world.sent) == before + 1


def test_servers_that_redirect_to_each_other_are_retried_with_backoff() -> None:
    world = World("a", "b")
    call = world.submit(put(), timeout=5)
    world.fetch()
    answered = 0
    start = world.now
    while world.now < start + 5 and call not in world.done:
        for server, request in world.sent[answered:]:
            answered += 1
            world.reply(server, request, Error("not-leader", "", "b" if server == "a" else "a"))
        world.fetch()
        world.wait(0.01)
    assert 15 <= len(world.sent) <= 80, len(world.sent)
    assert isinstance(world.error(call), NoLeaderError)


@pytest.mark.parametrize(
    ("code", "kind"), [("no-leader", NoLeaderError), ("busy", BusyError), ("timed-out", TimedOutError)]
)
@pytest.mark.parametrize("body", [READ, put(), TransferRequest()])
def test_a_refusal_without_effect_is_tried_on_until_the_deadline(
    code: str, kind: type[RequestError], body: Body
) -> None:
    world = World("a", "b")
    call = world.submit(body, timeout=4)
    world.fetch()
    answered = 0
    while call not in world.done:
        for server, request in world.sent[answered:]:
            answered += 1
            world.reply(server, request, Error(code, "no"))
        world.wait(0.01)
    assert answered >= 10
    error = world.error(call)
    assert isinstance(error, kind)
    assert error.text == "no"  # an agent tells here why it can't reach the servers


def test_write_whose_registration_times_out_reports_no_leader() -> None:
    """An agent answers at the end of the time that it was given, which must not be after the write's own."""
    world = World("agent")
    call = world.submit(put(), timeout=1.5, numbered=True)
    server, request = world.one()
    assert 1000 < request.budget_ms <= 1500
    world.wait(1.2)
    world.reply(server, request, Error("no-leader", "no cluster has been founded"))
    world.wait(0.3)
    error = world.error(call)
    assert isinstance(error, NoLeaderError)
    assert error.text == "no cluster has been founded"


def test_why_the_leader_refuses_is_not_forgotten_over_a_redirection() -> None:
    world = World("a", "b")
    call = world.submit(put(), timeout=4)
    world.fetch()
    answered = 0
    while call not in world.done:
        for server, request in world.sent[answered:]:
            answered += 1
            other = "a" if server == "b" else "b"
            world.reply(server, request, Error("not-leader", "", other) if answered > 1 else Error("busy", "no space"))
        world.wait(0.01)
    assert "no space" in str(world.error(call))


def test_a_registration_is_not_waited_for_as_long_as_a_patient_write() -> None:
    world = World("a")
    world.submit(put(), timeout=60, numbered=True)
    assert world.one()[1].budget_ms == 5_000


def test_a_leader_that_we_do_not_know_makes_us_ask_for_the_list() -> None:
    world = World("a")
    world.wait(5)
    world.submit(READ)
    world.reply(*world.one(), Error("not-leader", "", "z"))
    world.core.tick(world.now)
    bodies = [decode_request(send.frame).body for send in world.core.take_sends(world.now)]
    assert ServersRequest() in bodies


def test_lost_connection_moves_reads_to_another_server_at_once() -> None:
    world = World("a", "b")
    call = world.submit(READ)
    first, _ = world.one()
    world.core.lost(first, world.now)
    second, request = world.one()
    assert second != first
    world.reply(second, request, FOUND)
    assert world.done == {call: FOUND}


def test_requests_that_any_server_answers_stay_at_one() -> None:
    world = World("a", "b", "c")
    asked = set()
    for _ in range(20):
        world.submit(InfoRequest())
        server, request = world.one()
        asked.add(server)
        world.reply(server, request, Ok())
    assert len(asked) == 1


@pytest.mark.parametrize("body", [AgentBeat("n1"), Read(KvGet("k"), "stale")], ids=["beat", "stale read"])
@pytest.mark.parametrize("code", ["no-leader", "busy"])
def test_stale_read_moves_to_another_server_after_a_refusal(body: Body, code: str) -> None:
    world = World("a", "b")
    world.submit(body)
    first, request = world.one()
    world.reply(first, request, Error(code, "ask another"))
    world.wait(0.1)
    second, request = world.sent[-1]
    assert second != first
    world.reply(second, request, Ok())
    world.submit(body)
    assert world.one()[0] == second, "it went back to the one that refuses"


# --- writes -----------------------------------------------------------------------------------------------------------------


def test_a_one_shot_is_not_repeated_when_it_may_have_been_taken() -> None:
    world = World("a", "b")
    lost, silent = world.submit(put("lost")), world.submit(put("silent"), timeout=30)
    for server in {server for server, _ in world.fetch()}:
        if server != world.sent[1][0]:
            world.core.lost(server, world.now)
    world.wait(29)
    assert len(world.sent) == 2, "sent twice"
    world.core.lost(world.sent[1][0], world.now)
    world.core.lost(world.sent[0][0], world.now)
    world.fetch()
    assert isinstance(world.error(lost), OutcomeUnknownError)
    assert isinstance(world.error(silent), OutcomeUnknownError)


def test_a_one_shot_that_was_never_sent_is_tried_on() -> None:
    world = World("a", "b")
    call = world.submit(put())
    sends = [send for send in world.core.take_sends(world.now) if decode_request(send.frame).body == put()]
    world.core.not_sent(sends[0].request, world.now)
    world.wait(0.5)
    server, request = world.sent[-1]
    world.reply(server, request, Written(Done(9)))
    assert world.done == {call: Written(Done(9))}


def test_deduplicated_writes_share_one_registration() -> None:
    world = World("a")
    calls = [world.submit(put(str(n)), numbered=True) for n in range(3)]
    world.registered(77)
    sent = world.fetch()
    assert [(written(r).client, written(r).number, written(r).lowest) for _, r in sent] == [
        (77, n, 1) for n in (1, 2, 3)
    ]
    for server, request in sent:
        world.reply(server, request, Written(Done(100)))
    assert list(world.done) == calls
    world.submit(put(), numbered=True)
    assert (written(world.one()[1]).number, world.sent[-1][1].body) == (4, Write(put().command, 77, 4, 4))


def test_lowest_outstanding_sequence_number_is_sent() -> None:
    world = World("a")
    for n in range(4):
        world.submit(put(str(n)), numbered=True, timeout=30)
    world.registered()
    sent = world.fetch()
    for n in (1, 3):
        world.reply(*sent[n], Written(Done(100)))
    world.submit(put(), numbered=True)
    assert written(world.one()[1]).lowest == 1
    world.reply(*sent[0], Written(Done(100)))
    world.submit(put(), numbered=True)
    assert written(world.one()[1]).lowest == 3


@pytest.mark.parametrize(
    "body", [Read(KvGet("a"), index=7, wait_ms=9_000), wrap_for_forwarding("dc2", READ)], ids=["wait", "elsewhere"]
)
def test_servers_are_notified_of_an_abandoned_wait(body: Body) -> None:
    world = World("a")
    call, quick = world.submit(body), world.submit(READ)
    (server, waiting), _ = world.fetch()
    world.core.cancel(quick)
    assert not world.fetch()
    world.core.cancel(call)
    assert [(to, one.body) for to, one in world.fetch()] == [(server, Unsubscribe(0, waiting.id))]


def test_abandoned_write_is_not_outstanding() -> None:
    world = World("a")
    given_up, timed_out = world.submit(put("1"), numbered=True), world.submit(put("2"), 2.0, numbered=True)
    world.registered()
    world.fetch()
    world.core.cancel(given_up)
    world.wait(2.0)
    assert isinstance(world.error(timed_out), OutcomeUnknownError)
    world.submit(put("3"), numbered=True)
    assert written(world.fetch()[0][1]).lowest == 3


@pytest.mark.parametrize("how", ["silence", "lost", "unknown"])
def test_a_write_without_an_answer_is_sent_again_under_its_number(how: str) -> None:
    world = World("a", "b")
    call = world.submit(put(), numbered=True)
    world.registered()
    first, request = world.one()
    if how == "lost":
        world.core.lost(first, world.now)
        world.fetch()
    elif how == "unknown":
        world.reply(first, request, Error("outcome-unknown", ""))
        world.wait(0.5)
    else:
        world.wait(1.0)
    second, again = world.sent[-1]
    assert again.id != request.id
    assert (written(again).client, written(again).number) == (written(request).client, written(request).number)
    if how != "unknown":
        assert second != first
    world.reply(second, again, Written(Done(9)))
    assert world.done == {call: Written(Done(9))}


@pytest.mark.parametrize("where", ["result", "error"])
def test_rule_92_an_expired_registration_leaves_what_was_sent_twice_unknown(where: str) -> None:
    world = World("a")
    calls = [world.submit(put(str(n)), numbered=True) for n in range(2)]
    world.registered(77)
    sent = world.fetch()
    world.wait(1.0)
    unknown = Written(Failure(9, "unknown-client")) if where == "result" else Error("unknown-client", "")
    world.reply(*sent[0], unknown)
    world.reply(*sent[1], unknown)
    assert all(isinstance(world.error(call), OutcomeUnknownError) for call in calls)
    assert not world.fetch(), "sent again by itself"
    new = world.submit(put("new"), numbered=True)
    world.registered(88)
    server, request = world.one()
    assert (written(request).client, written(request).number) == (88, 1)
    world.reply(server, request, Written(Done(9)))
    assert world.done[new] == Written(Done(9))


def test_a_write_that_was_sent_once_under_an_expired_registration_goes_out_under_the_next() -> None:
    """That attempt had no effect."""
    world = World("a")
    calls = [world.submit(put(str(n)), numbered=True) for n in range(2)]
    world.registered(77)
    for sent in world.fetch():
        world.reply(*sent, Error("unknown-client", ""))
    assert not world.done
    world.registered(88)
    sent_again = world.fetch()
    assert sorted((written(request).client, written(request).number) for _, request in sent_again) == [(88, 1), (88, 2)]
    for server, request in sent_again:
        world.reply(server, request, Written(Done(9)))
    assert set(world.done) == set(calls)


def test_a_write_that_is_refused_for_long_holds_up_no_others() -> None:
    world = World("a")
    refused = world.submit(put("refused"), timeout=30, numbered=True)
    world.registered()
    world.fetch()
    number = 0
    for _ in range(3):
        server, request = world.sent[-1]
        assert command_decoder.decode(written(request).command) == KvPut("refused", b"v")
        world.reply(server, request, Error("busy", "you have your share"))
        world.submit(put("other"), numbered=True)
        server, request = world.one()
        assert written(request).lowest == written(request).number > number, "the one that was refused is outstanding"
        number = written(request).number
        world.reply(server, request, Written(Done(9)))
        world.wait(0.5)
    world.reply(*world.sent[-1], Written(Done(9)))
    assert refused in world.done


def test_rule_92_a_refusal_of_a_repeated_write_leaves_it_its_number() -> None:
    """The first attempt may still take effect."""
    world = World("a", "b")
    world.submit(put(), timeout=30, numbered=True)
    world.registered()
    _, first = world.one()
    world.wait(1.0)
    server, second = world.sent[-1]
    assert second.id != first.id
    world.reply(server, second, Error("busy", "it is under way"))
    world.submit(put("other"), numbered=True)
    world.wait(0.5)
    again = [request for _, request in world.sent if written(request).command == put().command]
    assert len(again) == 3
    assert {written(request).number for request in again} == {1}


@pytest.mark.parametrize("code", ["denied", "busy"])
def test_without_a_registration_a_write_is_sent_once_if_that_will_do(code: str) -> None:
    world = World("a", "b")

    def submit(key: str) -> Call:
        return world.submit(put(key), timeout=30, numbered=True, or_once=True)

    first = submit("first")
    world.fetch()
    while not any(request.body == put("first") for _, request in world.sent):
        asked, world.sent = world.sent, []
        for server, request in asked:
            world.reply(server, request, Error(code, "no registration for you"))
        world.wait(0.1)
    second = submit("second")
    assert world.fetch()[-1][1].body == put("second"), "another registration was asked for"
    assert not {first, second} & world.done.keys()
    world.wait(5)
    assert [request.body for _, request in world.sent].count(put("second")) == 1, "sent twice"


def with_an_unsent_write_of_an_expired_client() -> World:
    """One numbered write was sent twice and the next found no room; then the answer to the first is that nobody knows the
    client."""
    world = World("a", "b")
    world.submit(put("sent"), numbered=True)
    world.registered(77)
    sent = world.one()
    world.wait(1.0)
    world.submit(put("not sent"), numbered=True)
    [send] = world.core.take_sends(world.now)
    world.core.not_sent(send.request, world.now)
    world.reply(*sent, Error("unknown-client", ""))
    return world


def test_what_was_never_sent_gets_a_number_of_the_new_registration() -> None:
    world = with_an_unsent_write_of_an_expired_client()
    world.registered(88)
    world.wait(0.5)
    assert [(written(r).client, written(r).number) for _, r in world.sent[-1:]] == [(88, 1)]
    assert command_decoder.decode(written(world.sent[-1][1]).command) == KvPut("not sent", b"v")


def test_rule_92_a_write_that_waits_for_its_next_number_is_not_sent_without_one() -> None:
    world = with_an_unsent_write_of_an_expired_client()
    server, registration = world.one()
    world.sent.clear()
    world.wait(0.5)  # its next attempt is due long before the registration is answered
    assert not world.sent
    world.reply(server, registration, Written(Done(88)))
    _, request = world.one()
    assert (written(request).client, written(request).number) == (88, 1)


def test_a_refusal_of_a_repeated_write_does_not_say_that_the_first_had_no_effect() -> None:
    world = World("a", "b")
    doubtful, certain = world.submit(put("1"), numbered=True), world.submit(put("2"), numbered=True)
    world.registered()
    sent = world.fetch()
    world.reply(*sent[1], Error("denied", ""))
    assert world.error(certain).code == "denied"
    world.wait(1.0)
    world.reply(*world.sent[-1], Error("denied", ""))
    assert isinstance(world.error(doubtful), OutcomeUnknownError)


def test_a_lost_attempt_leaves_a_doubt_whatever_comes_after() -> None:
    world = World("a", "b")
    call = world.submit(put(), timeout=3, numbered=True)
    world.registered()
    first, _ = world.one()
    world.core.lost(first, world.now)
    world.fetch()
    answered = len(world.sent) - 1
    while call not in world.done:
        for server, request in world.sent[answered:]:
            answered += 1
            world.reply(server, request, Error("no-leader", ""))
        world.wait(0.01)
    assert isinstance(world.error(call), OutcomeUnknownError)


def test_an_unknown_outcome_says_where_the_doubt_comes_from_and_why_another_attempt_was_refused() -> None:
    world = World("a")
    call, silent = world.submit(put("1"), timeout=3, numbered=True), world.submit(put("2"), timeout=3, numbered=True)
    world.registered()
    first, _ = world.fetch()
    world.reply(*first, Error("outcome-unknown", "leadership was lost"))
    world.wait(0.5)
    world.reply(*world.sent[-1], Error("busy", "no space left"))
    world.wait(3)
    doubt = "the write may or may not have taken effect"
    assert world.error(call).text == f"leadership was lost; {doubt}; another attempt was refused: no space left"
    assert world.error(silent).text == f"no response before the deadline; {doubt}"


def test_a_result_is_believed_whatever_was_in_doubt_before() -> None:
    world = World("a", "b")
    call = world.submit(put(), numbered=True)
    world.registered()
    first, _ = world.one()
    world.core.lost(first, world.now)
    world.reply(*world.one(), Written(Failure(9, "conflict", "fence")))
    assert world.done[call] == Written(Failure(9, "conflict", "fence"))


def test_a_denied_registration_fails_those_that_wait_for_it() -> None:
    world = World("a")
    call = world.submit(put(), numbered=True)
    world.reply(*world.one(), Error("denied", "no"))
    assert world.error(call).code == "denied"


def test_client_id_in_use_is_generated_again() -> None:
    """An earlier attempt to register got through and its answer was lost; nobody need see it."""
    world = World("a")
    call = world.submit(put(), numbered=True)
    server, request = world.one()
    world.reply(server, request, Written(Failure(9, "conflict", "in use")))
    server, again = world.one()
    first, second = (command_decoder.decode(written(each).command) for each in (request, again))
    assert isinstance(first, RegisterClient)
    assert isinstance(second, RegisterClient)
    assert first.id != second.id
    world.reply(server, again, Written(Done(second.id)))
    server, request = world.one()
    assert written(request).client == second.id
    world.reply(server, request, Written(Done(10)))
    assert world.done == {call: Written(Done(10))}


def test_the_window_of_numbers_is_bounded_and_moves_on() -> None:
    world = World("a")
    for n in range(MAX_WINDOW + 10):
        world.submit(put(str(n)), numbered=True, timeout=30)
    world.registered()
    sent = world.fetch()
    assert len(sent) == MAX_WINDOW
    world.reply(*sent[5], Written(Done(9)))
    assert not world.fetch(), "the servers would have to keep too many results"
    world.reply(*sent[0], Written(Done(9)))
    assert written(world.one()[1]).number == MAX_WINDOW + 1


def test_a_passed_on_write_keeps_its_number_and_its_token() -> None:
    world = World("a", "b")
    body = Write(put().command, 5, 6, 4)
    call = world.submit(body, timeout=5, token="theirs")
    first, request = world.one()
    assert (request.body, request.token) == (body, "theirs")
    world.core.lost(first, world.now)
    server, request = world.one()
    assert (request.body, request.token) == (body, "theirs")
    world.reply(server, request, Written(Failure(9, "unknown-client")))
    assert world.done[call] == Written(Failure(9, "unknown-client")), "it is for its own client to deal with"


def test_the_number_of_calls_is_bounded() -> None:
    world = World("a", connect=False)
    for _ in range(MAX_CALLS):
        world.submit(READ)
    with pytest.raises(BusyError):
        world.submit(READ)
    world.wait(10)
    world.submit(READ)


def test_forwarded_calls_leave_quota_for_the_clients_own() -> None:
    world = World("a", connect=False)
    for _ in range(MAX_CALLS - OWN_CALLS):
        world.submit(READ, timeout=5, token="theirs")
    with pytest.raises(BusyError):
        world.submit(READ, timeout=5, token="theirs")
    world.submit(AgentBeat("n1", "", "run"), timeout=2)


# --- upkeep -----------------------------------------------------------------------------------------------------------------


def asked_for_list(world: World) -> list[Send]:
    return [send for send in world.core.take_sends(world.now) if decode_request(send.frame).body == ServersRequest()]


def row(address: str, key: str, *, leader: bool = False) -> ServerInfo:
    return ServerInfo(ServerId("n#1"), "", address, key, True, leader)


def test_the_list_of_servers_is_followed() -> None:
    world = World("a", connect=False)
    world.core.connected("a", world.now)
    [send] = asked_for_list(world)
    reply = Servers("c1", "test", (row("a", "key-a"), row("b", "key-b")), 5)
    world.core.received(send.server, encode_reply(Reply(send.request, reply)), world.now)
    assert world.core.targets == {"a": "key-a", "b": "key-b"}
    world.now += 29
    world.core.tick(world.now)
    assert not asked_for_list(world)
    world.now += 1
    world.core.tick(world.now)
    assert asked_for_list(world)


def test_server_list_without_reachable_servers_is_refreshed_soon() -> None:
    """All servers have moved. They are found by their names, and need a while to agree on where they are."""
    world = World("seed", connect=False)
    world.core.connected("seed", world.now)

    def lists_in(seconds: int, address: str, *, leader: bool) -> int:
        count = 0
        for _ in range(10 * seconds):
            for send in asked_for_list(world):
                reply = Reply(send.request, Servers("c1", "test", (row(address, "key-b", leader=leader),), 5))
                world.core.received(send.server, encode_reply(reply), world.now)
                count += 1
            world.now += 0.1
            world.core.tick(world.now)
        return count

    assert 10 <= lists_in(20, "old", leader=False) <= 15
    assert lists_in(120, "old", leader=True) < 12, "perhaps this client reaches no other one"
    lists_in(30, "new", leader=True)
    world.core.connected("new", world.now)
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
    world = World("a", "b", connect=False)
    for address in ("a", "b"):
        world.core.connected(address, world.now)
    (first,) = asked_for_list(world)
    call = world.submit(RemoveServersRequest(("its name",)))
    leader, request = world.one()
    other = "b" if leader == "a" else "a"
    without_leader = Servers("c1", "", (row(other, f"key-{other}"),), 5)
    world.core.received(first.server, encode_reply(Reply(first.request, without_leader)), world.now)
    assert leader in world.core.targets
    world.reply(leader, request, Ok())
    assert world.done[call] == Ok()
    world.now += 1
    world.core.tick(world.now)
    (second,) = asked_for_list(world)
    world.core.received(second.server, encode_reply(Reply(second.request, without_leader)), world.now)
    assert set(world.core.targets) == {other}


def test_a_first_address_is_kept_until_it_has_answered_what_must_not_be_repeated() -> None:
    """The port where servers meet refuses such a request, and it goes on at a client port."""
    world = World("meeting", connect=False)
    world.core.connected("meeting", world.now)
    (listing,) = asked_for_list(world)
    known = Servers("c1", "", (row("a", "key-a", leader=True),), 5)
    world.core.received(listing.server, encode_reply(Reply(listing.request, known)), world.now)
    call = world.submit(TransferRequest())
    _, request = world.one()
    world.core.connected("a", world.now)
    assert set(world.core.targets) == {"meeting", "a"}
    world.reply("meeting", request, Error("no-leader", "they answer at their client ports"))
    assert set(world.core.targets) == {"a"}
    world.wait(1)
    server, request = world.sent[-1]
    world.reply(server, request, Ok())
    assert (server, world.done[call]) == ("a", Ok())


class Sites(World):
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
    world = Sites()
    world.core.servers.cluster_id, world.core.servers.members = "before", ()
    world.says = {"m1": "odd", "m2": "", "m3": ""}
    assert world.run(60) == "before"
    world.says = dict.fromkeys(world.says, "new")
    assert world.run(60) == "new"


def test_client_follows_a_rebootstrapped_cluster() -> None:
    world = Sites()
    world.says |= dict.fromkeys(("m1", "m2"), "new")
    world.says["m3"] = ""
    assert world.run(60) == "new"
    assert {"new0", "new1", "new2"} <= world.core.targets.keys()
    assert [text.startswith("the cluster was bootstrapped again") for text in world.core.complaints] == [True]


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
    world = Sites()
    world.says |= says
    assert world.run(60) == "old"
    world.says = dict.fromkeys(world.says, "old")
    assert world.run(60) == "old"
    assert not any("bootstrapped again" in text for text in world.core.complaints)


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
    world = World("a", "b", connect=False)
    world.core.connected("a", world.now)
    for expected in (1, 1, 0):
        asked = asked_for_list(world)
        assert len(asked) == expected
        for send in asked:
            reply = Reply(send.request, Servers("c1", "", (row("a", "key-a"), row("b", "key-b")), 5))
            world.core.received(send.server, encode_reply(reply), world.now)
        world.core.rejected("b")
        world.now += 1
        world.core.tick(world.now)


def test_list_is_fetched_again_while_the_leader_rejects_the_listed_key() -> None:
    """After a key rotation, the first list may come from a server that has not caught up."""
    world = World("a", "b", connect=False)
    world.core.connected("a", world.now)
    world.core.rejected("b")
    world.core.tick(world.now)
    for _ in range(2):
        (send,) = asked_for_list(world)
        stale = Servers("c1", "", (row("a", "key-a"), row("b", "key-b", leader=True)), 5)
        world.core.received("a", encode_reply(Reply(send.request, stale)), world.now)
        world.now += 1
        world.core.tick(world.now)
    world.submit(READ)
    world.reply(*world.one(), Error("not-leader", "", "b"))
    world.core.tick(world.now)
    assert len(asked_for_list(world)) == 1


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
    world = World("seed", connect=False)
    world.core.connected("seed", world.now)
    listing = Servers("c1", "", (row("b", "key-b"),), 5)
    [first] = asked_for_list(world)
    world.core.received(first.server, encode_reply(Reply(first.request, listing)), world.now)
    world.core.connected("b", world.now)
    assert set(world.core.targets) == {"b"}
    call = world.submit(READ)
    _, request = world.one()
    world.now += 5
    world.core.tick(world.now)
    assert set(world.core.targets) == {"seed", "b"}
    world.reply("b", request, FOUND)
    assert world.done[call] == FOUND
    assert set(world.core.targets) == {"b"}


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
    world = World("a", "b")
    call = world.submit(InfoRequest(), timeout=10, server="b")
    server, request = world.one()
    assert server == "b"
    world.wait(9.5)
    assert len(world.sent) == 1
    world.reply(server, request, Ok())
    assert world.done == {call: Ok()}
    stranger = world.submit(InfoRequest(), timeout=1, server="z")
    world.wait(1)
    assert "z could not be reached" in world.error(stranger).text


def test_a_registration_is_kept_alive_at_the_leader() -> None:
    world = World("a")
    world.wait(30)
    assert not [r for _, r in world.sent if isinstance(r.body, Keepalive)]
    world.submit(put(), numbered=True)
    world.registered(77)
    world.wait(10)
    assert Keepalive(77) in [r.body for _, r in world.sent]


# --- subscriptions ------------------------------------------------------------------------------------------------------------


def test_views_arrive_in_order_and_a_gap_resubscribes() -> None:
    world = World("a")
    server, request = subscribe(world)
    world.reply(server, request, view(request, 5, 0))
    world.reply(server, request, view(request, 9, 5))
    assert [each.index for _, each in world.core.take_views() if isinstance(each, View)] == [5, 9]
    world.reply(server, request, view(request, 20, 15))
    assert not world.core.take_views(), "a view with a gap was given on"
    _, again = world.one()
    assert again.body == Subscribe(1, KvGet("k"), CREDIT - 2), "two are unread"
    world.reply(server, request, view(request, 21, 20))
    world.reply(server, request, view(request, 21, 0))
    assert not world.core.take_views(), "a view of the stretch with the gap was given on"
    world.reply(server, again, view(again, 21, 0))
    assert [each.index for _, each in world.core.take_views() if isinstance(each, View)] == [21]


def test_a_subscription_moves_when_its_connection_is_lost() -> None:
    world = World("a", "b")
    first, request = subscribe(world)
    world.core.lost(first, world.now)
    second, again = world.one()
    assert second != first
    assert again.body == request.body


def moved_to_one_that_lags() -> tuple[World, str, Request]:
    """A view of index 100 was shown; the next server has only 50."""
    world = World("a", "b")
    first, request = subscribe(world)
    world.reply(first, request, view(request, 100, 0))
    assert indexes(world) == [100]
    world.core.lost(first, world.now)
    second, request = world.one()
    world.reply(second, request, view(request, 50, 0))
    assert indexes(world) == []
    return world, second, request


def prove_current(world: World) -> tuple[str, Request]:
    """Confirm probes as an older server does, until it has proved to be current. Return the next request."""
    for _ in range(3):
        world.reply(*world.probes[-1], Ok())
        assert not world.fetch(), "its state may be 5 s old"
        world.wait(2)
    world.reply(*world.probes[-1], Ok())
    return world.one()


def test_a_subscriber_that_moves_is_not_shown_an_older_state() -> None:
    world, server, request = moved_to_one_that_lags()
    for index, previous in ((70, 50), (90, 70), (99, 90)):
        world.reply(server, request, view(request, index, previous))
    assert indexes(world) == []
    assert [r.body for _, r in world.fetch()] == [Credit(1, 4)], "what is not shown uses up no credit"
    world.reply(server, request, view(request, 101, 99))
    assert indexes(world) == [101]


def test_a_subscriber_hears_when_the_server_has_caught_up_though_nothing_changes() -> None:
    world, server, _ = moved_to_one_that_lags()
    asked, again = prove_current(world)
    assert (asked, again.body) == (server, Subscribe(1, KvGet("k"), CREDIT - 1))
    world.reply(server, again, view(again, 120, 0))
    assert indexes(world) == [120]


def test_rebootstrapped_cluster_is_trusted_once_proved_current() -> None:
    world, server, _ = moved_to_one_that_lags()
    _, again = prove_current(world)
    world.reply(server, again, view(again, 50, 0))
    world.reply(server, again, view(again, 51, 50))
    assert indexes(world) == [50, 51]


def test_a_subscription_moves_when_its_server_does_not_answer() -> None:
    world = World("a", "b")
    first, _ = subscribe(world)
    world.wait(5)
    moved = [server for server, request in world.sent if isinstance(request.body, Subscribe)]
    assert moved[0] == first
    assert moved[-1] != first


def test_an_agent_that_can_not_vouch_for_its_state_keeps_the_subscriptions_until_it_has_lost_them() -> None:
    world = World("agent", agent=True)
    server, request = subscribe(world)
    world.reply(server, request, view(request, 5, 0))
    for _ in range(15):
        world.wait(2)
        world.reply(*world.probes[-1], Error("no-leader", "no server can be reached"))
    world.wait(0.5)
    assert len(world.sent) == 1
    world.reply(*world.probes[-1], Error("not-found", "subscribe again"))
    assert isinstance(world.one()[1].body, Subscribe)


def test_a_server_has_three_seconds_to_say_that_it_is_there() -> None:
    world = World("a", "b")
    subscribe(world)
    world.wait(2.9)
    world.reply(*world.probes[-1], Ok())
    world.wait(2)
    assert len([r for _, r in world.sent if isinstance(r.body, Subscribe)]) == 1


def test_a_subscription_waits_without_servers_and_after_a_refusal() -> None:
    world = World("a")
    server, request = subscribe(world)
    world.core.lost(server, world.now)
    assert not world.fetch()
    world.core.connected(server, world.now)
    _, request = world.one()
    world.reply(server, request, Error("no-leader", ""))
    assert not world.fetch()
    world.wait(0.5)
    assert isinstance(world.sent[-1][1].body, Subscribe)


@pytest.mark.parametrize("code", ["no-leader", "busy"])
def test_a_refused_subscription_goes_to_another_server(code: str) -> None:
    world = World("a", "b")
    first, request = subscribe(world)
    world.reply(first, request, Error(code, ""))
    world.wait(0.5)
    [(second, again)] = [each for each in world.sent[1:] if isinstance(each[1].body, Subscribe)]
    assert second != first
    assert again.body == request.body


def test_refused_subscription_backs_off_and_is_logged_once() -> None:
    world = World("a")
    subscribe(world)
    answered = 0
    for _ in range(300):
        asked = [(server, r) for server, r in world.sent if isinstance(r.body, Subscribe)]
        for server, request in asked[answered:]:
            world.reply(server, request, Error("busy", "no more of them"))
        answered = len(asked)
        world.wait(0.2)
    assert 15 <= answered <= 40
    assert [text.endswith("keeps being rejected: no more of them") for text in world.core.complaints] == [True]


def test_a_denied_subscription_ends() -> None:
    world = World("a")
    server, request = subscribe(world)
    world.reply(server, request, Error("denied", "no"))
    [(subscription, error)] = world.core.take_views()
    assert isinstance(error, RequestError)
    assert error.code == "denied"
    assert subscription.ended
    world.wait(60)
    assert not [r for _, r in world.sent[1:] if isinstance(r.body, Subscribe)]


def test_credit_is_given_back_only_for_what_was_taken() -> None:
    world = World("a")
    server, request = subscribe(world)
    for index in range(1, 9):
        world.reply(server, request, view(request, index, index - 1))
    views = world.core.take_views()
    assert not world.fetch()
    for subscription, _ in views:
        world.core.taken(subscription, world.now)
    assert sum(r.body.credit for _, r in world.fetch() if isinstance(r.body, Credit)) == 8


def test_slow_subscriber_gets_no_more_from_other_servers_and_resumes_when_it_reads() -> None:
    world = World("a", "b")
    server, request = subscribe(world)
    index, unread = 0, list[Subscription]()
    for _ in range(5):
        assert isinstance(request.body, Subscribe)
        for previous in [0, *range(index + 1, index + 4)][: request.body.credit]:
            index += 1
            world.reply(server, request, view(request, index, previous))
        unread += [subscription for subscription, _ in world.core.take_views()]
        world.core.lost(server, world.now)
        world.core.connected(server, world.now)
        [(server, request)] = [each for each in world.fetch() if isinstance(each[1].body, Subscribe)]
    assert len(unread) == CREDIT
    for subscription in unread:
        world.core.taken(subscription, world.now)
    assert sum(r.body.credit for _, r in world.fetch() if isinstance(r.body, Credit)) == CREDIT


def test_subscription_whose_credit_could_not_be_sent_is_recreated() -> None:
    world = World("a")
    server, request = subscribe(world)
    for index in range(1, 9):
        world.reply(server, request, view(request, index, index - 1))
    for subscription, _ in world.core.take_views():
        world.core.taken(subscription, world.now)
    for send in world.core.take_sends(world.now):
        world.core.not_sent(send.request, world.now)
    world.wait(0.5)
    [again] = [r for _, r in world.sent[1:] if isinstance(r.body, Subscribe)]
    world.reply(server, again, view(again, 9, 0))
    assert [each.index for _, each in world.core.take_views() if isinstance(each, View)] == [9]


def test_unsubscribe_is_retried_until_it_is_sent() -> None:
    world = World("a")
    server, request = subscribe(world)
    world.reply(server, request, view(request, 1, 0))
    [(subscription, _)] = world.core.take_views()
    world.core.unsubscribe(subscription, world.now)
    for _ in range(2):
        [send] = world.core.take_sends(world.now)
        world.core.not_sent(send.request, world.now)
        world.now += 0.5
        world.core.tick(world.now)
    assert [(to, r.body) for to, r in world.fetch()] == [(server, Unsubscribe(subscription.number))]
    world.wait(5)
    assert not any(isinstance(r.body, Unsubscribe) for _, r in world.fetch())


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
    world = World("a", "b", datacenter="dc2")
    call = world.submit(READ, timeout=10)
    server, request = world.one()
    assert request.body == wrap_for_forwarding("dc2", READ)
    world.reply(server, request, FOUND)
    assert world.done[call] == FOUND
    world.submit(put(), timeout=10, numbered=True)
    server, request = world.one()
    assert isinstance(request.body, Elsewhere)
    inner = unwrap_forwarded(request.body)
    assert isinstance(inner, Write)
    assert isinstance(command_decoder.decode(inner.command), RegisterClient)
    world.reply(server, request, Written(Done(7)))
    server, request = world.one()
    assert isinstance(request.body, Elsewhere)
    assert unwrap_forwarded(request.body) == Write(put().command, 7, 1, 1)
    world.core.lost(server, world.now)  # the other server has a way there, too, and the number makes it safe
    other, again = world.one()
    assert other != server
    assert again.body == request.body


@pytest.mark.parametrize(
    ("body", "server"), [(InfoRequest(), "a"), (AgentBeat("n1"), ""), (SaveRequest(), ""), (ListLocalServices(), "")]
)
def test_what_belongs_to_one_server_or_host_does_not_cross(body: Body, server: str) -> None:
    world = World("a", datacenter="dc2")
    with pytest.raises(InvalidError, match="dc2"):
        world.submit(body, timeout=1, server=server)
    with pytest.raises(InvalidError, match="dc2"):
        world.core.follow(world.core.new_subscription(KvGet("k")), world.now)
