"""A client core with a manual clock, whose frames the test answers."""

import random
from typing import Any

import msgspec

from coordd.client.protocol.calls import Call
from coordd.client.protocol.core import ClientCore
from coordd.client.protocol.exchange import Send
from coordd.client.protocol.paths import URGENT_PING
from coordd.errors import RequestError
from coordd.messages.client import (
    Body,
    Keepalive,
    ReadResult,
    Reply,
    ReplyBody,
    Request,
    ServersRequest,
    Subscribe,
    View,
    Write,
    Written,
)
from coordd.messages.codec import decode_request, encode_reply
from coordd.messages.command import Done, KvPut, RegisterClient, command_decoder, encode
from coordd.messages.query import KvGet, KvPairs
from tests.unit.client.fake_server import requests_of

PROBE, PING = Keepalive(progress=True), Keepalive()


class CoreHarness:
    """A `ClientCore` whose clock moves only in `advance`. Its requests are recorded in `sent`."""

    def __init__(
        self, *servers: str, seed: int = 1, connect: bool = True, agent: bool = False, datacenter: str = ""
    ) -> None:
        self.now = 1000.0
        keys = {server: "" if agent else "key-" + server for server in servers}
        self.core = ClientCore(keys, self.now, rng=random.Random(seed), datacenter=datacenter)
        self.sent: list[tuple[str, Request]] = []
        self.probes: list[tuple[str, Request]] = []
        self.pings: list[Send] = []
        self.path_pings: list[tuple[str, Request]] = []
        self.watches: dict[str, Send] = {}
        """The request for the list that each server got when it was last connected."""
        self.done: dict[Call, ReplyBody | RequestError] = {}
        if connect:
            for server in servers:
                self.core.connected(server, self.now)
        self.fetch()

    def fetch(self) -> list[tuple[str, Request]]:
        """Return what the core sends now, except probes, pings and requests for the server list."""
        fresh = []
        sends = self.core.take_sends(self.now)
        for send, request in [(each, inner) for each in sends for inner in requests_of(each.frame)]:
            if request.body == PROBE:
                self.probes.append((send.server, request))
            elif request.body == URGENT_PING or (request.body == PING and request.forward_to):
                self.path_pings.append((send.server, request))
            elif request.body == PING:
                self.pings.append(send)
            elif request.body == ServersRequest(watch=True):
                self.watches[send.server] = send
            elif not isinstance(request.body, ServersRequest):
                fresh.append((send.server, request))
        self.sent += fresh
        self.done.update(self.core.take_completed())
        return fresh

    def fetch_one(self) -> tuple[str, Request]:
        [only] = self.fetch()
        return only

    def submit(self, body: Body, timeout: float = 10.0, **options: Any) -> Call:
        call = self.core.new_call(body, self.now, timeout=timeout, **options)
        self.core.start(call, self.now)
        return call

    def reply(self, server: str, request: Request, body: ReplyBody) -> None:
        self.core.received(server, encode_reply(Reply(request.id, body)), self.now)
        self.done.update(self.core.take_completed())

    def advance(self, seconds: float) -> None:
        """Advance the clock, with a tick at each of the core's deadlines."""
        end = self.now + seconds
        while (due := self.core.next_deadline) is not None and due <= end:
            self.now = max(self.now, due)
            self.core.tick(self.now)
            self.fetch()
        self.now = end
        self.core.tick(self.now)
        self.fetch()

    def registered(self, client: int = 77) -> None:
        """Complete the client registration that the last deduplicated write has started."""
        server, request = self.fetch_one()
        assert isinstance(request.body, Write)
        command = command_decoder.decode(request.body.command)
        assert isinstance(command, RegisterClient)
        assert command.id > 0, "the client chooses a random id"
        assert request.body.client == 0
        self.reply(server, request, Written(Done(client)))

    def list_requests(self) -> list[Send]:
        """Take everything that the core sends now, and return the requests for the server list."""
        return [
            send for send in self.core.take_sends(self.now) if type(decode_request(send.frame).body) is ServersRequest
        ]

    def reply_to(self, send: Send, body: ReplyBody) -> None:
        self.core.received(send.server, encode_reply(Reply(send.request, body)), self.now)

    def tick(self, seconds: float = 0.0) -> None:
        """Advance the clock and tick once, without taking the requests that the core sends."""
        self.now += seconds
        self.core.tick(self.now)

    def error(self, call: Call) -> RequestError:
        result = self.done[call]
        assert isinstance(result, RequestError)
        return result


def subscribe(harness: CoreHarness) -> tuple[str, Request]:
    harness.core.follow(harness.core.new_subscription(KvGet("k")), harness.now)
    server, request = harness.fetch_one()
    assert isinstance(request.body, Subscribe)
    return server, request


def view(request: Request, index: int, previous: int) -> View:
    assert isinstance(request.body, Subscribe)
    return View(request.body.subscription, index, previous, KvPairs(()))


def indexes(harness: CoreHarness) -> list[int]:
    """Take the delivered views, and return their indexes."""
    return [delivered.index for _, delivered in harness.core.take_views() if isinstance(delivered, View)]


EMPTY_RESULT = ReadResult(5, KvPairs(()))


def put(key: str = "k") -> Write:
    return Write(msgspec.Raw(encode(KvPut(key, b"v"))))
