"""The HTTP API of an agent with a simulated server. Requests go through the whole application, without HTTP parsing."""

import asyncio
import json
from collections.abc import Mapping
from typing import Any, cast

from coordd.client.aio import AsyncClient
from coordd.errors import InvalidError
from coordd.lru import LruCache
from coordd.messages.client import Ok, ServerInfo
from coordd.messages.command import AgentRun, NodeStatus, Register, SetNodeStatus
from coordd.messages.coordinate import ORIGIN
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.catalog.anti_entropy import AntiEntropy, Pushed
from coordd_agent.catalog.diff import LocalNode
from coordd_agent.catalog.locality import Location
from coordd_agent.consul.application import Application
from coordd_agent.consul.routes import Routes
from coordd_agent.dns.resolver import Resolver
from coordd_agent.httpserver.reply import Reply, await_reply
from coordd_agent.httpserver.request import Incoming
from coordd_agent.requests import backups
from coordd_agent.requests.agent_info import MAX_EVENT_VERDICTS, AboutAgent, SharedStatus
from coordd_agent.requests.datacenters import Datacenters as JoinedDatacenters
from coordd_agent.requests.dispatch import Requests
from coordd_agent.requests.local_requests import LocalRequests
from coordd_agent.runtime.future import StartTask
from coordd_agent.runtime.log_monitor import RecentLog
from coordd_agent.services.registrar import Registrar
from coordd_agent.services.registry import Registry
from coordd_agent.services.runner import CheckRunner
from coordd_agent.settings import CheckSettings, SyncSettings
from coordd_agent.views.table import Subscriptions
from tests.correctness.sim.agents.http import Response
from tests.unit.agent.consul.response_schemas import check_schema
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.registry import MemoryRegistrar

__all__ = ["AclApi", "AgentStub", "ConsulApi", "Response"]


_ROUTES = Routes()
_MAX_CHECKED_BYTES = 64 << 10
"""Tests with larger responses measure time or memory."""


class _CountingAntiEntropy(AntiEntropy):
    """Counts pushes, and does not write to the catalog."""

    pushes = 0

    async def push(self, timeout_s: float, service_id: str = "") -> Pushed:
        self.pushes += 1
        return Pushed(1, "")


class _RecordingControl:
    """Records reloads, leaves and token changes in `calls`."""

    def __init__(self) -> None:
        self.errors = ""
        self.calls: list[str] = []
        self._log: RecentLog | None = None

    @property
    def log(self) -> RecentLog:
        """Created on first use, since it installs a log handler."""
        if self._log is None:
            self._log = RecentLog()
        return self._log

    async def reload_or_raise(self) -> None:
        self.calls.append("reload")
        if self.errors:
            raise InvalidError(self.errors)

    async def leave(self) -> Ok:
        self.calls.append("leave")
        return Ok()

    def set_token(self, token: str, use: str = "agent") -> None:
        self.calls.append(f"{use} token {token}")


class AgentStub:
    """A stub of the agent, with the attributes that endpoints read."""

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
    is_remote = False
    is_dev = False

    @property
    def default_policy(self) -> str:
        return "deny" if self.acl_enabled else "allow"

    @property
    def expected_servers(self) -> tuple[ServerInfo, ...]:
        return self.servers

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

    def __init__(self, client: AsyncClient, spawn: StartTask, servers: tuple[ServerInfo, ...] = ()) -> None:
        self.servers = servers
        self.acl_known = asyncio.Event()
        self.acl_known.set()
        self.registry = Registry()
        self.event_verdicts = LruCache[bytes, bool](MAX_EVENT_VERDICTS)
        self.shared_statuses = LruCache[tuple[str, str], SharedStatus](8)
        node = LocalNode(self.node, self.address, self.node_id)
        runner = CheckRunner(self.registry, CheckSettings(), spawn, client, self.node)
        syncer = _CountingAntiEntropy(node, self.registry, client, SyncSettings(), AgentRun("run1"))
        self.registrar = cast(Registrar, MemoryRegistrar(self.registry))
        syncer.was_claimed = True
        self.anti_entropy = syncer
        self.control: Any = _RecordingControl()
        self.local = LocalRequests(self.registry, self.registrar, runner, syncer, cast(Resolver, None), self.control)


def _response(reply: Reply) -> Response:
    assert isinstance(reply.body, bytes)
    return Response(reply.status, {name.lower(): value for name, value in reply.headers.items()}, reply.body)


def _check(method: str, path: str, response: Response) -> None:
    is_json = response.headers.get("content-type") == "application/json" and "content-encoding" not in response.headers
    route = _ROUTES.find(path) if is_json and len(response.body) <= _MAX_CHECKED_BYTES else None
    # Go's client decodes no 404.
    if route is not None and method in route.methods and response.status != 404:
        check_schema(method, route.methods[method].path, response.body)


class ConsulApi:
    """The HTTP API of an agent whose node `here` is registered and passing."""

    def __init__(self, cluster: UnitCluster) -> None:
        self.cluster = cluster
        self.remotes: list[UnitCluster] = []
        client = cluster.agent_client
        self._register_node()
        self.agent = AgentStub(client, cluster.spawn, cluster.server.parts.overview.servers().servers)
        authorizers = Authorizers(client)
        self.subscriptions = Subscriptions(client, cluster.spawn, authorizers)
        self.requests = Requests(client, self.subscriptions, authorizers, self.agent.local, cluster.spawn)
        datacenters = self.agent.datacenters = JoinedDatacenters("dc1", client, cluster.spawn)
        self.application = Application(
            cast(AboutAgent, self.agent),
            self.requests,
            authorizers.of,
            authorizers.proves_management,
            _ROUTES,
            datacenters=datacenters,
        )

    def _register_node(self) -> None:
        state = self.cluster.state
        state.done(Register("here", "10.0.0.1"))
        state.done(SetNodeStatus(state.term, (NodeStatus("here", "passing", ""),)))

    def state(self) -> object:
        """Return a value that changes if a request has an effect on the agent or any cluster."""
        registry = self.agent.registry
        results = {key: (check.status, check.output) for key, check in registry.checks.items()}
        digests = [cluster.digests() for cluster in (self.cluster, *self.remotes)]
        return digests, registry.registered, results, tuple(self.agent.control.calls)

    async def ask(
        self, method: str, target: str, body: object = b"", headers: Mapping[str, str] | None = None
    ) -> Response:
        """Send a request. A body other than bytes is sent as JSON. A JSON response must match its schema."""
        path, _, query = target.partition("?")
        content = body if isinstance(body, bytes) else json.dumps(body).encode()
        given = {"host": "127.0.0.1:8500", **{name.lower(): value for name, value in (headers or {}).items()}}
        incoming = Incoming(method, path.encode(), query.encode(), given, content)
        if len(content) > self.application.body_limit(incoming):
            return _response(self.application.refuse_body(incoming, len(content)))
        reply = await await_reply(self.application.answer(incoming))
        if not isinstance(reply.body, bytes):
            reply.body = b"".join([piece async for piece in reply.body])
            await asyncio.gather(*backups._recordings)  # or a snapshot's write would land in a later request
        response = _response(reply)
        _check(method, path, response)
        return response

    async def get(self, target: str, **headers: str) -> Response:
        return await self.ask("GET", target, headers=headers)

    async def put(self, target: str, body: object = b"") -> Response:
        return await self.ask("PUT", target, body)

    async def session(self, **fields: object) -> str:
        response = await self.put("/v1/session/create", fields)
        assert response.status == 200, response
        return str(response.json["ID"])


class AclApi(ConsulApi):
    """The HTTP API with ACLs enabled. `root` is the secret of the bootstrap token."""

    def __init__(self, cluster: UnitCluster) -> None:
        super().__init__(cluster)
        self.agent.acl_enabled = True
        self.root = ""

    async def begin(self) -> AclApi:
        token = (await self.put("/v1/acl/bootstrap")).json
        assert token["ID"] == token["SecretID"]
        self.root = token["SecretID"]
        return self

    async def as_root(self, method: str, target: str, body: object = b"") -> Response:
        return await self.ask(method, target, body, {"X-Consul-Token": self.root})

    async def create(self, target: str, **fields: object) -> Any:
        response = await self.as_root("PUT", target, fields)
        assert response.status == 200, response
        return response.json
