"""Turns the messages that a client has queued into frames. No I/O.

Write batches (`messages/write_batch.py`) only change how attempts are encoded. Each write remains a
call with its own attempts, so it is retried on its own.
"""

import msgspec

from coordd.client.protocol.calls import Call
from coordd.client.protocol.sequencing import Numbering
from coordd.client.protocol.servers import ServerList
from coordd.messages import write_batch
from coordd.messages.client import PROTOCOL_VERSION, Body, Read, Request, Write
from coordd.messages.codec import encode_request, wrap_for_forwarding
from coordd.messages.write_batch import BatchedWrite, WriteBatch, encode_batch


class Send(msgspec.Struct, frozen=True):
    """A frame for a server. If the shell can't send it, it calls `not_sent(request)`."""

    server: str
    request: int
    frame: bytes
    is_urgent: bool = False
    """Whether it is for the urgent connection, which the shell has reported as up (`lanes.py`)."""


class Outgoing(msgspec.Struct, frozen=True):
    server: str
    request: int
    body: Body
    token: str
    deadline: float
    call: Call | None
    forward_to: str = ""
    is_urgent: bool = False


def _group_writes(outgoing: list[Outgoing]) -> list[list[Outgoing]]:
    """Group the deduplicated writes that can share a batch. Any other message is a group of its own,
    and the attempts of finished calls are left out. The order stays, except that a write may
    overtake reads."""
    groups: list[list[Outgoing]] = []
    batch: list[Outgoing] = []
    shared, room = None, 0
    for item in outgoing:
        body, call = item.body, item.call
        if call is not None and call.finished:
            continue
        if call is None or not call.number or call.datacenter or item.forward_to or type(body) is not Write:
            groups.append([item])
            if type(body) is not Read:
                shared = None
            continue
        size = len(body.command) + write_batch.WRITE_HEADER_BYTES
        key = item.server, item.token, call.client
        if key != shared or size > room or len(batch) == write_batch.MAX_WRITES:
            batch, shared = [], key
            room = write_batch.MAX_FRAME_BYTES - write_batch.HEADER_BYTES - len(item.token.encode())
            groups.append(batch)
        batch.append(item)
        room -= size
    return groups


class Outbox:
    def __init__(self, servers: ServerList, numbering: Numbering) -> None:
        self._servers = servers
        self._numbering = numbering
        self.queued: list[Outgoing] = []
        self._batched: dict[int, list[Outgoing]] = {}
        """The attempts in each batch of the last `take_sends`, by `Send.request`."""

    def requests_in(self, send: int) -> list[int]:
        """Return the requests in a frame of the last `take_sends`."""
        return [item.request for item in self._batched.pop(send, ())] or [send]

    def take_sends(self, now: float) -> list[Send]:
        """Return the frames to send now, in order. Each carries its remaining time budget; a
        deduplicated write also carries the lowest outstanding sequence number."""
        outgoing, self.queued, self._batched = self.queued, [], {}
        if len(outgoing) < 2:
            return self._encode_each(outgoing, now) if outgoing else []
        sends = []
        for group in _group_writes(outgoing):
            peer = self._servers.peers.get(group[0].server)
            if len(group) > 1 and peer is not None and peer.link.reads_batches:
                sends.append(self._encode_batch(group, now))
            else:
                sends += self._encode_each(group, now)
        return sends

    def _encode_each(self, outgoing: list[Outgoing], now: float) -> list[Send]:
        sends = []
        for item in outgoing:
            body, call = item.body, item.call
            if call is not None:
                if call.finished:
                    continue
                if call.number and type(body) is Write:
                    body = Write(body.command, call.client, call.number, self._numbering.lowest)
                if call.datacenter:
                    body = wrap_for_forwarding(call.datacenter, body)
            budget = max(1, int((item.deadline - now) * 1000))
            frame = encode_request(Request(PROTOCOL_VERSION, item.request, item.token, budget, body, item.forward_to))
            sends.append(Send(item.server, item.request, frame, item.is_urgent))
        return sends

    def _encode_batch(self, group: list[Outgoing], now: float) -> Send:
        first, client, writes = group[0], 0, []
        for item in group:
            body, call = item.body, item.call
            assert call is not None
            assert type(body) is Write
            client, budget = call.client, max(1, int((item.deadline - now) * 1000))
            writes.append(BatchedWrite(item.request, budget, call.number, bytes(body.command)))
        self._batched[first.request] = group
        batch = WriteBatch(PROTOCOL_VERSION, first.token, client, self._numbering.lowest, tuple(writes))
        return Send(first.server, first.request, encode_batch(batch))
