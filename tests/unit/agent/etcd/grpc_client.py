"""A gRPC client on an agent's HTTP/2 connection without a socket, and methods for it to call."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from types import SimpleNamespace
from typing import Any, cast

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, Event, ResponseReceived, TrailersReceived

from coordd.errors import NotFoundError
from coordd_agent.etcd.caller import Backend, Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.grpc import Calls
from coordd_agent.etcd.connection.http2 import Http2
from coordd_agent.etcd.errors import EtcdError
from coordd_agent.etcd.method import Method
from coordd_agent.httpserver.reply import Reply
from coordd_agent.httpserver.request import Incoming
from tests.support.waiting import TIMEOUT_S


class NoAuthorizers:
    enabled: bool | None = None

    def is_management(self, token: str) -> bool:
        return False

    is_known_management = is_management

    async def proves_management(self, token: str) -> bool:
        return token == "root"


async def echo(caller: Caller, request: Any) -> Any:
    return wire.PutRequest(key=caller.token.encode(), value=request.value)


async def fail(caller: Caller, request: Any) -> Any:
    raise NotFoundError("not here: 100 %\n") if request.key else EtcdError(11, "étage")


async def count(caller: Caller, requests: AsyncIterator[Any]) -> AsyncIterator[Any]:
    async for request in requests:
        for number in range(request.lease):
            yield wire.PutRequest(lease=number, value=request.value)


TEST_METHODS = [
    Method(f"t/{run.__name__}", "", "PutRequest", run, is_stream=run is count) for run in (echo, fail, count)
]


class EchoGateway:
    """Echoes the requests that are not gRPC."""

    def answer(self, incoming: Incoming) -> Reply:
        about = {"Asked": f"{incoming.method} {incoming.path.decode()} {incoming.query.decode()}"}
        return Reply(201, incoming.headers["host"].encode() + incoming.body, about)

    def body_limit(self, incoming: Incoming) -> int:
        return 100_000

    def refuse_body(self, incoming: Incoming, size: int) -> Reply:
        return Reply(413)


class GrpcClient:
    """An `h2` client, and the transport of the agent's HTTP/2 connection."""

    def __init__(self, user: str = "", more: Iterable[Method] = (), backend: Backend | None = None) -> None:
        """`user` is the common name in the client's certificate, if any. `more` has methods to serve besides the test's own."""
        self.user = user
        self.client = H2Connection(H2Configuration(header_encoding="utf-8"))
        self.client.initiate_connection()
        methods = {f"t/{method.name.partition('/')[2]}": method for method in (*TEST_METHODS, *more)}
        methods |= {method.name: method for method in methods.values()}
        self.backend = backend or Backend(
            cast(Any, None),
            cast(Any, NoAuthorizers()),
            default_token=lambda: "default",
            token_of=lambda user: {"ann": "that of ann"}.get(user, ""),
        )
        self.gateway = EchoGateway()
        calls = Calls(self.backend, methods, self.gateway)
        self.server = Http2(calls.begin, idle_s=60)
        self.events: list[Event] = []
        self.sent = 0
        """Bytes that the server has sent."""
        self.reads = True
        self.closed = False
        self.server.connection_made(cast(Any, self))

    # --- asyncio.Transport ---
    def get_extra_info(self, name: str) -> Any:
        if name == "ssl_object" and self.user:
            subject = ((("organizationName", "x"),), (("commonName", self.user),))
            return SimpleNamespace(getpeercert=lambda: {"subject": subject})
        return ("192.0.2.1", 5) if name == "peername" else None

    def write(self, data: bytes) -> None:
        self.sent += len(data)
        for event in self.client.receive_data(data):
            self.events.append(event)
            if isinstance(event, DataReceived) and self.reads:
                self.client.acknowledge_received_data(event.flow_controlled_length, event.stream_id)

    def close(self) -> None:
        self.closed = True

    abort = close

    def pause_reading(self) -> None: ...

    def resume_reading(self) -> None: ...

    def is_closing(self) -> bool:
        return self.closed

    # --- the client ---
    def flush(self) -> None:
        if data := self.client.data_to_send():
            self.server.data_received(data)

    def begin(self, method: str, **headers: str) -> int:
        number = self.client.get_next_available_stream_id()
        given = {"content-type": "application/grpc"} | {name.replace("_", "-"): text for name, text in headers.items()}
        path = method if method.startswith("/") else f"/t/{method}"
        usual = {":method": "POST", ":scheme": "http", ":authority": "x", ":path": path}
        self.client.send_headers(number, [*usual.items(), *given.items()])
        return number

    def send(self, number: int, data: bytes, *, end: bool = True) -> None:
        self.flush()
        if self.server._streams.get(number) is None:
            return  # the server has already responded
        while data:
            self.flush()
            size = min(len(data), self.client.local_flow_control_window(number), self.client.max_outbound_frame_size)
            assert size, "the server allows no more"
            self.client.send_data(number, data[:size])
            data = data[size:]
        if end:
            self.client.end_stream(number)
        self.flush()

    def call(self, method: str, request: Any, **headers: str) -> int:
        number = self.begin(method, **headers)
        self.send(number, framed(request))
        return number

    def queue_call(self, method: str, data: bytes, **headers: str) -> int:
        """Queue a HEADERS frame and one DATA frame that ends the stream, as Go's client sends them."""
        number = self.begin(method, **headers)
        self.client.send_data(number, data, end_stream=True)
        return number

    async def wait(self, done: Callable[[], object]) -> None:
        """Exchange frames until `done` returns a true value."""
        async with asyncio.timeout(TIMEOUT_S):
            while not done():
                await asyncio.sleep(0.001)
                self.flush()

    async def grpc_status(self, number: int) -> str:
        """Wait for the end of a call, and return its status code."""
        await self.wait(lambda: self.status(number))
        return self.status(number)["grpc-status"]

    def data(self, number: int) -> bytes:
        return b"".join(
            event.data for event in self.events if isinstance(event, DataReceived) and event.stream_id == number
        )

    def status(self, number: int) -> dict[str, str]:
        """Return the response's headers and trailers, or {} until it has ended."""
        headers: dict[str, str] = {}
        for event in self.events:
            if isinstance(event, ResponseReceived | TrailersReceived) and event.stream_id == number:
                headers |= {str(name): str(text) for name, text in event.headers}
        return headers if "grpc-status" in headers or headers.get(":status", "200") != "200" else {}


def framed(message: Any) -> bytes:
    data = message.SerializeToString()
    return b"\0" + len(data).to_bytes(4, "big") + cast(bytes, data)


async def responses(client: GrpcClient, stream: int, kind: str = "RangeResponse") -> list[wire.Message]:
    assert await client.grpc_status(stream) == "0", client.status(stream)
    data, decoded = client.data(stream), []
    while data:
        end = 5 + int.from_bytes(data[1:5], "big")
        assert end <= len(data)
        decoded.append(wire.message_class(kind).FromString(data[5:end]))
        data = data[end:]
    return decoded


def resume(client: GrpcClient, stream: int) -> None:
    client.reads = True
    client.client.acknowledge_received_data(len(client.data(stream)), stream)
