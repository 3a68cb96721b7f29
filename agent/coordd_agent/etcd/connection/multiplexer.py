"""Serves gRPC and JSON on one port, detecting HTTP/2 by the connection preface."""

import asyncio
import time
from collections.abc import Callable
from functools import partial
from typing import cast

from coordd_agent.etcd.connection.grpc import Calls
from coordd_agent.etcd.connection.http2 import PREFACE, Http2
from coordd_agent.etcd.connection.stream import Receiver, Stream
from coordd_agent.etcd.connection.web import Exchange
from coordd_agent.httpserver.protocol import BodyMemory, Connection, Handler
from coordd_agent.httpserver.reply import Reply
from coordd_agent.httpserver.tls import lacks_certificate

_HTTP2 = PREFACE[:4]
FIRST_BYTES_TIMEOUT_S = 10.0
"""Timeout for a connection's first bytes."""


class ProtocolDetector(asyncio.Protocol):
    """Detects the protocol from a connection's first bytes, and hands the connection to its
    handler. Until then, the detector counts against the connection limit."""

    def __init__(
        self,
        calls: Calls,
        probes: Handler,
        answers: Handler,
        idle_s: float,
        on_begin: Callable[[asyncio.Protocol], None],
        on_end: Callable[[asyncio.Protocol], None],
        memory: BodyMemory,
    ) -> None:
        """Clients without a required certificate can reach only `probes`."""
        self.address = ""
        self.deadline = time.monotonic() + FIRST_BYTES_TIMEOUT_S
        self.crowded: Reply | None = None
        self._on_begin = on_begin
        self._on_end = on_end
        self._calls = calls
        self._probes = probes
        self._answers = answers
        self._idle_s = idle_s
        self._memory = memory
        self._transport: asyncio.Transport | None = None
        self._buffer = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        peer = transport.get_extra_info("peername")
        self.address = str(peer[0]) if peer else ""
        self._on_begin(self)

    def data_received(self, data: bytes) -> None:
        data = self._buffer + data
        if len(data) < len(_HTTP2) and _HTTP2.startswith(data):
            self._buffer = data
            return
        if self._transport is None:
            return
        protocol = self._create_protocol(data.startswith(_HTTP2), may_probe_only=lacks_certificate(self._transport))
        self._on_end(self)
        self._transport.set_protocol(protocol)
        protocol.connection_made(self._transport)
        protocol.data_received(data)

    def _create_protocol(self, http2: bool, *, may_probe_only: bool) -> asyncio.Protocol:
        begin: Callable[[Stream], Receiver] = self._calls.begin
        answers, idle_s = self._answers, self._idle_s
        if may_probe_only:
            answers, idle_s = self._probes, min(idle_s, FIRST_BYTES_TIMEOUT_S)
            begin = partial(Exchange, answers=answers, memory=self._calls.cluster.memory)
        if http2:
            return Http2(begin, idle_s, self._on_begin, self._on_end)
        return Connection(answers, idle_s, self._on_begin, self._on_end, self._memory)

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        self._on_end(self)

    def refuse(self, reply: Reply) -> None:
        self.abort()

    def expire(self) -> None:
        self.abort()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()
