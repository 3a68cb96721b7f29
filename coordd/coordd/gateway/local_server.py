"""The gateway's client for its parent server, over the pipe between them."""

import asyncio

import msgspec

from coordd.client import request_types
from coordd.errors import NoLeaderError, OutcomeUnknownError
from coordd.messages import gateway
from coordd.messages.client import Body, Error, Read, ReadResult, ReplyBody, Servers, ServersRequest, Write
from coordd.messages.command import Command, Done, LockGrant, encode
from coordd.messages.query import Query
from coordd.messages.reasons import error_of
from coordd.transport.pipe import Pipe

_ANSWER_S = 35.0
_encoder = msgspec.msgpack.Encoder()


class LocalServer:
    """Sends requests without a token, which the server runs with its own authority."""

    def __init__(self, pipe: Pipe) -> None:
        self._pipe = pipe
        self._last_request_id = 0
        self._waiting: dict[int, asyncio.Future[ReplyBody]] = {}
        self.leads = False
        """Whether the server is the leader. It accepts commands only then."""

    async def read(self, query: Query) -> ReadResult:
        """Read the server's applied state, which may lag behind the leader's."""
        return request_types.expect(await self._request(Read(query, "stale")), ReadResult)

    async def write(self, command: Command) -> Done | LockGrant:
        """Propose a command that is listed in `server.gateway.PROPOSED`. Raises: RequestError."""
        return request_types.written(await self._request(Write(msgspec.Raw(encode(command)))))

    async def servers(self) -> Servers:
        return request_types.expect(await self._request(ServersRequest()), Servers)

    def handle_reply(self, message: gateway.GatewayReply) -> None:
        reply = self._waiting.pop(message.number, None)
        if reply is not None and not reply.done():
            reply.set_result(message.body)

    async def _request(self, body: Body) -> ReplyBody:
        self._last_request_id += 1
        request_id = self._last_request_id
        reply = self._waiting[request_id] = asyncio.get_running_loop().create_future()
        try:
            if not self._pipe.send(
                gateway.encode_gateway(gateway.GatewayRequest(request_id, msgspec.Raw(_encoder.encode(body))))
            ):
                raise NoLeaderError("the pipe to the local server is full")
            async with asyncio.timeout(_ANSWER_S):
                answer: ReplyBody = await reply
        except TimeoutError:
            raise OutcomeUnknownError("the local server did not respond in time") from None
        finally:
            self._waiting.pop(request_id, None)
        if isinstance(answer, Error):
            raise error_of(answer)
        return answer
