"""Responses that are too large to keep in memory, as a lazy list of chunks.

Merging the messages of all chunks, as protobuf defines it, gives the whole response. Every chunk
but the last has only the response's list of keys. Concatenated encodings merge in the same way, so
gRPC sends all chunks as one message.
"""

from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import NamedTuple

from coordd.quotas import Held, Quota
from coordd_agent.etcd.connection.wire import Message
from coordd_agent.etcd.errors import EXHAUSTED, INTERNAL, EtcdError
from coordd_agent.runtime.limits import record_refusal

MAX_RESPONSE_BYTES = (1 << 31) - 1
"""Largest gRPC message, as in etcd."""
_BUFFER_DIVISOR = 4
"""Chunks are buffered only while less than this fraction of the memory quota is in use."""


class Chunk(NamedTuple):
    message: Message
    read_next: Callable[[], Awaitable[Chunk]] | None = None
    """Reads the next chunk from the cluster; None for the last one. It can be called repeatedly."""


async def messages(chunk: Chunk) -> AsyncGenerator[Message]:
    """Yield the message of this chunk and of each following one."""
    yield chunk.message
    while chunk.read_next is not None:
        chunk = await chunk.read_next()
        yield chunk.message


async def encode(chunk: Chunk, held: Held, quota: Quota) -> AsyncGenerator[bytes]:
    """Yield one gRPC message in pieces, starting with its length prefix.

    The length requires reading all chunks first. Chunks that do not fit the buffer are read a second
    time, as fast as the caller consumes them. `held` counts the buffered bytes.

    Raises: EtcdError, BusyError, and the errors of the cluster.
    """
    buffered = deque([chunk.message.SerializeToString()])
    remaining, resume = len(buffered[0]), chunk.read_next
    held.acquire(remaining)
    while chunk.read_next is not None:
        is_contiguous = chunk.read_next is resume
        chunk = await chunk.read_next()
        piece = chunk.message.SerializeToString()
        remaining += len(piece)
        if remaining > MAX_RESPONSE_BYTES:
            record_refusal("response_bytes", f"response exceeds {MAX_RESPONSE_BYTES} bytes")
            raise EtcdError(EXHAUSTED, "coordd: response exceeds 2 GiB; use a limit or RangeStream")
        if is_contiguous and quota.taken + len(piece) <= quota.maximum // _BUFFER_DIVISOR:
            held.acquire(len(piece))
            buffered.append(piece)
            resume = chunk.read_next
    yield b"\0" + remaining.to_bytes(4, "big")
    while buffered:
        piece = buffered.popleft()
        remaining -= len(piece)
        if remaining < 0 or (remaining and not buffered and resume is None):
            raise EtcdError(INTERNAL, "coordd: the range changed while it was sent; retry the request")
        yield piece
        held.release(len(piece))
        if not buffered and resume is not None:
            message, resume = await resume()
            buffered.append(message.SerializeToString())
            held.acquire(len(buffered[0]))
