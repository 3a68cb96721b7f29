"""etcd's API of an agent with a simulated server. Methods are called directly, without gRPC."""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Any, cast

from coordd.errors import CoorddError
from coordd.messages.client import Read
from coordd.messages.keyspace import KvRead, SetHistory
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.etcd.caller import Backend, Caller
from coordd_agent.etcd.chunks import Chunk, messages
from coordd_agent.etcd.connection.gateway import JsonGateway
from coordd_agent.etcd.connection.server import METHODS
from coordd_agent.etcd.connection.wire import Message, message_class
from coordd_agent.httpserver.cross_origin import CrossOriginGuard
from coordd_agent.httpserver.reply import Reply, await_reply
from coordd_agent.httpserver.request import Incoming
from coordd_agent.requests.dispatch import Requests
from coordd_agent.views.replicas import Replicas
from coordd_agent.views.table import Subscriptions
from tests.unit.agent.support.cluster import UnitCluster

_METHODS = {method.name.partition("/")[2]: method for method in METHODS} | {method.name: method for method in METHODS}
"""By short and by full name. The short name `Watch` is etcd's method, not that of gRPC's health service."""


async def _alone(request: Message) -> AsyncGenerator[Message]:
    yield request


async def merged(response: Message | Chunk) -> Message:
    """Return a response as one message, as its client receives it."""
    if type(response) is not Chunk:
        return response
    whole = type(response.message)()
    async for message in messages(response):
        whole.MergeFrom(message)
    return whole


class EtcdApi:
    """The etcd API of one agent."""

    def __init__(self, cluster: UnitCluster, replicas: Replicas | None = None) -> None:
        self.cluster, self.state, self.proxy = cluster, cluster.state, cluster.proxy
        self.apply = cluster.apply
        self.state.done(SetHistory(first_use=True))
        client, spawn = cluster.agent_client, cluster.spawn
        authorizers = Authorizers(client)
        self.requests = Requests(client, Subscriptions(client, spawn), authorizers, cast(Any, None), spawn, replicas)
        self.backend = Backend(self.requests, authorizers, replicas=replicas, leader_term=lambda: client.leader_term)

    async def call(self, name: str, token: str = "", /, **fields: Any) -> Message:
        """Call a method, and return its response, or the first one of a stream."""
        method = _METHODS[name]
        caller, request = Caller(self.backend, token), message_class(method.request)(**fields)
        if not method.is_stream:
            return await merged(method.decoded(await method.answer(caller, request)))
        try:
            async with aclosing(_alone(request)) as requests, aclosing(method.run(caller, requests)) as responses:
                return method.decoded(await anext(responses))
        except CoorddError as error:
            raise caller.status(error) from error

    async def login(self, user: str, password: str) -> str:
        return str((await self.call("Authenticate", name=user, password=password)).token)

    async def root(self) -> None:
        """Add the user `root` with the role `root`."""
        await self.call("UserAdd", name="root", password="r")
        await self.root_role()

    async def root_role(self) -> None:
        await self.call("RoleAdd", name="root")
        await self.call("UserGrantRole", user="root", role="root")


async def ask(etcd: EtcdApi, path: str, body: bytes) -> Reply:
    gateway = JsonGateway(
        etcd.backend, {path: method for method in METHODS for path in method.path.split()}, CrossOriginGuard(())
    )
    return await await_reply(gateway.answer(Incoming("POST", f"/v3/{path}".encode(), b"", body=body)))


async def enable_auth(etcd: EtcdApi) -> str:
    await etcd.root()
    await etcd.call("AuthEnable")
    return await etcd.login("root", "r")


def pages_read(etcd: EtcdApi) -> int:
    return sum(isinstance(body, Read) and isinstance(body.query, KvRead) for body in etcd.proxy.bodies)
