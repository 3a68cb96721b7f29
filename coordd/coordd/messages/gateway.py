"""Messages between a server and its gateway, the child process that talks to remote datacenters.

    server                                        gateway
    Configure(joined=(Joined("dc2", …),))  ->
    Forward(7, "dc2", token, 5000, body)   ->
    Forget(7)                              ->     if the client is gone
                                           <-     Answer(7, the reply of dc2)
                                           <-     StatusReport(…) once a second, also as a heartbeat
                                           <-     GatewayRequest(1, Read(…)) to its own server
    GatewayReply(1, ReadResult(…))         ->

The server passes requests and replies through without decoding them.
"""

from typing import TypeAlias

import msgspec

from coordd.messages.client import Error, ReplyBody
from coordd.messages.datacenter import ServerElsewhere
from coordd.messages.prepared_query import PreparedQuery
from coordd.messages.results import TokenRules
from coordd.messages.shapes import Row, Wire


class Joined(Row, frozen=True):
    name: str
    cluster_id: str
    """Empty for a Raft group that was not reached yet. Its keys authenticate it."""
    servers: tuple[ServerElsewhere, ...]
    token: str


class Configure(Wire, frozen=True, tag="c"):
    joined: tuple[Joined, ...]
    leads: bool
    """Whether the server leads its cluster."""


class Forward(Wire, frozen=True, tag="a"):
    number: int
    datacenter: str
    token: str
    budget_ms: int
    body: msgspec.Raw
    service: str = ""
    """See `Elsewhere.service`."""
    choice: PreparedQuery | None = None
    """Return only the instances that this query chooses."""
    rules: TokenRules | None = None
    """With `service`: return only the instances that these rules allow. None allows all."""


class Forget(Wire, frozen=True, tag="x"):
    """Cancel the `Forward` with this number."""

    number: int


class Answer(Wire, frozen=True, tag="r"):
    number: int
    body: msgspec.Raw


class Failed(Wire, frozen=True, tag="f"):
    """The request failed, locally or remotely."""

    number: int
    error: Error


class LinkStatus(Row, frozen=True):
    """The state of the WAN link to one datacenter."""

    name: str
    up: bool
    round_trip_us: int
    contact_ms: int
    """How long ago the datacenter last answered; -1 if it has never done so."""
    fault: str
    servers: tuple[ServerElsewhere, ...]
    """The remote cluster's current servers; empty if unknown."""
    cluster_id: str = ""


class StatusReport(Wire, frozen=True, tag="t"):
    lines: tuple[LinkStatus, ...]


class GatewayRequest(Wire, frozen=True, tag="o"):
    """A request of the gateway itself to its server: an encoded `client.Read` or `client.Write`."""

    number: int
    body: msgspec.Raw


class GatewayReply(Wire, frozen=True, tag="oa"):
    number: int
    body: ReplyBody


ToGateway: TypeAlias = Configure | Forward | Forget | GatewayReply
FromGateway: TypeAlias = Answer | Failed | StatusReport | GatewayRequest

_encoder = msgspec.msgpack.Encoder()
to_gateway: msgspec.msgpack.Decoder[ToGateway] = msgspec.msgpack.Decoder(ToGateway)
from_gateway: msgspec.msgpack.Decoder[FromGateway] = msgspec.msgpack.Decoder(FromGateway)


def encode_gateway(message: ToGateway | FromGateway) -> bytes:
    return _encoder.encode(message)
