"""Messages at the ports on which servers with the same secret find each other
(`server/bootstrap/join.py`).

Servers send a `Greeting`. Agents and other clients send an ordinary `Request` for the list of
servers.
"""

import msgspec

from coordd.errors import TransportError
from coordd.messages.bootstrap import FoundingAnswer, FoundingQuestion, Here, Outside
from coordd.messages.client import Request, Servers
from coordd.messages.codec import decode_request
from coordd.messages.entry import UNREADABLE

MAX_MEETING_BYTES = 64 * 1024
"""Largest message there. A configuration with a hundred members fits."""


class Greeting(msgspec.Struct, frozen=True, array_like=True, tag="gr"):
    """A message from one server to another."""

    proof: bytes
    """Shows that the sender knows the secret, and not only the public key derived from it."""
    message: FoundingQuestion | Here


class GreetingAnswer(msgspec.Struct, frozen=True, array_like=True, tag="ga"):
    message: FoundingAnswer | Servers | Outside


_encoder = msgspec.msgpack.Encoder()
_greeting = msgspec.msgpack.Decoder(Greeting)
_answer = msgspec.msgpack.Decoder(GreetingAnswer)


def encode_greeting(greeting: Greeting | GreetingAnswer) -> bytes:
    return _encoder.encode(greeting)


def decode_meeting(frame: bytes) -> Greeting | Request:
    """Decode a message at such a port. Raises: TransportError if it is neither of the two kinds."""
    try:
        return _greeting.decode(frame)
    except UNREADABLE:
        return decode_request(frame)


def decode_greeting_answer(frame: bytes) -> FoundingAnswer | Servers | Outside:
    """Return the message in an answer to a `Greeting`. Raises: TransportError."""
    try:
        return _answer.decode(frame).message
    except UNREADABLE as error:
        raise TransportError(f"unreadable answer from a server: {error}") from error
