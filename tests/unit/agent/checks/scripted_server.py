"""Runs the gRPC check against recorded bytes, without a socket."""

import asyncio
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any, cast

from coordd.messages.check import CheckSpec
from coordd_agent.checks.http2 import grpc
from coordd_agent.checks.network import Stream
from coordd_agent.checks.schedule import Outcome
from coordd_agent.etcd.connection.stream import frame, header
from tests.unit.agent.limits.link import DATA, END_HEADERS, END_STREAM, HEADERS, SETTINGS

RESPONSE_HEAD = frame(SETTINGS, 0, 0, b"") + frame(HEADERS, END_HEADERS, 1, header(b":status", b"200"))
SERVING = frame(DATA, 0, 1, b"\0\0\0\0\2\x08\1") + frame(
    HEADERS, END_HEADERS | END_STREAM, 1, header(b"grpc-status", b"0")
)


async def checked(response: bytes) -> Outcome:
    """Return the outcome of a check whose target sends these bytes and disconnects. The check must send little."""
    reader, sent = asyncio.StreamReader(), bytearray()
    reader.feed_data(response)
    reader.feed_eof()
    stream = Stream(reader, cast(Any, SimpleNamespace(write=sent.extend)))
    network = SimpleNamespace(connect_to=lambda *_: nullcontext(stream))
    try:
        return await grpc(CheckSpec(grpc="target:1/web"), cast(Any, network))
    finally:
        assert len(sent) < 16 * 1024
