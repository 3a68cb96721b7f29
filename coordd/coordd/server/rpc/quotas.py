"""Limits on the memory held by waiting requests.

A waiting request takes one quota slot, which covers its first `FREE_BYTES` of memory. The rest
counts against a byte quota that is divided in the same way. So a few large requests can neither
exhaust the server's memory nor starve small ones.
"""

from typing import Literal, TypeAlias

from coordd.errors import BusyError
from coordd.messages import client as wire
from coordd.messages.coordinate import DIMENSIONS
from coordd.messages.value_count import FREE_BYTES, decoded_size
from coordd.quotas import OF_CONNECTION, OF_TOKEN, UNAUTHENTICATED, Caller, Quota
from coordd.server.rpc.replies import Waiter

MAX_BYTES = 64 * 1024 * 1024
_SMALL_FRAME_BYTES = 96
"""A frame up to this size is not measured: decoded, it takes about `FREE_BYTES` at most."""
_SMALL_HEARTBEAT_BYTES = 512
"""The same for a heartbeat with a valid coordinate, which has a fixed number of values."""

TrustLevel: TypeAlias = Literal["unauthenticated", "known", "management"]
"""A client's trust level. With ACLs enabled, "unauthenticated" means an unauthenticated client."""


class RequestQuota(Quota):
    """A quota for waiting requests, by count and by bytes."""

    def __init__(self, maximum: int, what: str) -> None:
        super().__init__(maximum, what)
        self._bytes = Quota(MAX_BYTES, f"bytes in {what}")

    def admit(self, caller: Caller, size: int, *, trusted: bool = False) -> None:
        """Acquire a slot for a request that holds `size` bytes of memory. Raises: BusyError."""
        self.acquire(caller, trusted=trusted)
        if size > FREE_BYTES:
            try:
                self._bytes.acquire(caller, size - FREE_BYTES, trusted=trusted)
            except BusyError:
                self.release(caller)
                raise

    def finish(self, caller: Caller, size: int) -> None:
        self.release(caller)
        if size > FREE_BYTES:
            self._bytes.release(caller, size - FREE_BYTES)


def caller_of(waiter: Waiter, token: str, trust_level: TrustLevel) -> Caller:
    """Return the caller whose quotas a request counts against. Unauthenticated clients share one
    quota."""
    connection = OF_CONNECTION, waiter.connection
    if trust_level == "management":
        return (connection,)
    return connection, ((OF_TOKEN, token) if trust_level == "known" else (UNAUTHENTICATED, ""))


def memory_of(request: wire.Request, frame_bytes: int) -> int:
    """Return about how many bytes a decoded request keeps allocated."""
    if frame_bytes <= _SMALL_FRAME_BYTES or type(request.body) is wire.Write:  # a command stays encoded
        return frame_bytes
    if type(request.body) is wire.AgentBeat and frame_bytes <= _SMALL_HEARTBEAT_BYTES:
        coordinate = request.body.coordinate
        if coordinate is None or len(coordinate.vector) == DIMENSIONS:
            return frame_bytes
    return max(frame_bytes, decoded_size(request))
