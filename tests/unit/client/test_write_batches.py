"""A client sends write batches only to servers that read them, and retries each write on its own."""

from typing import Any

import msgspec
import pytest

from coordd.client.protocol.calls import Call
from coordd.client.protocol.exchange import Send
from coordd.client.protocol.sequencing import MAX_WINDOW
from coordd.errors import DeniedError, OutcomeUnknownError
from coordd.messages.client import (
    BatchResults,
    Error,
    Keepalive,
    Read,
    Reply,
    Request,
    Servers,
    ServersRequest,
    Write,
    Written,
)
from coordd.messages.codec import decode_request, encode_reply
from coordd.messages.command import Done, Failure, KvPut, encode
from coordd.messages.query import KvGet
from coordd.messages.write_batch import MAX_FRAME_BYTES, MAX_WRITES
from tests.unit.client.core_harness import CoreHarness, put
from tests.unit.client.fake_server import requests_of

CLIENT = 77


def requests_in(send: Send) -> list[Request]:
    return requests_of(send.frame)


def numbers(sends: list[Send]) -> list[list[int]]:
    """Return the sequence numbers in each frame that has writes."""
    frames = ([request.body for request in requests_in(send)] for send in sends)
    return [found for bodies in frames if (found := [body.number for body in bodies if isinstance(body, Write)])]


class Batcher(CoreHarness):
    """A registered client whose next sequence number is 2. It takes the first server for the leader."""

    def __init__(self, *servers: str, **options: Any) -> None:
        super().__init__(*servers, **options)
        self.core.servers.leader = servers[0]
        self.write()
        self.registered(CLIENT)
        self.reply(*self.fetch_one(), Written(Done(1)))

    def write(self, count: int = 1, body: Write | None = None, **options: Any) -> list[Call]:
        return [self.submit(body or put(), numbered=True, **options) for _ in range(count)]

    def sends(self) -> list[Send]:
        sends = self.core.take_sends(self.now)
        self.done.update(self.core.take_completed())
        return sends

    def negotiate(self) -> None:
        """Answer the first server's request for the list, and complete two writes."""
        self.reply_to(self.watches["a"], Servers("", "", (), write_batches=True))
        for _ in range(2):
            self.write()
            self.reply(*self.fetch_one(), Written(Done(1)))


@pytest.fixture
def client() -> Batcher:
    """Return a client that sends batches to the leader `a`. Its next sequence number is 4."""
    client = Batcher("a", "b")
    client.negotiate()
    return client


def test_lone_writes_are_not_batched(client: Batcher) -> None:
    for _ in range(3):
        client.write()
        client.submit(Read(KvGet("k")))
        assert [type(decode_request(send.frame).body) for send in client.sends()] == [Write, Read]


def test_writes_are_not_batched_before_the_list_arrives() -> None:
    client = Batcher("a")
    for _ in range(2):
        client.write(2)
        assert [type(decode_request(send.frame).body) for send in client.sends()] == [Write, Write]


def test_join_port_gets_single_writes() -> None:
    """A join port sends the list too, but would drop a batch without a reply."""
    client = Batcher("a")
    client.reply_to(client.watches["a"], Servers("", "", ()))
    client.write(2)
    assert numbers(client.sends()) == [[2], [3]]


def test_failed_question_is_asked_again() -> None:
    client = Batcher("a")
    client.reply_to(client.watches.pop("a"), Error("invalid", "no"))
    client.advance(1)
    client.negotiate()
    client.write(2)
    assert numbers(client.sends()) == [[4, 5]]


@pytest.mark.parametrize("options", [{"agent": True}, {"datacenter": "dc2"}], ids=["agent", "datacenter"])
def test_relayed_and_forwarded_writes_are_never_batched(options: dict[str, Any]) -> None:
    client = CoreHarness("a", **options)
    for question in client.watches.values():
        client.reply_to(question, Servers("", "", (), write_batches=True))
    for _ in range(3):
        client.submit(put(), numbered=True)
    client.reply(*client.fetch_one(), Written(Done(CLIENT)))
    assert len(client.fetch()) == 3


def test_each_write_keeps_its_number_deadline_and_result(client: Batcher) -> None:
    calls = [call for timeout in (1.0, 2.0, 3.0) for call in client.write(timeout=timeout, token="t")]
    [send] = client.sends()
    requests = requests_in(send)
    assert [(request.token, request.budget_ms, request.body) for request in requests] == [
        ("t", 1000 * (number - 3), Write(put().command, CLIENT, number, 4)) for number in (4, 5, 6)
    ]
    results = BatchResults(((requests[2].id, Written(Done(9))), (requests[0].id, Written(Done(8)))))
    client.core.received("b", encode_reply(Reply(0, results)), client.now)
    assert not client.core.take_completed(), "that server was not asked"
    client.core.received("a", encode_reply(Reply(0, results)), client.now)
    client.reply("a", requests[1], Error("denied", "no"))
    assert [client.done[calls[0]], client.done[calls[2]]] == [Written(Done(8)), Written(Done(9))]
    assert isinstance(client.error(calls[1]), DeniedError)


def test_batches_are_bounded_in_count_and_bytes(client: Batcher) -> None:
    client.write(MAX_WRITES + 2)
    assert list(map(len, numbers(client.sends()))) == [MAX_WRITES, 2]
    for size in (4000, 4000, 4000, 4000, MAX_FRAME_BYTES, 1, 1):
        client.write(body=Write(msgspec.Raw(encode(KvPut("k", bytes(size))))))
    assert list(map(len, numbers(client.sends()))) == [3, 1, 1, 2]
    client.write(2, token="é" * (MAX_FRAME_BYTES // 2))
    assert list(map(len, numbers(client.sends()))) == [1, 1]


def test_writes_keep_their_order_and_overtake_only_reads(client: Batcher) -> None:
    client.write()
    client.submit(Read(KvGet("k")))
    client.write()
    client.write(2, token="other")
    client.write()
    client.submit(Write(put().command, 5, 99, 1))
    client.write()
    client.submit(Keepalive(CLIENT, leaving=True))
    client.core.cancel(client.write(3)[1])
    assert numbers(client.sends()) == [[4, 5], [6, 7], [8], [99], [9], [10, 12]]


@pytest.mark.parametrize("event", ["lost", "silent", "redirected"])
def test_failover_sends_batched_writes_singly_with_the_same_numbers(client: Batcher, event: str) -> None:
    client.write(3)
    [send] = client.sends()
    if event == "lost":
        client.core.lost("a", client.now)
    elif event == "silent":
        client.tick(1.0)
    else:
        for request in requests_in(send):
            client.reply("a", request, Error("not-leader", "no", "b"))
    sends = [send for send in client.sends() if numbers([send])]
    assert ({send.server for send in sends}, numbers(sends)) == ({"b"}, [[4], [5], [6]])


def test_reconnected_server_is_asked_again() -> None:
    client = Batcher("a")
    client.negotiate()
    client.write(2)
    assert numbers(client.sends()) == [[4, 5]]
    client.core.lost("a", client.now)
    client.core.connected("a", client.now)
    question, *writes = client.sends()
    assert (decode_request(question.frame).body, numbers(writes)) == (ServersRequest(watch=True), [[4], [5]])


def test_unsent_batch_leaves_no_write_in_doubt(client: Batcher) -> None:
    calls = client.write(3)
    [send] = client.sends()
    client.core.not_sent(send.request, client.now)
    assert [(call.tries, call.may_have_taken_effect) for call in calls] == [(0, False)] * 3
    client.tick(0.1)
    assert sorted(*numbers(client.sends())) == [4, 5, 6]


def test_unanswered_write_expires_alone(client: Batcher) -> None:
    [short], [long] = client.write(timeout=0.2), client.write()
    [send] = client.sends()
    client.advance(0.3)
    assert (isinstance(client.error(short), OutcomeUnknownError), long.finished) == (True, False)
    client.reply("a", requests_in(send)[1], Written(Done(9)))
    assert client.done[long] == Written(Done(9))


def test_expired_registration_is_renewed_for_all_writes_of_a_batch(client: Batcher) -> None:
    client.write(2)
    [send] = client.sends()
    expired = Written(Failure(5, "unknown-client", "expired"))
    results = BatchResults(tuple((request.id, expired) for request in requests_in(send)))
    client.core.received("a", encode_reply(Reply(0, results)), client.now)
    client.registered(78)
    [send] = client.sends()
    assert [request.body for request in requests_in(send)] == [Write(put().command, 78, number, 1) for number in (1, 2)]


def test_writes_stay_within_the_window_of_sequence_numbers(client: Batcher) -> None:
    client.write(MAX_WINDOW + 1)
    assert sum(map(len, numbers(client.sends()))) == MAX_WINDOW
