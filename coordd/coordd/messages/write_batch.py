"""Write batches: several deduplicated writes of one client and token in one request.

    WriteBatch(1, token, 700, 5, (BatchedWrite(17, 5000, 5, put), BatchedWrite(18, 4200, 6, delete)))

means the same as these two requests, in this order:

    Request(1, 17, token, 5000, Write(put, 700, 5, 5))
    Request(1, 18, token, 4200, Write(delete, 700, 6, 5))

**A batch is not atomic.** Each write has its own id, deadline, permission check, audit record, quota
charge, sequence number, log entry and result. The client retries each write on its own, in another
batch or as a single request.

**Replies.** Each write gets one reply, in any order: a `Reply` with its id, or an item of a
`BatchResults`. No write waits for another. A server sends `BatchResults` only for batched writes.

**Negotiation.** A batch is not a `Body`, so it can't be relayed by an agent or forwarded to a remote
datacenter, and a join port drops it. So a client sends batches only on a connection on which a server
has replied with `Servers.write_batches`.

**Limits.** A server drops a batch that exceeds `MAX_WRITES` or `MAX_FRAME_BYTES`. If it can't decode a
batch within these limits, it refuses each write.
"""

from typing import Annotated

import msgspec

from coordd.errors import TransportError
from coordd.messages.client import PROTOCOL_VERSION, PUSHED, Request, Write
from coordd.messages.decoders import LazyDecoder
from coordd.messages.entry import UNREADABLE
from coordd.messages.shapes import Wire

MAX_WRITES = 64
MAX_FRAME_BYTES = 15 * 1024
"""Keeps a batch among the small frames, whose queues are bounded by their length alone."""
HEADER_BYTES, WRITE_HEADER_BYTES = 40, 32
"""Upper bounds on the size of a batch without its token and writes, and of a write without its command."""
TAG = b"\xa2wb"
"""Bytes 1 to 3 of an encoded batch. A `Request` has its version there."""


class BatchedWrite(msgspec.Struct, frozen=True, array_like=True, gc=False):
    id: int
    budget_ms: int
    number: int
    command: bytes


class WriteBatch(Wire, frozen=True, tag="wb"):
    """The fields mean the same as in `Request` and `Write`."""

    version: int
    token: str
    client: int
    lowest: int
    writes: Annotated[tuple[BatchedWrite, ...], msgspec.Meta(min_length=1, max_length=MAX_WRITES)]

    def request(self, write: BatchedWrite) -> Request:
        """Return the single request that is equivalent to one of the writes."""
        body = Write(msgspec.Raw(write.command), self.client, write.number, self.lowest)
        return Request(self.version, write.id, self.token, write.budget_ms, body)


class _WriteHeader(msgspec.Struct, frozen=True, array_like=True):
    id: int


class _BatchHeaders(Wire, frozen=True, tag="wb"):
    """A `WriteBatch` of which only the request ids are decoded."""

    version: msgspec.Raw
    token: msgspec.Raw
    client: msgspec.Raw
    lowest: msgspec.Raw
    writes: Annotated[tuple[_WriteHeader, ...], msgspec.Meta(max_length=MAX_WRITES)]


_encode = msgspec.msgpack.Encoder().encode
_decoder: LazyDecoder[WriteBatch] = LazyDecoder(lambda: WriteBatch)


def encode_batch(batch: WriteBatch) -> bytes:
    return _encode(batch)


def request_ids(frame: bytes) -> list[int]:
    """Return the ids to answer in a batch that `decode_batch` refuses, if they can be read."""
    try:
        writes = msgspec.msgpack.decode(frame, type=_BatchHeaders).writes if len(frame) <= MAX_FRAME_BYTES else ()
    except UNREADABLE:
        return []
    return [write.id for write in writes if write.id != PUSHED]


def decode_batch(frame: bytes) -> WriteBatch:
    """Raises: TransportError if the batch is malformed, exceeds a limit or has another version."""
    if len(frame) > MAX_FRAME_BYTES:
        raise TransportError(f"write batch has {len(frame)} bytes; the limit is {MAX_FRAME_BYTES}")
    try:
        batch = _decoder.decode(frame)
    except UNREADABLE as error:
        raise TransportError(f"unreadable write batch: {error}") from error
    if batch.version != PROTOCOL_VERSION:
        raise TransportError(f"write batch of protocol version {batch.version}, this side speaks {PROTOCOL_VERSION}")
    return batch
