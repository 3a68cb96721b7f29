"""etcd's API over a real state in memory: its methods, without sockets or servers."""

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import aclosing
from typing import Any, cast

from coordd.client import ClientRequest
from coordd.errors import CoorddError
from coordd.messages import levels
from coordd.messages.client import (
    Body,
    Info,
    InfoRequest,
    ReplyBody,
    Servers,
    ServersRequest,
    ServerState,
    Write,
)
from coordd.messages.command import RaiseFeatureLevel
from coordd.messages.entry import encode_configuration
from coordd.messages.keyspace import SetHistory
from coordd.types import Configuration, Member
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.cluster.subscriptions import Subscriptions
from coordd_agent.etcd.caller import Backend, Caller
from coordd_agent.etcd.chunks import Chunk, messages
from coordd_agent.etcd.connection.server import METHODS
from coordd_agent.etcd.connection.wire import Message, message_class
from coordd_agent.requests.dispatch import Requests
from tests.unit.agent.consul.served import StateCluster

_METHODS = {method.name.partition("/")[2]: method for method in METHODS} | {method.name: method for method in METHODS}
"""By short and by full name. The short name `Watch` is etcd's method, not that of gRPC's health service."""


class _State(StateCluster):
    """Of a cluster with this id. The reply to one write may be lost, as if its caller had gone away."""

    def __init__(self, name: str, level: int) -> None:
        super().__init__()
        self.name = name
        self.supported = level
        self.lost_write: int | None = None
        """The next one is 0."""
        member = Member(self.server.id, self.server.raft_address, self.server.client_address, "k" * 40, voter=True)
        machine, world = self.world.machine, self.world
        machine.apply(1, [(world.term, encode_configuration(Configuration(name, "dc1", (member,))))])
        world.done(RaiseFeatureLevel(world.term, level))
        world.done(SetHistory(first_use=True))

    async def ask(self, ask: ClientRequest[Any]) -> Any:
        result = await super().ask(ask)
        if isinstance(ask.body, Write) and self.lost_write is not None:
            self.lost_write -= 1
            if self.lost_write < 0:
                self.lost_write = None
                raise asyncio.CancelledError
        return result

    async def _reply(self, body: Body, token: str) -> ReplyBody:
        if isinstance(body, ServersRequest):
            return Servers(self.name, "dc1", (self.server,), 1, ServerState(1, self.world.index, 4096, disk_full=False))
        if isinstance(body, InfoRequest):
            self.require(token, body)
            return Info({"state_digest": "0"})
        return await super()._reply(body, token)


async def _alone(request: Message) -> AsyncIterator[Message]:
    yield request


async def merged(response: Message | Chunk) -> Message:
    """Return a response as one message, as its client receives it."""
    if type(response) is not Chunk:
        return response
    whole = type(response.message)()
    async for message in messages(response):
        whole.MergeFrom(message)
    return whole


class Etcd:
    """An agent of a cluster with one server."""

    def __init__(self, name: str = "c1", level: int | None = None) -> None:
        self.state = _State(name, levels.SUPPORTED if level is None else level)
        self._tasks: set[asyncio.Task[None]] = set()
        authorizers = Authorizers(self.state)
        subscriptions = Subscriptions(self.state, self._start)
        self.requests = Requests(self.state, subscriptions, authorizers, cast(Any, None), self._start)
        self.cluster = Backend(self.requests, authorizers)

    def _start(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def call(self, name: str, token: str = "", /, **fields: Any) -> Message:
        """Of a stream the first response. Raises: EtcdError."""
        method = _METHODS[name]
        caller, request = Caller(self.cluster, token), message_class(method.request)(**fields)
        if not method.is_stream:
            return await merged(method.decoded(await method.answer(caller, request)))
        try:
            async with aclosing(method.run(caller, _alone(request))) as responses:
                return method.decoded(await anext(responses))
        except CoorddError as error:
            raise caller.status(error) from error

    async def login(self, user: str, password: str) -> str:
        """The token. Raises: EtcdError."""
        return str((await self.call("Authenticate", name=user, password=password)).token)

    async def root(self) -> None:
        """Make the user `root`, with all rights as soon as access control is on."""
        await self.call("UserAdd", name="root", password="r")
        await self.root_role()

    async def root_role(self) -> None:
        await self.call("RoleAdd", name="root")
        await self.call("UserGrantRole", user="root", role="root")
