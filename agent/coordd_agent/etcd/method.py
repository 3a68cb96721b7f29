"""How a method of etcd's API is written: a function, and a row in the table `METHODS`. Both gRPC
and the JSON gateway call it.

    async def _put(caller: Caller, request: Message) -> Message: ...

    METHODS = (Method("etcdserverpb.KV/Put", "kv/put", "PutRequest", _put),)

The function gets the caller and the request, and returns the response, its encoded bytes, or the
first `Chunk` of a large one. A streaming method gets an iterator of requests, and yields responses
or their bytes. Both raise `EtcdError`, or pass on `CoorddError` from the cluster.

A unary method runs as an `EagerTask`, so it is cheapest if it awaits nothing but agent `Future`s.

**The fast path.** Range, Put and Txn also have a `start` function, which gRPC calls instead of `run`
if nothing has to be awaited first. It handles the usual case with callbacks and without a task. For
anything else, including every error, it passes the remaining work to
`FastCall.continue_in_task`. No step runs twice, so a request is counted and sent only once. An
agent with an audit log has no fast path, so `Method.answer` sees how each call ends.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple, Protocol, TypeAlias

from coordd_agent.etcd.caller import REQUEST_S, Caller
from coordd_agent.etcd.connection.wire import Message, message_class
from coordd_agent.etcd.errors import REQUEST_TOO_LARGE, UNKNOWN, EtcdError, ReconnectError, record_limit

UnaryHandler: TypeAlias = Callable[[Caller, Message], Awaitable[Message]]


class FastCall(Protocol):
    """An admitted call on the fast path. It ends with `respond` or `continue_in_task`."""

    def callback[T](self, step: Callable[[FastCall, Caller, Message, T], None]) -> Callable[[T], None]:
        """Return a callback that runs `step` with this call, its caller, its request and the
        callback's argument, unless the client has left. An exception of `step` fails the call."""
        ...

    def respond(self, response: bytes) -> None: ...

    def continue_in_task(self, rest: UnaryHandler) -> None:
        """Run `rest` in place of `Method.run`."""
        ...


class Method(NamedTuple):
    name: str
    """Name of the gRPC method with its service, such as `etcdserverpb.KV/Range`."""
    path: str
    """Path in the JSON gateway, after `/v3/`. Multiple paths are separated by spaces."""
    request: str
    """Name of the request message in `proto/`."""
    run: Any
    """The handler. It takes the `Caller` and a message, or an async iterator of messages if `is_stream`."""
    is_stream: bool = False
    seconds: float = REQUEST_S
    """Timeout. A client can set a shorter one."""
    waits: bool = False
    """Whether the method blocks on other clients. If so, it is cancelled when its client
    disconnects."""
    errors_are_unknown: bool = False
    """Whether all errors have the code 2 (`UNKNOWN`), as they do in etcd for some methods."""
    burst: int = 1
    """Requests of a stream that are read before other work on the event loop gets its turn."""
    start: Callable[[FastCall, Caller, Message], None] | None = None
    """Starts an admitted request on the fast path. It may raise the errors of `run`."""
    max_bytes: int = 0
    """A size limit for the requests of a unary method, below that of all messages."""

    async def answer(
        self,
        caller: Caller,
        request: Message,
        parse: Callable[[str, bytes], Message] | None = None,
        *,
        admitted: bool | None = None,
        rest: UnaryHandler | None = None,
    ) -> Message:
        """Admit a unary call, run it and write it to the audit log. With `parse`, the request is
        still encoded: parsing may take long, so it follows the rate limit. Raises: EtcdError, and
        the errors of `parse`.

        A call that leaves the fast path passes the result of its `Caller.try_admit` as `admitted`,
        and its remaining work as `rest`.
        """
        if not (caller.try_admit() if admitted is None else admitted):
            try:
                await caller.wait_for_admission()
            except Exception as error:
                raise await self.failure(caller, error) from None
        if parse is not None:
            await caller.cluster.budget.acquire(len(request), caller.token)
            request = parse(self.request, request)
        try:
            if self.max_bytes and request.ByteSize() > self.max_bytes:
                raise REQUEST_TOO_LARGE()
            response = await (rest or self.run)(caller, request)
        except Exception as error:
            raise await self.failure(caller, error, request) from None  # it may be `error`, which would be a cycle
        except asyncio.CancelledError:
            caller.audit_cancelled(request)
            raise
        finally:
            caller.release_memory()
        if caller.cluster.audit is not None:
            await caller.audit(request)
        return response

    def decoded(self, response: Message | bytes) -> Message:
        """Return a response of the handler as a message."""
        if not isinstance(response, bytes):
            return response
        return message_class(self.request.replace("Request", "Response")).FromString(response)

    async def failure(self, caller: Caller, error: Exception, request: Message | None = None) -> EtcdError:
        """Write a failed request to the audit log, and return the error for the caller."""
        record_limit(error)
        await caller.audit(request, error)
        status = caller.status(error)
        is_unknown = self.errors_are_unknown and not isinstance(status, ReconnectError)
        return EtcdError(UNKNOWN, status.text) if is_unknown else status
