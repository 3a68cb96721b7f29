"""A blocking client of etcd's API for tests and benchmarks that send many or large requests."""

import queue
import threading
import time
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any

import grpc

from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.server import METHODS

DEADLINE_S = 300.0
"""Time for a call with its retries, which may wait behind large requests on a slow machine."""
RETRYABLE = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
_METHODS = {method.name.partition("/")[2]: method for method in METHODS}
_OPTIONS = (
    ("grpc.max_receive_message_length", -1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
)
_TXN_BYTES, _TXN_PUTS = 1 << 20, 128

Fields = Mapping[str, Any]


def prefix(key: bytes) -> dict[str, Any]:
    """Return the fields that select all keys with a prefix."""
    return {"key": key, "range_end": key[:-1] + bytes([key[-1] + 1])}


class EtcdClient:
    """One connection. Methods are named without their service, as in `call("Put", key=b"a")`."""

    def __init__(self, address: str, token: str = "", headers: Sequence[tuple[str, str]] = ()) -> None:
        self._channel = grpc.insecure_channel(address, _OPTIONS)
        self._metadata = (*([("token", token)] if token else []), *headers)
        self._streams: list[Stream] = []

    def close(self) -> None:
        for stream in self._streams:
            stream.close()
        self._channel.close()

    def start(self, method: str, /, **fields: Any) -> Any:
        """Begin a call without a deadline, and return its future."""
        return self._start(method, fields, None)

    def _start(self, method: str, fields: Fields, seconds: float | None) -> Any:
        request, call = self._bind(method, self._channel.unary_unary)
        return call.future(request(**fields), timeout=seconds, metadata=self._metadata)

    def _bind(self, method: str, kind: Any) -> tuple[Any, Any]:
        row = _METHODS[method]
        response = "RangeStreamResponse" if method == "RangeStream" else row.request.replace("Request", "Response")
        request = wire.message_class(row.request)
        return request, kind(f"/{row.name}", request.SerializeToString, wire.message_class(response).FromString)

    def call(self, method: str, /, **fields: Any) -> Any:
        """Make a call, and repeat it after a timeout or an election. Raises: grpc.RpcError."""
        return next(self.call_each(method, [fields]))

    def call_each(self, method: str, requests: Iterable[Fields], concurrency: int = 64) -> Iterator[Any]:
        """Make concurrent calls as `call` does, and yield the responses in order."""
        started = ((fields, self._start(method, fields, DEADLINE_S)) for fields in requests)
        pending = deque(islice(started, concurrency))
        while pending:
            fields, future = pending.popleft()
            deadline = time.monotonic() + DEADLINE_S
            while future.code() in RETRYABLE and time.monotonic() < deadline:
                time.sleep(0.1)
                future = self._start(method, fields, DEADLINE_S)
            yield future.result()
            pending.extend(islice(started, 1))

    def fill(self, key_prefix: bytes, count: int, value_bytes: int, lease: int = 0) -> None:
        """Put `count` numbered keys, in transactions."""
        step, value = max(1, min(_TXN_PUTS, _TXN_BYTES // (value_bytes + 1))), bytes(value_bytes)

        def transaction(first: int) -> Fields:
            keys = (b"%s%06d" % (key_prefix, number) for number in range(first, min(count, first + step)))
            return {"success": [{"request_put": {"key": key, "value": value, "lease": lease}} for key in keys]}

        deque(self.call_each("Txn", map(transaction, range(0, count, step)), concurrency=4), maxlen=0)

    def count(self, key_prefix: bytes) -> int:
        return int(self.call("Range", **prefix(key_prefix), count_only=True).count)

    def stream(self, method: str) -> Stream:
        request, call = self._bind(method, self._channel.stream_stream)
        self._streams.append(Stream(request, lambda requests: call(requests, metadata=self._metadata)))
        return self._streams[-1]


class Stream:
    """A thread reads the responses into a queue, so that the server never waits for this client."""

    def __init__(self, request: Any, start: Any) -> None:
        self._request = request
        self._requests: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._responses: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._call = start(iter(self._requests.get, None))
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        try:
            for response in self._call:
                self._responses.put(response)
            self._responses.put(EOFError("the stream has ended"))
        except grpc.RpcError as error:
            self._responses.put(error)

    def send(self, **fields: Any) -> None:
        self._requests.put(self._request(**fields))

    def receive(self, seconds: float = DEADLINE_S) -> Any:
        """Return the next response. Raises: queue.Empty, grpc.RpcError, EOFError."""
        if isinstance(response := self._responses.get(timeout=seconds), Exception):
            raise response
        return response

    def close(self) -> None:
        self._requests.put(None)
        self._call.cancel()
        self._reader.join()


class LeaseKeeper:
    """Renews leases on one stream, each a third of its TTL after its last response."""

    def __init__(self, client: EtcdClient) -> None:
        self.renewals = 0
        self.lost: set[int] = set()
        self.error: Exception | None = None
        """The error that ended the stream."""
        self._client = client
        self._stream = client.stream("LeaseKeepAlive")
        self._due: deque[tuple[float, int]] = deque()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def grant(self, count: int, ttl_s: int) -> list[int]:
        """Grant leases, and renew them from now on. All leases of a keeper need the same TTL."""
        leases = []
        for response in self._client.call_each("LeaseGrant", [{"TTL": ttl_s}] * count):
            self._stream.send(ID=response.ID)
            leases.append(response.ID)
        return leases

    def _run(self) -> None:
        while not self._stopping.is_set():
            while self._due and self._due[0][0] <= time.monotonic():
                self._stream.send(ID=self._due.popleft()[1])
            try:
                response = self._stream.receive(0.05)
            except queue.Empty:
                continue
            except (grpc.RpcError, EOFError) as error:
                self.error = error
                return
            if response.TTL > 0:
                self.renewals += 1
                self._due.append((time.monotonic() + response.TTL / 3, response.ID))
            else:
                self.lost.add(response.ID)

    def close(self) -> None:
        self._stopping.set()
        self._thread.join()
        self._stream.close()
