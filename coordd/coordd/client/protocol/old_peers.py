"""Refuses servers and agents before 0.9, which silently ignore the fields that they don't know. No I/O.

A reply without `Reply.level` is from 0.9 or earlier, so the client sends its sender `PROBE`. Until the
answer arrives, it withholds that peer's results, except those of cached reads. An agent of 0.9 can't
answer during an outage, so the results are delivered if the probe fails or is late.
"""

import math

import msgspec

from coordd.client.protocol.call_errors import too_old_error
from coordd.client.protocol.exchange import Exchange
from coordd.client.protocol.placement import Placement
from coordd.messages.acl_query import OwnToken
from coordd.messages.client import (
    AgentBeat,
    BatchResults,
    Body,
    Error,
    Forwarding,
    Keepalive,
    Read,
    ReadResult,
    RenewSession,
    ReplyBody,
    ServersRequest,
)
from coordd.messages.local import UpdateTtlCheck
from coordd.messages.query import Tokens
from coordd.messages.reasons import reply_of

PROBE = Read(OwnToken(sso=True), "stale")
"""It needs no token. Version 0.9 returns `Sso`, and earlier versions return `Tokens`."""
PROBE_TIMEOUT_S = 2.0
PROBE_INTERVAL_S = 30.0


def proves_too_old(probe_reply: ReplyBody) -> bool:
    return type(probe_reply) is ReadResult and type(probe_reply.value) is Tokens


def waits_for_probe(body: Body) -> bool:
    """Return False for a read that an agent may answer from its cache, and for a sign of life."""
    if type(body) is Read:
        return not (body.consistency == "stale" or body.seen is not None or body.waits)
    return type(body) not in (ServersRequest, Keepalive, AgentBeat, RenewSession, UpdateTtlCheck)


class _Probe(msgspec.Struct):
    request: int
    late_at: float
    """From this time on, results are not withheld."""
    repeat_at: float
    withheld: dict[int, tuple[float, ReplyBody]] = msgspec.field(default_factory=dict)
    """Replies by request id, each with the time at which it is delivered anyway."""


class OldPeers:
    """The probes of one core, at most one for each connection."""

    def __init__(self, exchange: Exchange, placement: Placement) -> None:
        self.next_deadline = math.inf
        self._exchange = exchange
        self._placement = placement
        self._probes: dict[str, _Probe] = {}

    def intercept(self, server: str, request: int, body: ReplyBody, now: float) -> bool:
        """Process a reply without a level. Return False if the caller must handle it as usual."""
        probe = self._probes.get(server)
        if probe is not None and request == probe.request:
            self._answered(server, probe, body, now)
            return True
        if server in self._exchange.too_old:
            self._end_subscriptions(server, now)
            return False
        if probe is None or probe.repeat_at <= now:
            self._deliver(server, math.inf, now)
            probe = _Probe(self._exchange.next_request(), now + PROBE_TIMEOUT_S, now + PROBE_INTERVAL_S)
            self._probes[server] = probe
            self._exchange.send_message(server, PROBE, "", probe.request, probe.repeat_at)
        if probe.late_at <= now or type(body) in (Error, Forwarding):
            return False
        replies = body.replies if type(body) is BatchResults else ((request, body),)
        is_withheld = False
        for each, reply in replies:
            if (call := self._exchange.call_of(each)) is not None and waits_for_probe(call.body):
                deliver_at = min(probe.late_at, (now + call.deadline) / 2)
                probe.withheld[each], is_withheld = (deliver_at, reply), True
                self.next_deadline = min(self.next_deadline, deliver_at)
        return is_withheld

    def tick(self, now: float) -> None:
        for server in self._probes:
            self._deliver(server, now, now)
        times = (at for probe in self._probes.values() for at, _ in probe.withheld.values())
        self.next_deadline = min(times, default=math.inf)

    def lost(self, server: str, now: float) -> None:
        """Deliver the withheld replies, and forget the peer: after a reconnect it may run another version."""
        self._deliver(server, math.inf, now)
        self._probes.pop(server, None)
        self._exchange.too_old.discard(server)

    def _answered(self, server: str, probe: _Probe, body: ReplyBody, now: float) -> None:
        probe.late_at, probe.repeat_at = now, math.inf if type(body) is ReadResult else now
        if proves_too_old(body):
            self._exchange.refuse_peer(server)
            self._end_subscriptions(server, now)
        self._deliver(server, math.inf, now)

    def _end_subscriptions(self, server: str, now: float) -> None:
        for subscription in self._placement.subscriptions.at(server):
            self._placement.received(server, subscription.request, reply_of(too_old_error(server)), now)

    def _deliver(self, server: str, until: float, now: float) -> None:
        withheld = self._probes[server].withheld if server in self._probes else {}
        for request, (at, body) in list(withheld.items()):
            if at <= until:
                del withheld[request]
                self._exchange.answered(server, request, body, now)
