"""The client core beside a leader that is unreachable, slow or replaced, and on a link that is full."""

import msgspec
import pytest

from coordd.client.protocol.calls import Call
from coordd.client.protocol.sequencing import MAX_WINDOW
from coordd.client.protocol.uploads import WINDOW_BYTES
from coordd.errors import NoLeaderError, OutcomeUnknownError, TimedOutError
from coordd.messages.client import (
    PUSHED,
    AgentBeat,
    Error,
    Forwarding,
    HeartbeatAck,
    Ok,
    Progress,
    Read,
    Renewed,
    RenewSession,
    Reply,
    ReplyBody,
    Request,
    ServerInfo,
    Servers,
    Subscribe,
    TransferRequest,
    Write,
    Written,
)
from coordd.messages.codec import decode_request, encode_reply
from coordd.messages.command import Done, KvPut, encode
from coordd.messages.query import KvGet
from coordd.types import ServerId
from tests.unit.client.core_harness import EMPTY_RESULT, PING, CoreHarness, put, subscribe, view

DONE = Written(Done(9))
VALUE_BYTES = 500_000
IN_WINDOW = WINDOW_BYTES // VALUE_BYTES + 1


def listing(addresses: str = "abc", leader: str = "a", term: int = 1, index: int = 1) -> Servers:
    members = tuple(ServerInfo(ServerId(name), "", name, f"key-{name}", True, name == leader) for name in addresses)
    return Servers("c1", "dc1", members, index, term=term)


def large(size: int = VALUE_BYTES) -> Write:
    return Write(msgspec.Raw(encode(KvPut("k", bytes(size)))))


class Client(CoreHarness):
    """A registered client of the servers a, b and c, of which `a` leads."""

    def __init__(self) -> None:
        super().__init__("a", "b", "c")
        for question in self.watches.values():
            self.reply_to(question, listing())
        self.write()
        self.registered()
        self.reply(*self.fetch_one(), DONE)
        self.sent.clear()

    def write(self, body: Write | None = None, timeout: float = 10.0) -> Call:
        return self.submit(body or put(), timeout, numbered=True)

    def push(self, servers: Servers) -> None:
        self.core.received("b", encode_reply(Reply(PUSHED, servers)), self.now)

    def run(self, seconds: float, *, answers_pings: bool) -> None:
        """Let time pass. The leader answers nothing else."""
        for _ in range(round(seconds * 20)):
            self.advance(0.05)
            while answers_pings and self.pings:
                self.reply_to(self.pings.pop(), Ok())
            while answers_pings and self.path_pings:
                self.reply(*self.path_pings.pop(), Ok())

    def reply_urgently(self, request: int, body: ReplyBody) -> None:
        self.core.received("a", encode_reply(Reply(request, body)), self.now, is_urgent=True)
        self.done.update(self.core.take_completed())

    def forward(self, follower: str, request: Request, body: ReplyBody = DONE) -> None:
        assert (follower != "a", request.forward_to) == (True, "a")
        self.reply(follower, request, Forwarding("a"))
        self.reply(follower, request, body)


@pytest.fixture
def client() -> Client:
    return Client()


# --- the detour -------------------------------------------------------------------------------------------------------


def test_silent_leader_is_reached_through_a_follower_until_it_answers(client: Client) -> None:
    first = client.write()
    client.advance(1)
    (_, direct), (follower, hedged) = client.sent
    client.forward(follower, hedged)
    assert (client.done[first], direct.forward_to, hedged.body.number) == (DONE, "", direct.body.number)

    assert not client.core.warnings, "the leader may only have stalled"
    client.advance(1)
    client.write()
    client.forward(*client.fetch_one())
    assert (client.core.servers.detoured_leader, client.core.forwarded_requests) == ("a", 2)
    assert len([text for text in client.core.warnings if "can't be reached" in text]) == 1

    client.reply_to(client.pings[0], Ok())
    client.write()
    server, request = client.fetch_one()
    assert (server, request.forward_to, client.core.servers.detoured_leader) == ("a", "", "")


def test_leader_that_was_just_lost_gets_no_detour(client: Client) -> None:
    """It may have been killed, and a forwarded write without a number would have an unknown outcome."""
    client.core.lost("a", client.now)
    call = client.submit(put())
    lost_at = client.now
    while not client.fetch() or not client.sent[-1][1].forward_to:
        if call.attempts:
            client.reply(*client.sent[-1], Error("not-leader", "no", "a"))
        client.tick(0.05)
    assert 0.5 <= client.now - lost_at < 1


def test_error_names_the_leader_if_followers_only_redirect(client: Client) -> None:
    client.core.lost("a", client.now)
    call = client.submit(Read(KvGet("k")), timeout=2)
    while call not in client.done:
        for server, request in client.fetch():
            client.reply(server, request, Error("not-leader", "no", "a"))
        client.tick(0.05)
    assert isinstance(client.error(call), NoLeaderError)
    assert "the leader at a can't be reached" in client.error(call).text


def test_follower_that_answers_without_forwarding_is_the_new_leader(client: Client) -> None:
    client.write()
    client.advance(1)
    server, request = client.sent[-1]
    client.reply(server, request, DONE)
    assert (client.core.servers.leader, client.core.servers.detoured_leader) == (server, "")


def test_renewal_on_a_followers_urgent_connection_is_forwarded_too(client: Client) -> None:
    client.submit(RenewSession("s"))
    client.advance(1)
    follower, _ = client.sent[-1]
    client.core.lanes.connected(follower, client.now)
    server, request = client.fetch_one()
    assert (server, request.forward_to) == (follower, "a")


def test_refusal_of_one_copy_does_not_make_the_forwarder_of_another_the_leader(client: Client) -> None:
    client.submit(RenewSession("s"))
    client.advance(1)
    follower, first = client.sent[-1]
    client.reply(follower, first, Forwarding("a"))
    client.core.lanes.connected(follower, client.now)
    client.reply(*client.fetch_one(), Error("busy", "no"))
    client.reply(follower, first, Renewed(1000))
    assert client.core.servers.named == "a"


def race(client: Client, rival: list[ReplyBody], *, rival_s: float = 0.1, frame_bytes: int | None = 10) -> None:
    """Let a write and then the urgent ping be late, while frames arrive from the leader, or with None
    parts of one frame. A follower answers its ping with `rival` after `rival_s`."""

    def wait(seconds: float) -> None:
        for _ in range(round(seconds * 20)):
            if frame_bytes is None:
                client.core.receiving("a", client.now)
            else:
                client.core.received("a", encode_reply(Reply(1, Error("invalid", "x" * frame_bytes))), client.now)
            client.advance(0.05)

    client.write()
    wait(1.5 + rival_s)
    for body in rival:
        client.reply(*client.path_pings[-1], body)
    wait(0.6 - rival_s)


@pytest.mark.parametrize("end", ["fast path", "busy leader"])
def test_detour_around_a_slow_path_outlasts_late_replies(client: Client, end: str) -> None:
    race(client, [Forwarding("a"), Ok()])
    direct, (_, hedged) = client.sent
    client.reply(*direct, DONE)
    client.reply(*client.path_pings[0], Ok())
    assert (hedged.forward_to, client.core.servers.detoured_leader) == ("a", "a")
    client.write()
    client.forward(*client.fetch_one())
    client.advance(0.5 if end == "fast path" else 1.0)
    client.reply(*client.path_pings[-1], Ok() if end == "fast path" else Error("busy", "no"))
    client.write()
    assert (client.fetch_one()[0], client.core.servers.detoured_leader) == ("a", "")


@pytest.mark.parametrize(
    ("rival", "rival_s", "frame_bytes"),
    [
        pytest.param([Forwarding("a"), Ok()], 0.4, 10, id="both paths are slow"),
        pytest.param([Forwarding("a"), Error("busy", "no")], 0.1, 10, id="full inbox"),
        pytest.param([Ok()], 0.1, 10, id="not forwarded"),
        pytest.param([Forwarding("a"), Ok()], 0.1, 10_000, id="many large replies"),
        pytest.param([Forwarding("a"), Ok()], 0.1, None, id="one large reply"),
    ],
)
def test_late_write_waits_unless_the_path_is_the_cause(
    client: Client, rival: list[ReplyBody], rival_s: float, frame_bytes: int | None
) -> None:
    race(client, rival, rival_s=rival_s, frame_bytes=frame_bytes)
    assert (len(client.path_pings), len(client.sent), client.core.servers.leader) == (2, 1, "a")


# --- pushed lists -----------------------------------------------------------------------------------------------------


def test_pushed_list_replaces_all_servers(client: Client) -> None:
    client.push(listing("def", leader="d", term=2, index=7))
    client.core.connected("d", client.now)
    assert set(client.core.targets) == set("def")


def test_announced_leader_gets_the_pending_calls_at_once(client: Client) -> None:
    client.write()
    client.fetch()
    client.push(listing(leader="c", term=3))
    assert client.fetch_one()[0] == "c"
    client.push(listing(leader="b", term=2))
    assert (client.core.servers.leader, client.fetch()) == ("c", []), "that list is from an earlier term"


def test_named_leader_that_is_only_a_seed_causes_a_request_for_the_list() -> None:
    client = CoreHarness("a", "b", "new")
    client.reply_to(client.watches["a"], listing("ab", leader="a", term=0))
    client.tick(1)
    client.submit(Read(KvGet("k")))
    client.reply(*client.fetch_one(), Error("not-leader", "no", "new"))
    client.tick()
    assert client.list_requests()


def test_write_without_a_number_ends_when_its_silent_leader_is_replaced(client: Client) -> None:
    write, transfer = client.submit(put()), client.submit(TransferRequest())
    client.advance(2)
    assert not write.finished, "no other server is known to lead"
    client.push(listing(leader="b", term=2))
    client.advance(0.5)
    assert (isinstance(client.error(write), OutcomeUnknownError), transfer.finished) == (True, False)
    assert len(client.sent) == 2


# --- repeats ----------------------------------------------------------------------------------------------------------


def test_large_write_is_not_repeated_at_a_leader_that_answers_pings(client: Client) -> None:
    client.write(large())
    client.run(9, answers_pings=True)
    assert len(client.sent) == 1


@pytest.mark.parametrize("is_read", [True, False], ids=["read", "medium write"])
def test_request_is_repeated_if_its_reply_seems_lost(client: Client, is_read: bool) -> None:
    client.submit(Read(KvGet("k")) if is_read else large(2_000), numbered=not is_read)
    client.run(3.5, answers_pings=True)
    assert len(client.sent) == 1
    client.run(1, answers_pings=True)
    assert len(client.sent) == 2


def test_request_is_not_repeated_while_a_frame_arrives(client: Client) -> None:
    call = client.submit(Read(KvGet("k")), timeout=30)
    for _ in range(45):
        client.core.receiving("a", client.now)
        client.advance(0.2)
    [(server, request)] = client.sent
    client.reply(server, request, EMPTY_RESULT)
    assert client.done[call] == EMPTY_RESULT


def test_request_is_not_repeated_because_a_sibling_was_answered_first(client: Client) -> None:
    """A server may queue large replies in any order, and the last ones take seconds to arrive."""
    for key in "kl":
        client.submit(Read(KvGet(key)))
    client.reply(*client.fetch()[1], EMPTY_RESULT)
    for _ in range(45):
        client.core.receiving("a", client.now)
        client.advance(0.2)
    assert len(client.sent) == 2


def test_redirect_to_a_silent_leader_sends_no_third_copy(client: Client) -> None:
    client.write(large(2_000))
    client.advance(1)
    client.reply(*client.sent[-1], Error("not-leader", "no", "a"))
    client.advance(1.5)
    assert [server == "a" for server, _ in client.sent] == [True, False]


# --- large writes -----------------------------------------------------------------------------------------------------


def test_large_writes_wait_for_acknowledgements_and_smaller_ones_overtake(client: Client) -> None:
    calls = [client.write(large()) for _ in range(10)]
    assert len(client.fetch()) == IN_WINDOW
    client.write(large(2_000))
    client.write()
    assert [len(request.body.command) < VALUE_BYTES for _, request in client.fetch()] == [True, True]
    answered = 0
    while answered < len(client.sent):
        client.reply(*client.sent[answered], DONE)
        answered += 1
        client.fetch()
        assert sum(bool(call.attempts) for call in calls) <= IN_WINDOW
    assert ([client.done[call] for call in calls], len(client.sent)) == ([DONE] * 10, 12)


def test_expired_write_is_dropped_unsent_and_frees_no_room(client: Client) -> None:
    calls = [client.write(large(), timeout=0.3) for _ in range(IN_WINDOW + 1)]
    client.write(large())
    client.advance(0.4)
    assert [type(client.error(call)) for call in calls] == [OutcomeUnknownError] * IN_WINDOW + [TimedOutError]
    assert len(client.sent) == IN_WINDOW
    client.reply(*client.sent[0], DONE)
    assert len(client.fetch()) == 1


def test_held_writes_go_to_a_new_leader(client: Client) -> None:
    for _ in range(10):
        client.write(large())
    numbers = [request.body.number for _, request in client.fetch()]
    client.push(listing(leader="b", term=2))
    assert sorted((server, request.body.number) for server, request in client.fetch()) == [("b", n) for n in numbers]


def test_held_writes_do_not_use_up_the_window_of_sequence_numbers(client: Client) -> None:
    calls = [client.write(large()) for _ in range(IN_WINDOW + 5)]
    assert [bool(call.number) for call in calls] == [True] * IN_WINDOW + [False] * 5


@pytest.mark.parametrize("is_registered", [True, False])
def test_small_write_overtakes_more_held_writes_than_there_are_sequence_numbers(is_registered: bool) -> None:
    client = Client() if is_registered else CoreHarness("a")
    medium = large(30_000)
    for _ in range(2 * MAX_WINDOW):
        client.submit(medium, numbered=True)
    small = client.submit(put(), numbered=True)
    if not is_registered:
        client.registered()
    numbers = [request.body.number for _, request in client.fetch()]
    assert (bool(small.attempts), len(set(numbers))) == (True, len(numbers))


def test_window_reopens_after_all_replies_were_dropped(client: Client) -> None:
    """A server drops replies while views fill its queue for the client."""
    for _ in range(IN_WINDOW):
        client.write(large(), timeout=2)
    for _ in range(15):
        client.core.receiving("a", client.now)
        client.advance(0.2)
    client.pings.clear()
    call = client.write(large())
    client.run(6, answers_pings=True)
    assert call.attempts


# --- the urgent connection --------------------------------------------------------------------------------------------


def test_healthy_client_opens_no_urgent_connection(client: Client) -> None:
    for body in (large(), RenewSession("s")):
        client.submit(body)
        client.advance(0.1)
        client.reply(*client.sent[-1], DONE)
    client.advance(5)
    assert not client.core.lanes.wanted


@pytest.mark.parametrize("direction", ["upload", "download"])
def test_renewal_overtakes_bulk_data(client: Client, direction: str) -> None:
    client.submit(large() if direction == "upload" else Read(KvGet("k")), timeout=0.9)
    renewal = client.submit(RenewSession("s"))
    for _ in range(3):
        if direction == "download":
            client.core.receiving("a", client.now)
        client.advance(0.1)
    assert client.core.lanes.wanted == {"a"}
    client.core.lanes.connected("a", client.now)
    [send] = [send for send in client.core.take_sends(client.now) if decode_request(send.frame).body != PING]
    assert (send.is_urgent, decode_request(send.frame).body) == (True, RenewSession("s"))
    client.reply_urgently(send.request, Renewed(1000))
    assert client.done[renewal] == Renewed(1000)
    client.reply(*client.sent[0], DONE)
    client.run(61, answers_pings=True)
    assert not client.core.lanes.wanted


def test_progress_report_on_the_urgent_connection_is_ignored() -> None:
    """That connection has no subscriptions, which would look as if the server had dropped them."""
    client = CoreHarness("a")
    server, request = subscribe(client)
    client.reply(server, request, view(request, 5, 0))
    client.core.lanes.connected("a", client.now)
    client.submit(AgentBeat("node"))
    _, heartbeat = client.fetch_one()
    ack = HeartbeatAck(1000, progress=Progress("", 0))
    client.core.received("a", encode_reply(Reply(heartbeat.id, ack)), client.now, is_urgent=True)
    assert not [request for _, request in client.fetch() if isinstance(request.body, Subscribe)]


@pytest.mark.parametrize("responds", [True, False], ids=["stuck", "frozen"])
def test_silent_connection_is_replaced_only_if_its_server_responds(client: Client, responds: bool) -> None:
    client.write()
    client.advance(2.3)
    assert client.core.lanes.wanted == {"a"}
    client.core.lanes.connected("a", client.now)
    client.fetch()
    if responds:
        client.reply_urgently(next(ping.request for ping in client.pings if ping.is_urgent), Ok())
    client.advance(1.3)
    assert client.core.lanes.stuck == (["a"] if responds else [])


def test_overloaded_server_that_answers_only_renewals_keeps_its_connection(client: Client) -> None:
    """A server handles renewals first, so their replies don't show that the main connection is stuck."""
    client.write()
    client.advance(2.3)
    client.core.lanes.connected("a", client.now)
    client.submit(RenewSession("s"), server="a")
    client.reply_urgently(client.fetch_one()[1].id, Renewed(1000))
    client.advance(3)
    assert client.core.lanes.stuck == []


def test_new_urgent_connection_is_pinged_although_the_last_ping_was_lost(client: Client) -> None:
    client.write()
    client.advance(2.3)
    for _ in range(2):
        client.pings.clear()
        client.core.lanes.connected("a", client.now)
        client.advance(0.5)
        assert any(ping.is_urgent for ping in client.pings)
        client.core.lanes.lost("a", client.now)
