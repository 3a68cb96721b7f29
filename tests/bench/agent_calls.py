"""`python -m tests.bench.agent_calls`: how many functions an agent calls for one request, and its processor time.

The agent's own parts in one process: connection, application, client. Only sockets are missing: a client's bytes are handed to the
connection, and each request to the cluster is answered in the next pass of the loop. So the counts repeat exactly, however busy the
machine is. The time is the least of several rounds, and includes some 10 us for the answers of the cluster.

`--clients N` sends N requests in each pass of the loop, each over a connection of its own. `--functions M` lists the M functions
called most.
"""

import argparse
import asyncio
import gc
import sys
import time
from collections.abc import Callable, Collection, Iterator
from itertools import count, cycle
from typing import Any, cast
from unittest.mock import patch

from coordd.client import AsyncClient, aio
from coordd.client.groups import CoreWithGroups
from coordd.messages.client import (
    Keepalive,
    Ok,
    Read,
    ReadResult,
    Reply,
    ReplyBody,
    ServerInfo,
    Servers,
    ServersRequest,
    Write,
    Written,
)
from coordd.messages.codec import decode_request, encode_reply
from coordd.messages.command import Done, command_decoder
from coordd.messages.keyspace import (
    GetHistory,
    HistoryInfo,
    KvChange,
    KvOutcome,
    KvRead,
    Put,
    PutDone,
    Range,
    TxnResult,
)
from coordd.messages.query import KvGet, KvPair, KvPairs
from coordd.transport.security import generate
from coordd.types import make_server_id
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.cluster.subscriptions import Subscriptions
from coordd_agent.consul.application import Application
from coordd_agent.consul.routes import Routes
from coordd_agent.etcd.caller import Backend
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.grpc import Calls
from coordd_agent.etcd.connection.http2 import Http2
from coordd_agent.etcd.connection.server import METHODS
from coordd_agent.etcd.connection.wire import Message
from coordd_agent.etcd.protocol import value_of
from coordd_agent.httpserver.protocol import Connection
from coordd_agent.requests.agent_info import AboutAgent
from coordd_agent.requests.dispatch import Requests
from tests.bench.calls import Cost
from tests.bench.grpc_calls import BEGINNING, headers_with_timeouts, request
from tests.unit.agent.consul.served import About

SERVER, KEY = "127.0.0.1:1", generate().public
VALUE = bytes(256)
LISTED = 100
_PAIR = KvPair("bench/00001", VALUE, 0, 5, 7, 0, 3)


class _Answering:
    """Takes the place of a client's `AllLinks`: each request is answered in the next pass of the loop."""

    def __init__(
        self, core: CoreWithGroups, _context: object, _pair: object, watch: Callable[[Any], None], _: object
    ) -> None:
        self._first, self._core = core.first, core
        self._woken_by = cast(AsyncClient, watch.__self__)._woken_by  # type: ignore[attr-defined]
        self._frames: list[bytes] = []

    @property
    def next_deadline(self) -> float | None:
        return self._first.next_deadline

    def turn(self, now: float, woken: Collection[object] = ()) -> bool:
        if not self._first.servers.up:
            self._first.connected(SERVER, now)
        frames, self._frames = self._frames, []
        for frame in frames:
            self._first.received(SERVER, _answer(frame), now)
        self._first.tick(now)
        self._core.tick(now)
        self._frames = [sent.frame for sent in self._first.take_sends(now)]
        if self._frames:
            asyncio.get_running_loop().call_soon(self._woken_by, None)
        return False

    def close(self) -> None:
        pass


def _answer(frame: bytes) -> bytes:
    request = decode_request(frame)
    return encode_reply(Reply(request.id, _body(request.body)))


def _body(body: object) -> ReplyBody:
    match body:
        case Write(command=command):
            change = command_decoder.decode(command)
            if not isinstance(change, KvChange):
                return Written(Done(9))
            is_put = isinstance(change.operation, Put)
            return Written(KvOutcome(9, 9, PutDone() if is_put else TxnResult(True, (PutDone(),))))
        case Read(query=KvRead(operation)):
            pairs = (_PAIR,) * (LISTED if getattr(operation, "end", None) else 1)
            return ReadResult(9, KvOutcome(9, 9, Range(pairs, len(pairs))))
        case Read(query=KvGet()):
            return ReadResult(9, KvPairs((_PAIR,)))
        case Read(query=GetHistory()):
            return ReadResult(9, HistoryInfo(True, 9))
        case ServersRequest():
            return Servers("c", "dc1", (ServerInfo(make_server_id("a", "0" * 32), SERVER, SERVER, KEY, True, True),), 3)
        case Keepalive():
            return Ok()
    raise AssertionError(body)


class _Client(asyncio.Transport):
    """One client, and the transport of its connection."""

    def __init__(self, protocol: asyncio.Protocol, requests: Iterator[bytes], end: bytes) -> None:
        super().__init__({"peername": ("127.0.0.1", 1)})
        self._protocol = protocol
        self._requests = requests
        self._end = end
        self._answered: Callable[[], None] = lambda: None
        protocol.connection_made(self)

    def ask(self, answered: Callable[[], None]) -> None:
        """Send the next request. `answered` is called when its reply was sent."""
        self._answered = answered
        self._protocol.data_received(next(self._requests))

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._end in data:
            self._answered()

    def is_closing(self) -> bool:
        return False

    def pause_reading(self) -> None: ...

    def resume_reading(self) -> None: ...


def _http(method: str, body: bytes = b"") -> Callable[["Agent"], _Client]:
    def requests() -> Iterator[bytes]:
        for number in count(1):
            head = f"{method} /v1/kv/bench/{number} HTTP/1.1\r\nHost: 127.0.0.1:8500\r\n"
            yield (head + (f"Content-Length: {len(body)}\r\n" if body else "") + "\r\n").encode() + body

    return lambda agent: _Client(Connection(agent.answers, 60.0), requests(), b"HTTP/1.1 200")


def _etcd(method: str, message: Callable[[bytes], Message]) -> Callable[["Agent"], _Client]:
    def requests() -> Iterator[bytes]:
        headers = cycle(headers_with_timeouts("127.0.0.1:2379", f"/etcdserverpb.KV/{method}"))
        for number in count(1):
            content = message(b"bench/%05d" % number).SerializeToString()
            yield (BEGINNING if number == 1 else b"") + request(2 * number - 1, next(headers), content)

    return lambda agent: _Client(Http2(agent.calls.begin, 60.0), requests(), b"grpc-status\x010")


def _update(key: bytes) -> Message:
    return wire.TxnRequest(
        compare=[wire.Compare(key=key, target=value_of("CompareTarget", "MOD"), mod_revision=5)],
        success=[wire.RequestOp(request_put=wire.PutRequest(key=key, value=VALUE))],
        failure=[wire.RequestOp(request_range=wire.RangeRequest(key=key))],
    )


REQUESTS: dict[str, Callable[["Agent"], _Client]] = {
    "Consul's API: PUT of a key": _http("PUT", VALUE),
    "GET of a key": _http("GET"),
    "etcd's API: Put": _etcd("Put", lambda key: wire.PutRequest(key=key, value=VALUE)),
    "Txn, as Kubernetes updates a key": _etcd("Txn", _update),
    "Range of one key": _etcd("Range", lambda key: wire.RangeRequest(key=key)),
    f"Range of {LISTED} keys": _etcd("Range", lambda key: wire.RangeRequest(key=key, range_end=b"bench0")),
}


class Agent:
    """Both APIs of an agent, with a real client. To be made in a running loop."""

    def __init__(self) -> None:
        self.client = AsyncClient(f"{SERVER}@{KEY}")
        authorizers, about = Authorizers(self.client), cast(AboutAgent, About(self.client, asyncio.ensure_future))
        subscriptions = Subscriptions(self.client, asyncio.ensure_future, authorizers)
        requests = Requests(self.client, subscriptions, authorizers, about.local, asyncio.ensure_future)
        self.answers = Application(about, requests, authorizers.of, authorizers.proves_management, Routes())
        methods = {method.name: method for method in METHODS}
        self.calls = Calls(Backend(requests, authorizers), methods, self.answers)


async def _ask(clients: list[_Client], rounds: int) -> None:
    """One request of each client at a time."""
    for _ in range(rounds):
        all_answered = asyncio.get_running_loop().create_future()
        left = len(clients)

        def answered() -> None:
            nonlocal left
            left -= 1
            if not left:
                all_answered.set_result(None)  # noqa: B023

        for client in clients:
            asyncio.get_running_loop().call_soon(client.ask, answered)  # outside a task, like a transport
        await all_answered


async def measure(make: Callable[[Agent], _Client], clients: int, rounds: int, repeats: int) -> tuple[Cost, float]:
    """The calls of so many rounds, and the seconds of the processor for one request."""
    with patch.object(aio, "AllLinks", _Answering):
        agent = Agent()
        asking = [make(agent) for _ in range(clients)]
        await _ask(asking, 20)
        cost = Cost()
        sys.setprofile(cost.note)
        await _ask(asking, rounds)
        sys.setprofile(None)
        minimum = float("inf")
        for _ in range(repeats):
            began = time.process_time()
            await _ask(asking, rounds)
            minimum = min(minimum, time.process_time() - began)
        agent.client.close()
    return cost, minimum / rounds / clients


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.agent_calls", description=__doc__)
    parser.add_argument("--clients", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=200)
    parser.add_argument("--repeats", type=int, default=20)
    parser.add_argument("--only", default="", help="what is named so")
    parser.add_argument("--functions", type=int, default=0, metavar="M")
    options = parser.parse_args()
    gc.disable()
    print(f"for one request, {options.clients} at a time  functions  built-in  processor")
    for name, make in REQUESTS.items():
        if options.only in name:
            cost, seconds = asyncio.run(measure(make, options.clients, options.rounds, options.repeats))
            asked = options.clients * options.rounds
            functions, built_in = cost.functions.total() / asked, cost.built_in.total() / asked
            print(f"{name:32}  {functions:9.1f}  {built_in:8.1f}  {seconds * 1e6:6.1f} us")
            for function, times in (cost.functions + cost.built_in).most_common(options.functions):
                print(f"    {times / asked:8.2f}  {function}")


if __name__ == "__main__":
    main()
