"""A client of etcd's API that records all it sees in a history."""

import asyncio
import itertools
import zlib
from collections import deque
from collections.abc import AsyncIterator
from typing import Any

from msgspec.structs import asdict, replace

from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.wire import Message
from tests.correctness.etcd_guarantees.history import (
    Action,
    Compaction,
    Delete,
    Delivery,
    Event,
    Failure,
    Get,
    History,
    KeyValue,
    Operation,
    Put,
    Request,
    Response,
    Stream,
    Watch,
    WatchRequest,
)
from tests.correctness.etcd_guarantees.transport import CallError, Responses, Transport

LARGE = "*"
"""A value that ends with this character is padded to `LARGE_BYTES` on the wire."""
LARGE_BYTES = 400_000
TIMEOUT_S = 5.0
_ALL_WATCHES = -1
_NO_PUT = 0
_METHODS = {"range": "Range", "put": "Put", "delete_range": "DeleteRange", "txn": "Txn"}
_FAILURES: dict[str, Failure] = {"compacted": "compacted", "future revision": "future", "lease not found": "no lease"}


class Client:
    def __init__(self, transport: Transport, history: History, token: str = "") -> None:
        self.history = history
        self.endpoints = transport.endpoints
        self._transport = transport
        self._token = token
        self._clock = asyncio.get_running_loop().time
        self._epoch = self._clock()

    def now(self) -> float:
        return self._clock() - self._epoch

    async def close(self) -> None:
        await self._transport.close()

    async def call(
        self, endpoint: int, method: str, request: Message, seconds: float | None = TIMEOUT_S, token: str = ""
    ) -> Any:
        """Make a call without recording it. Raises: CallError."""
        data = await self._transport.call(endpoint, method, request.SerializeToString(), seconds, token or self._token)
        response = wire.message_class(request.DESCRIPTOR.name.replace("Request", "Response")).FromString(data)
        if term := response.header.raft_term:
            self.history.terms.setdefault(term, self.now())
        return response

    def open(self, endpoint: int, method: str, requests: AsyncIterator[bytes]) -> Responses:
        return self._transport.open(endpoint, method, requests, self._token)

    async def execute(
        self, endpoint: int, request: Request, seconds: float = TIMEOUT_S, reader_token: str = ""
    ) -> Response | Failure:
        kind, message = _encode_request(request)
        start = self.now()
        outcome: Response | Failure
        try:
            reply = await self.call(endpoint, f"etcdserverpb.KV/{_METHODS[kind]}", message, seconds, reader_token)
            outcome = _decode_response(kind, reply)
        except CallError as error:
            outcome = next((failure for text, failure in _FAILURES.items() if text in error.details), "unknown")
            outcome = "denied" if error.code == "PERMISSION_DENIED" else outcome
        self.history.operations.append(Operation(endpoint, start, self.now(), request, outcome, bool(reader_token)))
        return outcome

    async def compact(self, endpoint: int, revision: int) -> None:
        start, acknowledged = self.now(), True
        try:
            await self.call(endpoint, "etcdserverpb.KV/Compact", wire.CompactionRequest(revision=revision))
        except CallError:
            acknowledged = False
        self.history.compactions.append(Compaction(start, revision, acknowledged))

    def open_stream(self, endpoint: int) -> WatchStream:
        self.history.streams.append(record := Stream(endpoint))
        return WatchStream(self, record)

    async def record_changes(self, request: WatchRequest) -> None:
        """Record the change log with a plain watch on a stream of its own, until cancelled."""
        for endpoint in itertools.cycle(self.endpoints):
            stream = self.open_stream(endpoint)
            watch, recorded = stream.create(request), 0
            try:
                while await stream.read() and stream.watches:
                    self.history.changes += [event for part in watch.deliveries[recorded:] for event in part.events]
                    recorded = len(watch.deliveries)
            finally:
                stream.close()
            request = replace(request, start_revision=watch.next_revision)
            await asyncio.sleep(0.1)


class Dispatcher:
    """Assigns the responses of a stream to its watches, by the rules of etcd's Go client.

    That client has one buffer for fragments. While the buffer is in use, the client drops the
    responses of other watches, and a response that creates or cancels a watch clears the buffer.
    """

    def __init__(self) -> None:
        self.pending: deque[Watch] = deque()
        """Watches that the server has not confirmed yet, in the order of their requests."""
        self.active: dict[int, Watch] = {}
        self._fragments: list[Message] = []

    @property
    def is_collecting_fragments(self) -> bool:
        return bool(self._fragments)

    def receive(self, response: Message, now: float) -> None:
        if response.created or response.canceled:
            self._fragments = []
            if response.created:
                self.active[response.watch_id] = self.pending.popleft()
                self.active[response.watch_id].created_revision = response.header.revision
            if response.canceled and (watch := self.active.pop(response.watch_id, None)):
                watch.cancel_reason, watch.compact_revision = response.cancel_reason, response.compact_revision
            return
        if self._fragments and self._fragments[0].watch_id != response.watch_id:
            return
        self._fragments.append(response)
        if response.fragment:
            return
        fragments, self._fragments = self._fragments, []
        events = tuple(_decode_event(event) for fragment in fragments for event in fragment.events)
        broadcast = response.watch_id == _ALL_WATCHES
        for number, watch in self.active.items():
            if broadcast or number == response.watch_id:
                watch.deliveries.append(Delivery(now, fragments[0].header.revision, events, len(fragments), broadcast))


class WatchStream(Dispatcher):
    def __init__(self, client: Client, record: Stream) -> None:
        super().__init__()
        self._record = record
        self._clock = client.now
        self._requests: asyncio.Queue[Message | None] = asyncio.Queue()
        self._call = client.open(record.endpoint, "etcdserverpb.Watch/Watch", self._serialized_requests())

    @property
    def watches(self) -> list[Watch]:
        """Return the watches that neither side has canceled."""
        return [*self.active.values(), *self.pending]

    def create(self, request: WatchRequest, *, resumed: bool = False) -> Watch:
        watch = Watch(request, self._clock(), resumed)
        self._record.watches.append(watch)
        self.pending.append(watch)
        fields = asdict(request) | {"key": _encode_key(request.key)}
        fields |= {"range_end": _encode_key(fields.pop("end")), "filters": [_NO_PUT] * fields.pop("no_put")}
        self._requests.put_nowait(wire.WatchRequest(create_request=fields))
        return watch

    def cancel(self, number: int) -> None:
        self.active.pop(number, None)
        self._requests.put_nowait(wire.WatchRequest(cancel_request={"watch_id": number}))

    def request_progress(self) -> None:
        self._requests.put_nowait(wire.WatchRequest(progress_request={}))

    async def read(self) -> bool:
        """Record the next response. Return False if the stream has ended."""
        try:
            data = await self._call.read()
        except CallError as error:
            self._record.status = error.code
            return False
        response = wire.WatchResponse.FromString(data)
        self.receive(response, self._clock())
        if response.compact_revision:  # etcd answers no progress request while a compacted watch exists
            self.cancel(response.watch_id)
        return True

    def close(self) -> None:
        self._call.close()
        self._requests.put_nowait(None)

    async def _serialized_requests(self) -> AsyncIterator[bytes]:
        while (request := await self._requests.get()) is not None:
            yield request.SerializeToString()


def _encode_request(request: Request) -> tuple[str, Message]:
    if len(request.success) == 1 and not request.compares:
        return _encode_action(request.success[0], serializable=request.serializable)
    success, failure = (
        [{f"request_{kind}": message} for kind, message in map(_encode_action, actions)]
        for actions in (request.success, request.failure)
    )
    compares = [
        {"target": "MOD", "key": _encode_key(compare.key), "mod_revision": compare.mod_revision}
        for compare in request.compares
    ]
    return "txn", wire.TxnRequest(compare=compares, success=success, failure=failure)


def _encode_action(action: Action, *, serializable: bool = False) -> tuple[str, Message]:
    key = _encode_key(action.key)
    match action:
        case Get(_, end, revision):
            return "range", wire.RangeRequest(
                key=key, range_end=_encode_key(end), revision=revision, serializable=serializable
            )
        case Put(_, value, prev_kv, lease):
            return "put", wire.PutRequest(key=key, value=_encode_value(value), prev_kv=prev_kv, lease=lease)
        case Delete(_, end):
            return "delete_range", wire.DeleteRangeRequest(key=key, range_end=_encode_key(end), prev_kv=True)


def _encode_key(key: str) -> bytes:
    return key.encode("latin-1")


def _encode_value(value: str) -> bytes:
    return value.encode().ljust(LARGE_BYTES if value.endswith(LARGE) else 0)


def _decode_response(kind: str, reply: Message) -> Response:
    if kind != "txn":
        return Response(reply.header.revision, (_decode_result(kind, reply),))
    results = []
    for part in reply.responses:
        field = part.WhichOneof("response")
        results.append(_decode_result(field.removeprefix("response_"), getattr(part, field)))
    return Response(reply.header.revision, tuple(results), reply.succeeded)


def _decode_result(kind: str, reply: Message) -> tuple[KeyValue, ...]:
    if kind == "put":
        return (_decode_pair(reply.prev_kv),) if reply.HasField("prev_kv") else ()
    return tuple(map(_decode_pair, reply.kvs if kind == "range" else reply.prev_kvs))


def _decode_event(event: Message) -> Event:
    pair = _decode_pair(event.kv)
    previous = _decode_pair(event.prev_kv) if event.HasField("prev_kv") else None
    return Event(pair.mod_revision, pair.key, None if event.type else pair, previous)


def _decode_pair(pair: Message) -> KeyValue:
    data = pair.value
    value = data.partition(b" ")[0].decode("latin-1")
    if data != _encode_value(value):
        value = f"corrupt: {len(data)} bytes, CRC {zlib.crc32(data):08x}"
    return KeyValue(
        pair.key.decode("latin-1"), value, pair.create_revision, pair.mod_revision, pair.version, pair.lease
    )
