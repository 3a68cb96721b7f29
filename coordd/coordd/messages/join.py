"""Messages on the join port, where servers that share a secret discover each other
(`server/bootstrap/join.py`).

Servers send a `Greeting`. Agents and other clients send an ordinary `Request` for the server list.
"""

import msgspec

from coordd.errors import TransportError
from coordd.messages.bootstrap import BootstrapMessage, BootstrapReply, JoinRejected, JoinRequest
from coordd.messages.client import Request, Servers
from coordd.messages.codec import decode_request
from coordd.messages.entry import UNREADABLE

MAX_JOIN_BYTES = 64 * 1024
"""Largest message on the join port. A configuration with a hundred members fits."""
NOT_A_CLIENT_PORT = "this is a join port: send requests to a client port"
"""The text of the error for any other request. Clients recognize it, so it must not change."""


class Announcement(msgspec.Struct, frozen=True, array_like=True, tag="an"):
    """A member's notice that its cluster exists, to a server that may have lost its disk. Only a
    member of another cluster replies, with its server list."""

    servers: Servers
    join_address: str
    """Where the sender's join port is."""


class Greeting(msgspec.Struct, frozen=True, array_like=True, tag="gr"):
    """A message from one server to another."""

    proof: bytes
    """Shows that the sender knows the secret, and not only the public key derived from it."""
    message: BootstrapMessage | JoinRequest | Announcement


class GreetingAnswer(msgspec.Struct, frozen=True, array_like=True, tag="ga"):
    message: BootstrapReply | Servers | JoinRejected


_encoder = msgspec.msgpack.Encoder()
_greeting = msgspec.msgpack.Decoder(Greeting)
_answer = msgspec.msgpack.Decoder(GreetingAnswer)


def encode_greeting(greeting: Greeting | GreetingAnswer) -> bytes:
    return _encoder.encode(greeting)


def decode_join_message(frame: bytes) -> Greeting | Request:
    """Decode a message received on the join port. Raises: TransportError if it is neither a
    greeting nor a request."""
    try:
        return _greeting.decode(frame)
    except UNREADABLE:
        return decode_request(frame)


def decode_greeting_answer(frame: bytes) -> BootstrapReply | Servers | JoinRejected:
    """Return the message in an answer to a `Greeting`. Raises: TransportError."""
    try:
        return _answer.decode(frame).message
    except UNREADABLE as error:
        raise TransportError(f"unreadable answer from a server: {error}") from error
