"""etcd's JSON gateway: the same methods over HTTP, such as `POST /v3/kv/range`."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Coroutine, Iterator, Mapping
from contextlib import aclosing
from functools import partial
from http import HTTPStatus

import msgspec

from coordd import limits
from coordd_agent.access.budget import ORDINARY_BYTES
from coordd_agent.etcd.caller import Backend, Caller
from coordd_agent.etcd.chunks import Chunk, messages
from coordd_agent.etcd.connection.grpc import MAX_MESSAGE_BYTES, too_large
from coordd_agent.etcd.connection.json_form import Json, JsonFormError, read_all, read_one, to_json, to_json_async
from coordd_agent.etcd.connection.wire import Message
from coordd_agent.etcd.errors import INVALID, UNKNOWN, EtcdError, ReconnectError, http_status
from coordd_agent.etcd.members import CLUSTER_VERSION, VERSION
from coordd_agent.etcd.method import Method
from coordd_agent.etcd.protocol import fields_of
from coordd_agent.httpserver import slices
from coordd_agent.httpserver.cross_origin import CrossOriginGuard
from coordd_agent.httpserver.reply import Reply, plain
from coordd_agent.httpserver.request import Incoming
from coordd_agent.metrics.api_requests import ETCD_REQUESTS

MAX_BODY_BYTES = limits.ETCD_JSON_BODY.size
_DRAIN_S = 0.5
"""How long a stopping agent waits for its watches to send their last line."""
_PREFIXES = ("/v3/", "/v3beta/", "/v3alpha/")
_JSON = {"Content-Type": "application/json", "X-Content-Type-Options": "nosniff"}


class JsonGateway:
    """Answers requests to the JSON gateway. Implements `http.connection.protocol.Answers`."""

    def __init__(self, cluster: Backend, methods: Mapping[str, Method], browsers: CrossOriginGuard) -> None:
        """`methods` maps each gateway path to its method."""
        self._cluster = cluster
        self._methods = methods
        self._browsers = browsers
        self._stopping = asyncio.Event()
        self._watches: set[asyncio.Future[None]] = set()
        """Each completes when a watch stream has sent its last line."""

    async def drain(self) -> None:
        """Fail all watch streams with `UNAVAILABLE`, as etcd does when it stops."""
        self._stopping.set()
        if self._watches:
            await asyncio.wait(self._watches, timeout=_DRAIN_S)

    def answer(self, incoming: Incoming) -> Reply | Coroutine[None, None, Reply]:
        if problem := self._browsers.rejection_reason(incoming.headers):
            return plain(403, problem)
        if incoming.crowded is not None:
            incoming.keep_alive = False
            return incoming.crowded
        path = incoming.path.decode("latin-1")
        if path == "/version":
            versions = {"etcdserver": VERSION, "etcdcluster": CLUSTER_VERSION}
            return _json_reply(versions) if incoming.method == "GET" else _text_reply(405, "Method Not Allowed\n")
        method = next((self._methods.get(path[len(prefix) :]) for prefix in _PREFIXES if path.startswith(prefix)), None)
        if method is None:
            return _text_reply(404, "404 page not found\n")
        if incoming.method == "OPTIONS":
            return Reply(200)
        if incoming.method != "POST":
            return _text_reply(405, "Method Not Allowed\n")
        incoming.stats = ETCD_REQUESTS[method.name]
        incoming.may_block = incoming.cancel_on_disconnect = method.is_stream or method.waits
        token = incoming.headers.get("authorization", "")
        caller = Caller(self._cluster, token, method.seconds, incoming.address, method.name)
        return self._stream(method, caller, incoming) if method.is_stream else self._unary(method, caller, incoming)

    def body_limit(self, incoming: Incoming) -> int:
        return MAX_BODY_BYTES

    def refuse_body(self, incoming: Incoming, size: int) -> Reply:
        return _error_reply(too_large(size))

    async def _unary(self, method: Method, caller: Caller, incoming: Incoming) -> Reply:
        try:
            response = await method.answer(caller, incoming.body, _parse)
            if isinstance(response, Chunk):
                return Reply(200, _chunked(response, caller), dict(_JSON))
            return Reply(200, await _encoded(caller, method.decoded(response)), dict(_JSON))
        except JsonFormError as error:
            return _error_reply(EtcdError(INVALID, str(error)))
        except Exception as error:
            return _error_reply(caller.status(error))

    async def _stream(self, method: Method, caller: Caller, incoming: Incoming) -> Reply:
        """Serve a streaming method. The first response determines the HTTP status; a later error is
        sent as a line of the body."""
        is_watch = method.request == "WatchRequest"
        requests = _iter_requests(read_all(method.request, incoming.body), method.burst)
        responses = method.run(caller, self._until_stopped(requests) if is_watch else requests)
        try:
            await caller.require_admission()
            await self._cluster.budget.acquire(len(incoming.body), caller.token)
            first = await anext(responses, None)
        except Exception as error:
            return _error_reply(await method.failure(caller, error))
        incoming.unsent_memory = self._cluster.hold(caller.token, caller.host)
        lines = _lines(method, caller, first, responses)
        return Reply(200, self._tracked(lines) if is_watch else lines, dict(_JSON))

    async def _until_stopped(self, requests: AsyncIterator[Message]) -> AsyncIterator[Message]:
        """Yield the requests, then raise ReconnectError when the agent stops."""
        while (request := await anext(requests, None)) is not None:
            yield request
        await self._stopping.wait()
        raise ReconnectError("coordd: the agent is stopping")

    async def _tracked(self, lines: AsyncGenerator[bytes]) -> AsyncGenerator[bytes]:
        """Yield the lines of a watch stream, and make `drain` wait for them."""
        self._watches.add(finished := asyncio.get_running_loop().create_future())
        try:
            async with aclosing(lines):
                async for line in lines:
                    yield line
        finally:
            self._watches.remove(finished)
            finished.set_result(None)


def _parse(kind: str, body: bytes) -> Message:
    """Parse the request of a unary call. Raises: JsonFormError, EtcdError."""
    request = read_one(kind, body)
    if (size := request.ByteSize()) > MAX_MESSAGE_BYTES:
        raise too_large(size)
    return request


async def _encoded(caller: Caller, message: Message) -> bytes:
    """Return a message as JSON, within the loop's budget. Raises: BusyError."""
    budget, size = caller.cluster.budget, message.ByteSize()
    if size <= ORDINARY_BYTES:
        await budget.acquire(size, caller.token)
        return slices.encode(to_json(message))
    pause = partial(budget.next_slice, caller.token)
    refusable = message if message.DESCRIPTOR.name == "RangeResponse" else None
    async with budget.rendering(refusable, size, caller.token):
        return b"".join(await slices.encode_in_slices(await to_json_async(message, pause), pause))


async def _chunked(first: Chunk, caller: Caller) -> AsyncGenerator[bytes]:
    """Yield the JSON object of a chunked response, with its list of keys first. After an error the
    body stays incomplete."""
    name = next(field.name for field in fields_of(first.message.DESCRIPTOR.name) if field.is_list)
    yield b'{"%s":[' % name.encode()
    separator, fields, held = b"", dict[str, Json](), caller.held
    async for message in messages(first):
        fields = await to_json_async(message, partial(caller.cluster.budget.next_slice, caller.token))
        if pairs := fields.pop(name, None):
            pairs = separator + msgspec.json.encode(pairs)[1:-1]
            separator = b","
            held.acquire(len(pairs))
            try:
                yield pairs
            finally:
                held.release(len(pairs))
    yield b"]," + msgspec.json.encode(fields)[1:]


async def _iter_requests(requests: Iterator[Message], burst: int) -> AsyncIterator[Message]:
    """Yield the requests in a body. Raises: EtcdError if a request is malformed."""
    try:
        for count, request in enumerate(requests, 1):
            yield request
            if not count % burst:
                await asyncio.sleep(0)  # yield to the event loop: a body may hold thousands of requests
    except JsonFormError as error:
        raise EtcdError(UNKNOWN, str(error)) from error


async def _lines(
    method: Method, caller: Caller, first: Message | None, responses: AsyncGenerator[Message]
) -> AsyncGenerator[bytes]:
    async with aclosing(responses):
        try:
            if first is not None:
                yield b'{"result":%b}\n' % await _encoded(caller, method.decoded(first))
                async for response in responses:
                    yield b'{"result":%b}\n' % await _encoded(caller, method.decoded(response))
        except Exception as error:
            yield _line({"error": _stream_error(await method.failure(caller, error))})


def _line(document: object) -> bytes:
    return msgspec.json.encode(document) + b"\n"


def _error_fields(error: EtcdError) -> dict[str, object]:
    return {"error": error.text, "message": error.text, "code": error.code}


def _stream_error(error: EtcdError) -> dict[str, object]:
    """Return an error with the fields of both etcd 3.5 and later versions."""
    status = HTTPStatus(http_status(error))
    return {**_error_fields(error), "grpc_code": error.code, "http_code": status.value, "http_status": status.phrase}


def _error_reply(error: EtcdError) -> Reply:
    return Reply(http_status(error), msgspec.json.encode(_error_fields(error)), dict(_JSON))


def _json_reply(document: object) -> Reply:
    return Reply(200, msgspec.json.encode(document), dict(_JSON))


def _text_reply(status: int, text: str) -> Reply:
    return Reply(
        status, text.encode(), {"Content-Type": "text/plain; charset=utf-8", "X-Content-Type-Options": "nosniff"}
    )
