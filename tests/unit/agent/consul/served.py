"""The HTTP API over a real state in memory: requests go through the whole application, without sockets or servers."""

import asyncio
import contextlib
import json
from collections.abc import AsyncGenerator, Callable, Coroutine, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar, cast

import msgspec

from coordd.client import ClientRequest, request_types, settings
from coordd.client.freshness import Freshness
from coordd.errors import CoorddError, InvalidError, NoPathError
from coordd.messages import levels
from coordd.messages.client import (
    Body,
    Read,
    ReadResult,
    ReplyBody,
    ServerInfo,
    View,
    Written,
)
from coordd.messages.codec import unwrap_forwarded
from coordd.messages.command import (
    AgentRun,
    Command,
    Done,
    LockGrant,
    NodeStatus,
    RaiseFeatureLevel,
    Register,
    SetNodeStatus,
)
from coordd.messages.coordinate import ORIGIN
from coordd.messages.datacenter import DatacenterInfo, Datacenters, DatacentersRequest, Elsewhere
from coordd.messages.query import ListServices, Query, ServiceHealth
from coordd.types import make_server_id
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.catalog.anti_entropy import AntiEntropy, Pushed
from coordd_agent.catalog.diff import LocalNode
from coordd_agent.catalog.locality import Location
from coordd_agent.cluster.subscriptions import Subscriptions
from coordd_agent.consul.application import Application
from coordd_agent.consul.routes import Routes
from coordd_agent.dns.resolver import Resolver
from coordd_agent.httpserver.reply import Reply, await_reply
from coordd_agent.httpserver.request import Incoming
from coordd_agent.log_monitor import RecentLog
from coordd_agent.requests.agent_info import AboutAgent
from coordd_agent.requests.control import Control
from coordd_agent.requests.datacenters import Datacenters as JoinedDatacenters
from coordd_agent.requests.dispatch import Requests
from coordd_agent.requests.local_requests import LocalRequests
from coordd_agent.services.registrar import Change, Registrar
from coordd_agent.services.registry import Registry
from coordd_agent.services.runner import CheckRunner
from coordd_agent.settings import CheckSettings, SyncSettings
from tests.support.one_server import OneServer

__all__ = ["Got", "Guarded", "Served", "StateCluster"]

T = TypeVar("T")


class StateCluster(OneServer):
    """Speaks like `AsyncClient`. `fault` is raised instead of an answer, if it is set."""

    def __init__(self) -> None:
        super().__init__()
        self.token = ""
        self.connected = frozenset({"127.0.0.1:1"})
        self.fault: CoorddError | None = None
        self.tells_changes = True
        """False: as a server of the released version, whose views don't say what has changed."""
        self.tells_troubles = True
        """False: as a server of an earlier version, which passes over this field of a query."""
        self.bodies: list[Body] = []
        """Everything that was asked for."""
        self.subscribed: list[tuple[Query, str]] = []
        self.joined: dict[str, StateCluster] = {}
        """Other datacenters, by name."""
        self._changed = asyncio.Condition()

    async def apply(self, command: Command) -> Any:
        result = self.run(command)
        await self._wake()
        return result

    async def _wake(self) -> None:
        async with self._changed:
            self._changed.notify_all()

    async def ask(self, ask: ClientRequest[T]) -> T:
        await asyncio.sleep(0)
        self.bodies.append(ask.body)
        if self.fault is not None:
            raise self.fault
        return ask.result(await self._reply(ask.body, self.token if ask.token is None else ask.token))

    def post(self, body: Body, then: Callable[[ReplyBody | CoorddError], None], *, token: str, timeout: float) -> None:
        caller = asyncio.current_task()

        def ended(asking: "asyncio.Task[ReplyBody]") -> None:
            if asking.cancelled() and caller is not None:
                caller.cancel()  # a test has let it go away
            elif not asking.cancelled():
                error = asking.exception()
                then(error if isinstance(error, CoorddError) else asking.result())

        asyncio.ensure_future(self.ask(request_types.relay(body, token, timeout))).add_done_callback(ended)

    async def _reply(self, body: Body, token: str) -> ReplyBody:
        if isinstance(body, Elsewhere):
            if (there := self.joined.get(body.datacenter)) is None or there.fault is not None:
                raise NoPathError("No path to datacenter")
            asked = unwrap_forwarded(body)
            assert asked is not None
            there.bodies.append(asked)
            if body.service:
                query = ServiceHealth(body.service, prepared=body.prepared)
                if self.world.machine.failing_over(query, body.datacenter) is None:
                    self.permissions(token)[1].require("service", body.service, "read")
                token = there.token
            return await there._reply(asked, token)
        if isinstance(body, DatacentersRequest):
            joined = tuple(
                DatacenterInfo(name, "", up=one.fault is None, fault="192.0.2.1 is silent" if one.fault else "")
                for name, one in self.joined.items()
            )
            return Datacenters("dc1", "", joined)
        if isinstance(body, Read):
            return await self._read(body, token)
        reply = self.answer(body, token)
        if isinstance(reply, Written):
            await self._wake()
        return reply

    async def _read(self, body: Read, token: str) -> ReadResult:
        if body.index:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(body.wait_ms / 1000), self._changed:
                    await self._changed.wait_for(lambda: self.is_due(body))
        if isinstance(body.query, ListServices) and not self.tells_troubles:
            body = msgspec.structs.replace(body, query=msgspec.structs.replace(body.query, troubles=False))
        reply = self.answer(body, token)
        assert isinstance(reply, ReadResult)
        return reply

    async def write(
        self,
        command: Command,
        *,
        numbered: bool = True,
        timeout: float | None = None,  # noqa: ASYNC109
    ) -> Done | LockGrant:
        result: Done | LockGrant = await self.apply(command)
        return result

    async def read(self, query: Query) -> ReadResult:
        return await self._read(Read(query), self.token)

    async def request(self, body: Body, *, timeout: float | None = None) -> ReplyBody:  # noqa: ASYNC109
        return await self._reply(body, self.token)

    async def subscribe(
        self, query: Query, *, token: str | None = None, freshness: Freshness | None = None
    ) -> AsyncGenerator[View]:
        if freshness is not None:
            freshness.confirm(settings.clock(), float("inf"))
        accessor, authorizer = self.permissions(self.token if token is None else token)
        machine = self.world.machine
        self.subscribed.append((query, self.token if token is None else token))
        sent = 0
        try:
            while True:
                answer = machine.query(query, authorizer, accessor)
                yield View(1, machine.applied, sent, answer.value, answer.filtered, answer.index * self.tells_changes)
                sent, index = machine.applied, answer.index
                async with self._changed:
                    await self._changed.wait_for(lambda: machine.topic_index(machine.topics(query)) > index)  # noqa: B023
        finally:
            self.subscribed.remove((query, self.token if token is None else token))


@dataclass(frozen=True)
class Got:
    """`headers`: names in lower case."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def text(self) -> str:
        return self.body.decode()

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def index(self) -> int:
        return int(self.headers["x-consul-index"])


class _Registrar:
    """Takes each change at once, without a disk."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry

    async def change(self, change: Change) -> None:
        self._registry.adopt(change(self._registry.registered))


class _Syncer(AntiEntropy):
    """Leaves the catalog as a test has made it."""

    pushes = 0

    async def push(self, timeout_s: float, service_id: str = "") -> Pushed:
        self.pushes += 1
        return Pushed(1, "")


class _Control:
    """Remembers what the agent was told."""

    def __init__(self) -> None:
        self.errors = ""
        self.told: list[str] = []
        self._log: RecentLog | None = None

    @property
    def log(self) -> RecentLog:
        """One for each test that reads it."""
        if self._log is None:
            self._log = RecentLog()
        return self._log

    async def reload_or_raise(self) -> None:
        self.told.append("reload")
        if self.errors:
            raise InvalidError(self.errors)

    async def leave(self) -> None:
        self.told.append("leave")

    def set_token(self, token: str, use: str = "agent") -> None:
        self.told.append(f"{use} token {token}")


class _About:
    """The agent as endpoints see it."""

    for_datacenter = AboutAgent.for_datacenter

    ui_enabled = True
    dashboard_url = "https://grafana.example/d/{{Service.Name}}?dc={{Datacenter}}"
    node = "here"
    node_id = "11111111-2222-3333-4444-555555555555"
    address = "10.0.0.1"
    meta: Mapping[str, str] = {}
    datacenter = "dc1"
    here = Location("here")
    coordinate = ORIGIN
    acl_enabled = False
    servers = (ServerInfo(make_server_id("here", "0" * 32), "10.0.0.1:8310", "10.0.0.1:8311", "", True, True),)

    @property
    def default_policy(self) -> str:
        return "deny" if self.acl_enabled else "allow"

    def metrics(self) -> Mapping[str, str | int | float | bool]:
        return {
            "node": self.node,
            "services": 2,
            "uptime_ms": 1500,
            "acl_enabled": False,
            "dns_built": 7,
            "cache.nodes": 1,
            "dns_address": "127.0.0.1:8600",
        }

    def __init__(self, cluster: StateCluster) -> None:
        self.registry = Registry()
        node = LocalNode(self.node, self.address, self.node_id)
        runner = CheckRunner(self.registry, CheckSettings(), asyncio.ensure_future, cluster, self.node)  # type: ignore[arg-type]
        syncer = _Syncer(node, self.registry, cluster, SyncSettings(), AgentRun("run1"))
        self.registrar = cast(Registrar, _Registrar(self.registry))
        syncer.was_claimed = True
        self.anti_entropy = syncer
        self.told = _Control()
        self.control = cast(Control, self.told)
        self.local = LocalRequests(self.registry, self.registrar, runner, syncer, cast(Resolver, None), self.control)


def _got(reply: Reply) -> Got:
    assert isinstance(reply.body, bytes)
    return Got(reply.status, {name.lower(): value for name, value in reply.headers.items()}, reply.body)


class Served:
    """An agent on node `here`, which is registered and passing."""

    def __init__(self) -> None:
        self.cluster = StateCluster()
        world = self.cluster.world
        world.done(Register("here", "10.0.0.1"))
        world.done(SetNodeStatus(world.term, (NodeStatus("here", "passing", ""),)))
        self.agent = _About(self.cluster)
        self._tasks: set[asyncio.Task[None]] = set()
        authorizers = Authorizers(self.cluster)
        self.subscriptions = Subscriptions(self.cluster, self._start, authorizers)
        self.requests = Requests(self.cluster, self.subscriptions, authorizers, self.agent.local, self._start)
        datacenters = self.agent.datacenters = JoinedDatacenters("dc1", self.cluster, self._start)
        self.application = Application(
            cast(AboutAgent, self.agent),
            self.requests,
            authorizers.of,
            authorizers.proves_management,
            Routes(),
            datacenters=datacenters,
        )

    def _start(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def ask(self, method: str, target: str, body: object = b"", headers: Mapping[str, str] | None = None) -> Got:
        """`body`: bytes, or what becomes JSON."""
        path, _, query = target.partition("?")
        content = body if isinstance(body, bytes) else json.dumps(body).encode()
        given = {"host": "127.0.0.1:8500", **{name.lower(): value for name, value in (headers or {}).items()}}
        incoming = Incoming(method, path.encode(), query.encode(), given, content)
        if len(content) > self.application.body_limit(incoming):
            return _got(self.application.refuse_body(incoming, len(content)))
        reply = await await_reply(self.application.answer(incoming))
        if not isinstance(reply.body, bytes):
            reply.body = b"".join([piece async for piece in reply.body])
        return _got(reply)

    async def get(self, target: str, **headers: str) -> Got:
        return await self.ask("GET", target, headers=headers)

    async def put(self, target: str, body: object = b"") -> Got:
        return await self.ask("PUT", target, body)

    async def session(self, **fields: object) -> str:
        got = await self.put("/v1/session/create", fields)
        assert got.status == 200, got
        return str(got.json["ID"])


class Guarded(Served):
    """Access control is on, and `root` is the first management token's secret."""

    def __init__(self) -> None:
        super().__init__()
        self.agent.acl_enabled = True
        self.root = ""

    async def begin(self) -> "Guarded":
        world = self.cluster.world
        world.done(RaiseFeatureLevel(world.term, levels.SUPPORTED))
        made = (await self.put("/v1/acl/bootstrap")).json
        assert made["ID"] == made["SecretID"]
        self.root = made["SecretID"]
        return self

    async def as_root(self, method: str, target: str, body: object = b"") -> Got:
        return await self.ask(method, target, body, {"X-Consul-Token": self.root})

    async def made(self, target: str, **fields: object) -> Any:
        got = await self.as_root("PUT", target, fields)
        assert got.status == 200, got
        return got.json
