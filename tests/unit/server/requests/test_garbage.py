"""Tests that malformed frames are dropped or answered as invalid, and never crash a server."""

from collections.abc import Callable

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordd.errors import TransportError
from coordd.messages.client import (
    PROTOCOL_VERSION,
    Error,
    Info,
    Ok,
    ReadResult,
    Reply,
    Request,
    Servers,
    ServersRequest,
    View,
    Write,
)
from coordd.messages.codec import (
    MAX_FRAME_BYTES,
    decode_peer,
    decode_reply,
    decode_request,
    encode_peer,
    encode_reply,
    encode_request,
)
from coordd.messages.command import KvPut, encode
from coordd.messages.local import decode_local_request
from coordd.messages.peer import StateWanted
from coordd.messages.query import Keys
from coordd.server.requests.client_handler import SocketReplies
from coordd.server.rpc.replies import Waiter
from coordd.server.runtime.metrics import ServerMetrics
from tests.support.server.builders import expect, sid
from tests.support.server.harness import RecordingSocket, RequestHarness

NO_UTF8 = b"\xff\xfe\xfd"
NESTED = b"\x91" * 400_000 + b"\x01"
"""Arrays nested more deeply than any Python can decode. Python 3.14 skips 170,000 levels."""
REQUEST = encode_request(Request(PROTOCOL_VERSION, 1, "", 1000, ServersRequest()))


def with_extra_field(frame: bytes) -> bytes:
    """Append a deeply nested field, which readers skip as they do the fields of a later version."""
    return bytes([frame[0] + 1]) + frame[1:] + NESTED


def test_token_that_is_not_a_string_is_invalid(server: RequestHarness) -> None:
    frame = encode_request(Request(PROTOCOL_VERSION, 1, "abc", 1000, ServersRequest()))
    server.inbox.frames.append((b"c", frame.replace(b"abc", NO_UTF8)))
    server.run()
    assert [body.reason for _, body in server.replies.bodies] == ["UNREADABLE_REQUEST"]
    server.replies.bodies.clear()
    assert isinstance(server.request(ServersRequest()), Servers), "the server keeps responding"


@pytest.mark.parametrize(
    ("message", "replies"),
    [
        ((2, 7, "", 1000, ServersRequest()), 1),
        ((1, 0, "", 1000, ["zz"]), 0),
        (("wb", 2, "", 700, 1, [(7, "later"), (0, "later"), (8, "later")]), 2),
        (("wb", 2, "", 700, 1, [(7, "later")] * 65), 0),
        ("another protocol", 0),
    ],
    ids=["later version", "id 0", "batch", "long batch", "no id"],
)
def test_unreadable_frame_gets_an_error_for_each_id(server: RequestHarness, message: object, replies: int) -> None:
    server.inbox.frames.append((b"c", msgspec.msgpack.encode(message)))
    server.run()
    assert [body.reason for _, body in server.replies.bodies] == ["UNREADABLE_REQUEST"] * replies


def test_command_with_a_non_string_key_or_an_extra_field_is_invalid(server: RequestHarness) -> None:
    """An extra field would be logged unchanged, and could mean something to a later version."""
    command = encode(KvPut("abc", b"v"))
    longer = msgspec.msgpack.encode([*msgspec.msgpack.decode(command), "from the future"])
    for odd in (command.replace(b"abc", NO_UTF8), longer):
        assert expect(Error, server.request(Write(msgspec.Raw(odd)))).code == "invalid"


@pytest.mark.parametrize(
    "frame",
    [with_extra_field(REQUEST), encode_request(Request(PROTOCOL_VERSION, 1, "", 1000, Write(msgspec.Raw(NESTED))))],
    ids=["field too many", "command"],
)
def test_deeply_nested_request_does_not_crash_the_server(server: RequestHarness, frame: bytes) -> None:
    server.inbox.frames.append((b"other", frame))
    server.run()
    assert isinstance(server.request(ServersRequest()), Servers), "the server keeps responding"


@pytest.mark.parametrize(
    ("decode", "frame"),
    [
        (decode_request, REQUEST),
        (decode_local_request, REQUEST),
        (decode_reply, encode_reply(Reply(1, Ok()))),
        (decode_peer, encode_peer("c1", StateWanted(sid("s1"), sid("s2"), 0))),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_deeply_nested_frame_is_rejected_by_every_decoder(decode: Callable[[bytes], object], frame: bytes) -> None:
    decode(frame)
    with pytest.raises(TransportError, match="unreadable"):
        decode(with_extra_field(frame))


@given(st.binary(max_size=64), st.integers(0, 40), st.integers(1, 255))
def test_decoders_raise_only_transport_errors(junk: bytes, at: int, flip: int) -> None:
    frame = bytearray(
        encode_request(Request(PROTOCOL_VERSION, 1, "token", 1000, Write(msgspec.Raw(encode(KvPut("key", b"v"))))))
    )
    frame[at % len(frame)] ^= flip
    for decode in (decode_peer, decode_reply):
        for data in (junk, bytes(frame)):
            try:
                decode(data)
            except TransportError:
                continue


def test_reply_too_large_for_a_frame_becomes_an_error() -> None:
    socket = RecordingSocket()
    answers = SocketReplies(socket, ServerMetrics())
    assert answers.send_to(Waiter(b"c", 7, 1.0), Info({"text": "x" * (MAX_FRAME_BYTES + 1)}))
    reply = decode_reply(socket.frames[0])
    assert isinstance(reply.body, Error)
    assert (reply.id, reply.body.code) == (7, "invalid")


def test_read_whose_answer_does_not_fit_the_send_buffer_may_be_retried() -> None:
    """A read gets a retryable error at once. A view gets none, because an error would end its subscription."""
    socket = RecordingSocket(capacity=1000)
    answers = SocketReplies(socket, ServerMetrics())
    keys = Keys(("k" * 1001,))
    assert not answers.send_to(Waiter(b"c", 7, 1.0), View(1, 1, 0, keys))
    assert socket.frames == []
    assert not answers.send_to(Waiter(b"c", 8, 1.0), ReadResult(1, keys))
    reply = decode_reply(socket.frames[0])
    assert isinstance(reply.body, Error)
    assert (reply.id, reply.body.code) == (8, "busy")
