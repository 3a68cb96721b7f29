"""The client core against a model of three servers, with random delays, losses and leader changes."""

import random
from collections import Counter, deque

import msgspec
import pytest

from coordd.client.protocol.calls import Call
from coordd.client.protocol.core import ClientCore
from coordd.client.protocol.uploads import WINDOW_BYTES
from coordd.errors import RequestError
from coordd.messages import client as wire
from coordd.messages.codec import encode_reply
from coordd.messages.command import Done, Failure, KvPut, RegisterClient, command_decoder, encode
from coordd.messages.query import KvGet
from coordd.types import ServerId
from tests.unit.client.core_harness import EMPTY_RESULT
from tests.unit.client.fake_server import requests_of

STEP_S = 0.1
SIZES = (10, 10, 2_000, 40_000, 600_000)
Name = tuple[str, bool]
"""A server's address, and whether the connection is the urgent one."""


class Model:
    """Servers that share one state, and the shell of one client."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.now = 0.0
        self.members, self.leader, self.term, self.client = "abc", "a", 1, 100
        self.core = ClientCore({name: name for name in self.members}, self.now, rng=self.rng)
        self.connections: dict[Name, tuple[deque[bytes], deque[bytes]]] = {}
        """The requests and the replies on their way."""
        self.stalled_until: dict[str, float] = {}
        self.loss = 0.03
        self.applied: Counter[str] = Counter()
        self.numbers: set[tuple[int, int]] = set()
        self.lowest = 0
        self.open: dict[Call, str] = {}
        """The open calls, with the keys that they write."""
        self.results: dict[str, wire.ReplyBody | RequestError] = {}

    def start(self, body: wire.Body, key: str = "", *, numbered: bool = False) -> None:
        timeout = self.rng.choice((0.3, 3, 10)) if self.loss else 10
        call = self.core.new_call(body, self.now, timeout=timeout, numbered=numbered)
        self.open[call] = key
        self.core.start(call, self.now)

    def write(self, size: int, *, numbered: bool = True) -> str:
        key = f"{self.now:.1f}/{len(self.open)}"
        self.start(wire.Write(msgspec.Raw(encode(KvPut(key, bytes(size))))), key, numbered=numbered)
        return key

    def act(self) -> None:
        rng, draw = self.rng, self.rng.random()
        if draw < 0.25:
            for _ in range(rng.choice((1, 1, 4))):
                self.write(rng.choice(SIZES), numbered=rng.random() < 0.8)
        elif draw < 0.4:
            self.start(rng.choice((wire.Read(KvGet("k")), wire.RenewSession("s"), wire.AgentBeat("n"))))
        elif draw < 0.43:
            self.stalled_until[rng.choice(self.members)] = self.now + rng.choice((0.6, 2, 6))
        elif draw < 0.45 and self.connections:
            self.drop(rng.choice(sorted(self.connections)))
        elif draw < 0.46:
            self.client, self.lowest = self.client + 1, 0
        elif draw < 0.48:
            self.members = "".join(rng.sample("abcde", 3)) if rng.random() < 0.3 else self.members
            self.leader, self.term = rng.choice(self.members), self.term + 1
            for (_, is_urgent), (_, replies) in self.connections.items():
                if not is_urgent and rng.random() < 0.7:
                    replies.append(encode_reply(wire.Reply(wire.PUSHED, self.listing())))

    def listing(self) -> wire.Servers:
        members = (wire.ServerInfo(ServerId(name), "", name, name, True, name == self.leader) for name in self.members)
        return wire.Servers("c", "dc", tuple(members), self.term, write_batches=True, term=self.term)

    def serve(self, server: str, request: wire.Request) -> list[wire.ReplyBody]:
        body = request.body
        if isinstance(body, wire.ServersRequest):
            return [self.listing()]
        if isinstance(body, wire.AgentBeat):
            return [wire.HeartbeatAck(1000)]
        if body == wire.Keepalive():
            return [wire.Error("not-found", "no subscriptions")]
        if server == self.leader:
            return [self.lead(body)]
        if request.forward_to != self.leader:
            return [wire.Error("not-leader", "", self.leader)]
        return [wire.Forwarding(self.leader), self.lead(body)]

    def lead(self, body: wire.Body) -> wire.ReplyBody:
        if self.rng.random() < self.loss:
            return wire.Error("busy", "")
        if not isinstance(body, wire.Write):
            return EMPTY_RESULT if isinstance(body, wire.Read) else wire.Ok()
        command = command_decoder.decode(body.command)
        if isinstance(command, RegisterClient):
            self.client, self.lowest = self.client + 1, 0
            return wire.Written(Done(self.client))
        if body.client not in (0, self.client):
            return wire.Written(Failure(1, "unknown-client", ""))
        self.lowest = max(self.lowest, body.lowest)
        if not body.client or (body.number >= self.lowest and (body.client, body.number) not in self.numbers):
            self.numbers.add((body.client, body.number))
            self.applied[command.key] += 1
        return wire.Error("outcome-unknown", "") if self.rng.random() < self.loss else wire.Written(Done(1))

    def drop(self, name: Name) -> None:
        server, is_urgent = name
        if not is_urgent:
            self.connections.pop((server, True), None)
        for frame in self.connections.pop(name, ((), ()))[0]:
            if self.rng.random() < 0.5:  # the server had received it
                for request in requests_of(frame):
                    self.serve(server, request)
        (self.core.lanes if is_urgent else self.core).lost(server, self.now)

    def wanted(self) -> set[Name]:
        return {(name, False) for name in self.core.targets} | {(name, True) for name in self.core.lanes.wanted}

    def step(self) -> None:
        core = self.core
        self.now += STEP_S
        for name, (requests, replies) in list(self.connections.items()):
            if self.stalled_until.get(name[0], 0) <= self.now or (name[1] and self.term % 2):
                while replies and self.rng.random() < 0.9:
                    core.received(name[0], replies.popleft(), self.now, is_urgent=name[1])
                while requests and self.rng.random() < 0.9:
                    for request in requests_of(requests.popleft()):
                        bodies = [body for body in self.serve(name[0], request) if self.rng.random() >= self.loss]
                        replies.extend(encode_reply(wire.Reply(request.id, body)) for body in bodies)
        core.tick(self.now)
        assert (core.next_deadline or self.now + 1) > self.now, "a timer spins"
        for name in sorted(self.wanted() - self.connections.keys()):
            if self.rng.random() < 0.3:
                self.connections[name] = deque(), deque()
                (core.lanes if name[1] else core).connected(name[0], self.now)
        while core.lanes.stuck:
            self.drop((core.lanes.stuck.pop(), False))
        for name in sorted(self.connections.keys() - self.wanted(), reverse=True):
            self.drop(name)
        for send in core.take_sends(self.now):
            if (send.server, send.is_urgent) in self.connections and self.rng.random() >= self.loss:
                self.connections[send.server, send.is_urgent][0].append(send.frame)
            else:
                core.not_sent(send.request, self.now)
        for call, result in core.take_completed():
            self.results[self.open.pop(call)] = result
        assert all(call.deadline > self.now for call in self.open), "a call has outlived its deadline"
        for requests, _ in self.connections.values():
            assert sum(len(frame) for frame in requests if len(frame) > 40_000) < WINDOW_BYTES + 1.1 * max(SIZES)


@pytest.mark.parametrize("seed", range(6))
def test_results_are_true_and_the_client_recovers(seed: int) -> None:
    model = Model(seed)
    for _ in range(300):
        model.act()
        model.step()
    model.loss = 0
    for _ in range(110):
        model.step()
    last = [model.write(size) for size in SIZES]
    while model.open:
        model.step()
    assert [type(model.results[key]) for key in last] == [wire.Written] * len(last)
    model.results.pop("", None)
    for key, result in model.results.items():
        allowed = ((0, 1) if result.may_have_taken_effect else (0,)) if isinstance(result, RequestError) else (1,)
        assert model.applied[key] in allowed, (key, result)
