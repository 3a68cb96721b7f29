"""Random but valid HTTP/2 sessions, with the `h2` package as the client.

h2 raises an exception if the agent breaks the protocol or exceeds a window. Every call that is not
reset must get exactly its reply. `COORDD_HTTP2_SEEDS=2000` runs more sessions.
"""

import asyncio
import contextlib
from dataclasses import dataclass, field
from random import Random

import pytest
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.exceptions import StreamClosedError
from h2.settings import SettingCodes

from coordd_agent.etcd.connection import http2, stream, wire
from coordd_agent.etcd.connection.stream import frame
from tests.unit.agent.etcd.grpc_client import framed
from tests.unit.agent.limits.link import (
    CONTINUATION,
    END_HEADERS,
    HEADERS,
    PADDED,
    SEEDS,
    Http2Link,
    frames_of,
    request_headers,
)

SIZES = (0, 1, 100, 16_379, 16_384, 40_000, 65_535, 70_000, 200_000)
SETTINGS = {
    SettingCodes.INITIAL_WINDOW_SIZE: (0, 1, 100, 16_384, 65_535, 1 << 20),
    SettingCodes.MAX_FRAME_SIZE: (16_384, 16_385, 100_000, (1 << 24) - 1),
    SettingCodes.HEADER_TABLE_SIZE: (0, 100, 4096),
}


@dataclass
class Call:
    unsent: bytes
    expected: tuple[str, bytes]
    """The status and the body."""
    is_sent: bool = False
    headers: dict[str, str] = field(default_factory=dict)
    body: bytearray = field(default_factory=bytearray)


class Session:
    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.link = Http2Link()
        self.client = H2Connection(H2Configuration(header_encoding="utf-8"))
        self.client.initiate_connection()
        self.link.to_server += self.client.data_to_send()
        self.calls: dict[int, Call] = {}
        self.pending_acks = 1
        self.pings: list[bytes] = []
        self.completed = 0

    def start_call(self) -> None:
        value = self.random.randbytes(self.random.choice(SIZES))
        request, repeats = framed(wire.PutRequest(value=value)), self.random.randrange(3)
        replies = b"".join(framed(wire.PutRequest(lease=number, value=value)) for number in range(repeats))
        messages = self.random.choice((1, 2)) if len(value) > 100 else self.random.choice((0, 1, 40))
        kind, call = self.random.choice(
            [
                ("echo", Call(request, ("0", request))),
                (
                    "count",
                    Call(messages * framed(wire.PutRequest(lease=repeats, value=value)), ("0", messages * replies)),
                ),
                ("fail", Call(request, ("11", b""))),
                ("unknown", Call(request, ("12", b""))),
                ("json", Call(value, ("201", b"x" + value) if len(value) <= 100_000 else ("413", b""))),
            ]
        )
        headers = request_headers(kind, "application/json" if kind == "json" else "application/grpc")
        headers += [(f"x-{n}", "v" * self.random.choice((1, 30, 300))) for n in range(self.random.randrange(4))]
        number = self.client.get_next_available_stream_id()
        self.client.send_headers(number, headers, priority_weight=self.random.choice((None, 7)))
        self.calls[number] = call

    def send_data(self, *, greedy: bool = False) -> None:
        if not (sending := [number for number, call in self.calls.items() if not call.is_sent]):
            return
        for number in sending if greedy else [self.random.choice(sending)]:
            call, padding = self.calls[number], self.random.choice((None, None, 0, 255))
            room = min(self.client.local_flow_control_window(number), self.client.max_outbound_frame_size)
            if padding is not None and room <= padding:
                padding = None
            room -= 0 if padding is None else padding + 1
            size = room if greedy else min(room, self.random.choice((0, 1, 4, 1000, room, room)))
            data, call.unsent = call.unsent[:size], call.unsent[size:]
            ending = "" if call.unsent else self.random.choice(("", "flag", "flag", "trailers"))
            self.client.send_data(number, data, end_stream=ending == "flag", pad_length=padding)
            if ending == "trailers":
                self.client.send_headers(number, [("x-trailer", "1")], end_stream=True)
            call.is_sent = bool(ending)

    def reset(self) -> None:
        if self.calls:
            number = self.random.choice(list(self.calls))
            del self.calls[number]
            self.client.reset_stream(number, 8)

    def change_setting(self) -> None:
        if not self.pending_acks:  # h2 can't match an acknowledgement to its change
            code = self.random.choice(list(SETTINGS))
            self.client.update_settings({code: self.random.choice(SETTINGS[code])})
            self.pending_acks += 1

    def resize_table(self) -> None:
        size = self.random.choice((0, 64, 4096))
        if size != self.client.encoder.header_table_size:  # otherwise hpack drops a pending size update
            self.client.encoder.header_table_size = size

    def ping(self) -> None:
        self.pings.append(self.random.randbytes(8))
        self.client.ping(self.pings[-1])

    def grow_window(self, *, greedy: bool = False) -> None:
        for number in [None, *self.calls] if greedy else [self.random.choice([None, *self.calls])]:
            with contextlib.suppress(StreamClosedError):
                size = 100_000 if greedy else self.random.choice((1, 9, 5000, 100_000))
                self.client.increment_flow_control_window(size, number)

    def transmit(self, *, greedy: bool = False) -> None:
        for kind, flags, number, payload in frames_of(self.client.data_to_send()):
            pieces = (
                self.split_headers(flags, number, payload) if kind == HEADERS else frame(kind, flags, number, payload)
            )
            self.link.to_server += pieces
        self.link.deliver(1 << 18 if greedy else self.random.choice((1, 3, 9, 10, 100, 20_000, 1 << 18)))

    def split_headers(self, flags: int, number: int, block: bytes) -> bytes:
        """Pad a HEADERS frame, and move its end into CONTINUATION frames, which h2 rarely does."""
        cuts = sorted(set(self.random.choices(range(5, len(block)), k=self.random.randrange(4)))) if block[5:] else []
        first, *rest = (block[start:end] for start, end in zip([0, *cuts], [*cuts, len(block)], strict=True))
        if self.random.random() < 0.3:
            padding = self.random.choice((0, 1, 255))
            flags, first = flags | PADDED, bytes([padding]) + first + bytes(padding)
        data = frame(HEADERS, flags & ~END_HEADERS if rest else flags, number, first)
        for index, piece in enumerate(rest, 1):
            data += frame(CONTINUATION, END_HEADERS * (index == len(rest)), number, piece)
        return data

    def receive(self, *, greedy: bool = False) -> None:
        data = self.link.receive(1 << 30 if greedy else self.random.choice((1, 20, 1000, 100_000)))
        # h2 applies an acknowledged frame size from its next call on, so each call gets less than a frame.
        for start in range(0, len(data), 8192):
            for event in self.client.receive_data(data[start : start + 8192]):
                self.handle(event)

    def handle(self, event: events.Event) -> None:
        assert not isinstance(event, events.ConnectionTerminated)
        if isinstance(event, events.SettingsAcknowledged):
            self.pending_acks -= 1
        elif isinstance(event, events.PingAckReceived):
            assert event.ping_data == self.pings.pop(0)
        elif (call := self.calls.get(number := getattr(event, "stream_id", 0))) is not None:
            assert not isinstance(event, events.StreamReset), "the stream was reset before its reply was complete"
            if isinstance(event, events.ResponseReceived | events.TrailersReceived):
                call.headers |= {str(name): str(value) for name, value in event.headers}
            elif isinstance(event, events.DataReceived):
                call.body += event.data
            elif isinstance(event, events.StreamEnded):
                assert (call.headers.get("grpc-status", call.headers[":status"]), call.body) == call.expected
                del self.calls[number]
                self.completed += 1

    async def run(self, steps: int) -> None:
        actions = (self.start_call, self.reset, self.change_setting, self.resize_table, self.ping, self.grow_window)
        actions += (self.send_data, self.transmit, self.receive)
        weights = [weight * self.random.uniform(0.2, 1) for weight in (2, 0.5, 1, 0.5, 0.5, 4, 20, 10, 10)]
        self.start_call()
        for action in self.random.choices(actions, weights, k=steps):
            action()
            if self.random.random() < 0.3:
                await asyncio.sleep(0)
        for _ in range(10_000):
            if not (self.calls or self.pings or self.pending_acks or self.link.server._streams):
                return
            if self.link.is_reading and not self.link.to_server:
                self.send_data(greedy=True)
                self.grow_window(greedy=True)
            self.transmit(greedy=True)
            self.receive(greedy=True)
            await asyncio.sleep(0)
        pytest.fail(f"streams {list(self.calls)} hang")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEEDS))
async def test_every_call_gets_its_reply(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    if seed % 2:  # backpressure all the time
        monkeypatch.setattr(stream, "HIGH_LOAD", 0.0)
        for name, value in {"MAX_BACKLOG_IF_SCARCE": 1, "MAX_UPLOADS": 1, "FRAMES_PER_ITERATION": 5}.items():
            monkeypatch.setattr(http2, name, value)
    session = Session(seed)
    await session.run(steps=400)
    for _ in range(10):  # a request that was reset may still be running
        await asyncio.sleep(0)
    assert not session.link.closed
    assert not len(session.link.backend.memory)
    await session.link.disconnect()
