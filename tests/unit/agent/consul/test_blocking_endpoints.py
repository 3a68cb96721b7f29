"""For every blocking endpoint and every kind of write: if the response changes, the index rises and the waiter wakes."""

import asyncio
import copy
from collections.abc import Iterable, Iterator
from typing import Any
from urllib.parse import parse_qs, quote

import pytest

from coordd.access.authorizer import ALLOW_ALL, Authorizer
from coordd.messages import levels
from coordd.messages.command import AclBootstrap
from coordd.messages.query import ListChecks, ListNodes, ServiceHealth
from coordd.messages.server_health import SetServerStatus
from coordd.state.machine import Machine
from coordd_agent.consul.caller import Caller
from coordd_agent.consul.routes import ENDPOINTS, Routes
from coordd_agent.views.table import Subscriptions
from tests.support.state.empty import open_state
from tests.unit.agent.consul.served import ConsulApi, Response
from tests.unit.agent.support.cluster import UnitCluster, secret_hash
from tests.unit.state.every_write import NODE_ID, OBJECT_ID, SESSION, Batch, describe, every_command, field_changes

PROD = "filter=" + quote('ServiceMeta.env == "prod"')
RACK = "node-meta=rack:1"

TARGETS = [
    f"/v1/coordd/why?accessor={OBJECT_ID}&resource=service:web&access=write",
    "/v1/acl/auth-methods",
    "/v1/acl/auth-method/login",
    "/v1/acl/binding-rules?authmethod=login",
    f"/v1/acl/binding-rule/{OBJECT_ID}",
    "/v1/acl/policies",
    f"/v1/acl/policy/{OBJECT_ID}",
    "/v1/acl/policy/name/p",
    f"/v1/acl/roles?policy={OBJECT_ID}",
    f"/v1/acl/role/{OBJECT_ID}",
    "/v1/acl/role/name/role",
    *(
        f"/v1/acl/tokens?{query}"
        for query in (f"policy={OBJECT_ID}", f"role={OBJECT_ID}", "authmethod=login", "servicename=web", "agents")
    ),
    "/v1/acl/token/self",
    f"/v1/acl/token/{OBJECT_ID}",
    f"/v1/acl/token/{OBJECT_ID}?expanded=true",
    "/v1/catalog/nodes",
    f"/v1/catalog/nodes?{RACK}&filter=Node==n1",
    "/v1/catalog/services",
    f"/v1/catalog/services?{RACK}",
    f"/v1/catalog/services?{PROD}",
    f"/v1/catalog/services?{PROD}&{RACK}",
    "/v1/catalog/services?filter=NodeMeta.rack==1",
    *(f"/v1/catalog/services?filter={quote(test)}" for test in ("Node==n1", "ServiceName==web", "v1 in ServiceTags")),
    "/v1/catalog/service/web",
    f"/v1/catalog/service/web?tag=v1&{RACK}&{PROD}",
    "/v1/catalog/service/consul",
    f"/v1/catalog/connect/web?tag=v1&{RACK}&{PROD}",
    "/v1/catalog/node/n1",
    f"/v1/catalog/node/{NODE_ID}?filter=Port==80",
    "/v1/catalog/node/by-address",
    "/v1/catalog/node-services/n1?filter=Port==80",
    f"/v1/catalog/node-services/{NODE_ID[:8]}",
    "/v1/coordinate/nodes",
    "/v1/coordinate/node/n1",
    "/v1/health/service/web",
    f"/v1/health/service/web?passing&tag=v1&{RACK}&filter=Service.Port==80",
    "/v1/health/service/consul",
    f"/v1/health/connect/web?passing&tag=v1&{RACK}&filter=Service.Port==80",
    "/v1/health/node/n1?filter=Status==passing",
    "/v1/health/checks/web",
    f"/v1/health/checks/web?{RACK}&filter=Status==passing",
    "/v1/health/state/any",
    *(f"/v1/health/state/any?filter={test}" for test in ("Node==n1", "ServiceName==web", "Status==critical")),
    f"/v1/health/state/passing?{RACK}&filter=Node==n1",
    "/v1/coordd/checks?service=web",
    "/v1/coordd/checks?node=n1&status=passing",
    "/v1/event/list?name=deploy&node=here&service=web&tag=v1",
    "/v1/kv/a",
    "/v1/kv/?key=a&raw",
    "/v1/coordd/expiring/?key=a",
    "/v1/kv/b/?recurse",
    "/v1/kv/b/?keys&separator=/",
    "/v1/coordd/keys?prefix=b/&containing=1&limit=5",
    "/v1/coordd/keys/versions?key=a&previous&limit=3&after=&change=0",
    "/v1/coordd/keys/versions?key=b/&recurse&deleted",
    "/v1/coordd/locks",
    "/v1/query",
    f"/v1/query/{OBJECT_ID}",
    "/v1/coordd/agents",
    f"/v1/session/info/{SESSION}",
    "/v1/session/node/n1",
    "/v1/session/list",
    *(
        f"/v1/coordd/timeline?limit=3&{query}"
        for query in ("service=web", "node=n1", "lock=", "key=b/", "by=anonymous", "after=&last=900000h")
    ),
    "/v1/coordd/troubles",
]
ALWAYS_EMPTY = {"/v1/catalog/gateway-services/{gateway}", "/v1/health/ingress/{service}"}
NOT_BLOCKING = {
    *("/v1/acl/templated-policies", "/v1/acl/templated-policy/name/{name*}"),
    *("/v1/coordd/datacenters", "/v1/coordd/http_sd", "/v1/coordd/keys/count", "/v1/coordd/servers"),
    "/v1/coordd/status",
    *(f"/v1/operator/{path}" for path in ("raft/configuration", "usage")),
    *(f"/v1/operator/autopilot/{path}" for path in ("configuration", "health", "state")),
    *("/v1/query/{id}/execute", "/v1/query/{id}/explain"),
    *("/metrics/servers", "/metrics/services", "/v1/snapshot", "/v1/status/leader", "/v1/status/peers"),
}
ONLY_SORTS = {"near"}
"""As in Consul, new coordinates do not wake a sorted list: they change all the time."""


def test_every_blocking_endpoint_and_parameter_has_a_target() -> None:
    covered: dict[str, set[str]] = {}
    for target in TARGETS:
        path, _, query = target.partition("?")
        route = Routes().find(path)
        assert route is not None, target
        covered.setdefault(route.methods["GET"].path, set()).update(parse_qs(query, keep_blank_values=True))
    reads = {declared.path: declared for declared in ENDPOINTS if declared.method == "GET" and declared.reads}
    assert reads.keys() - ALWAYS_EMPTY - NOT_BLOCKING == covered.keys()
    for path, parameters in covered.items():
        assert {declared.name for declared in reads[path].parameters} - ONLY_SORTS <= parameters, path


class BlockingReaders(ConsulApi):
    """An agent whose every caller has all permissions, with one blocking request per target."""

    def __init__(self, cluster: UnitCluster) -> None:
        super().__init__(cluster)
        self.agent.acl_enabled = True
        self.application._authorizer = self._allow_all
        self.waiters: dict[str, asyncio.Task[Response]] = {}

    def _register_node(self) -> None:
        """Leave the server's log as short as possible: the replayed state must be ahead of it."""

    async def _allow_all(self, token: str) -> Authorizer:
        return ALLOW_ALL

    async def get(self, target: str, **headers: str) -> Response:
        return await super().get(target, **{"X-Consul-Token": "secret"})

    async def read_all(self) -> dict[str, Response]:
        return dict(zip(TARGETS, await asyncio.gather(*map(self.get, TARGETS)), strict=True))

    def block(self, responses: dict[str, Response]) -> None:
        for target, response in responses.items():
            if is_result(response) and (target not in self.waiters or self.waiters[target].done()):
                blocking = f"{target}{'&' if '?' in target else '?'}index={response.index}&wait=10m"
                self.waiters[target] = asyncio.create_task(self.get(blocking))

    async def stop(self, targets: Iterable[str]) -> None:
        tasks = [self.waiters.pop(target) for target in targets]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def missed(self, target: str, old: Response, new: Response) -> str:
        """Return how the waiter missed the change from `old` to `new`, or ""."""
        if new.index <= old.index:
            return "the index did not rise"
        done, _ = await asyncio.wait([self.waiters[target]], timeout=1)
        if not done:
            return "the waiter did not wake"
        woken = done.pop().result()
        return "" if (woken.status, woken.body) == (new.status, new.body) else f"the waiter got {woken.text}"

    def replace_state(self, log: Iterator[Batch]) -> Machine:
        """Let the server answer from an empty state, to which the test applies the entries. Raft would not accept them:
        they have their own indexes, times and configurations."""
        machine, server = open_state(), self.cluster.server
        while machine.applied < server.node.committed:
            machine.apply(machine.applied + 1, next(log))
        server.machine.close()
        server.node._use(machine)
        server.parts.clients.machine_replaced()
        server.parts.duties.run_once = server.parts.duties.tick = lambda *arguments, **options: None
        server.parts.clients.api._authority.of = lambda token: (OBJECT_ID, ALLOW_ALL)
        return machine

    async def replay(self, log: Iterator[Batch], changed: set[str]) -> list[str]:
        """Return the changes that a waiter misses, and add the targets whose response changed to `changed`."""
        machine, missed = self.replace_state(log), []
        before = await self.read_all()
        for batch in log:
            self.block(before)
            await settle()
            tables = machine.digests | {"meta": 0}
            machine.apply(machine.applied + 1, batch)
            if machine.digests | {"meta": 0} == tables:
                continue
            self.cluster.server.parts.clients.watches.changed(machine.changes)
            self.cluster.server.parts.clients.awake = True
            after = await self.read_all()
            for target, old in before.items():
                if after[target].body != old.body:
                    changed.add(target)
                    if (
                        is_result(old)
                        and is_result(after[target])
                        and (problem := await self.missed(target, old, after[target]))
                    ):
                        missed.append(f"{target}: {problem} after {describe(batch)}")
            await self.stop(
                [
                    waiting
                    for waiting in self.waiters
                    if index_of(after[waiting]) != index_of(before[waiting]) or not is_result(after[waiting])
                ]
            )
            before = after
        await self.stop(list(self.waiters))
        return missed


def index_of(response: Response) -> int:
    """Return the index, or 0 for errors and for a 404 without one, on which no client can block."""
    return int(response.headers.get("x-consul-index", 0))


def is_result(response: Response) -> bool:
    """Return False for errors: `tests/unit/state/test_wakeups.py` checks that servers wake a watcher for those."""
    return response.status in (200, 404) and index_of(response) > 0


async def settle() -> None:
    """Let new requests reach their wait. One that is slower must still see the change."""
    for _ in range(20):
        await asyncio.sleep(0)


@pytest.mark.slow
@pytest.mark.usefixtures("virtual_time")
async def test_every_change_raises_the_index_and_wakes_the_waiter(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("coordd_agent.consul.services.unhealthy._COALESCE_S", 0.0001)
    monkeypatch.setattr("coordd.server.consensus.role.BOOTSTRAP_TERM", 0)  # the replayed entries have term 1
    monkeypatch.setattr("coordd.server.consensus.role.OLDEST_SERVED", levels.FIRST)  # and pass through old levels
    changed: set[str] = set()
    missed: list[str] = []
    for log in (field_changes(), every_command()):
        async with UnitCluster() as cluster:
            missed += await BlockingReaders(cluster).replay(iter(log), changed)
    assert not missed, "\n".join(missed)
    assert changed == set(TARGETS), "no write changes these responses, so they test nothing"


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("is_waiting", [True, False])
@pytest.mark.parametrize(
    ("target", "late"),
    [
        (f"/v1/catalog/services?{PROD}", ServiceHealth),
        (f"/v1/health/checks/web?{RACK}", ListChecks),
        (f"/v1/health/checks/web?{RACK}", ListNodes),
    ],
)
async def test_cached_response_has_the_change_of_its_index_if_one_view_is_late(
    consul: ConsulApi, monkeypatch: pytest.MonkeyPatch, target: str, late: type, is_waiting: bool
) -> None:
    def publish_late(self: Subscriptions, key: Any, *rest: Any) -> None:
        asyncio.get_running_loop().call_later(5 * isinstance(key.query, late), publish, self, key, *rest)

    publish = Subscriptions._publish
    await register_web(consul, "0", "test")
    blocking = f"{target}&cached&index={(await consul.get(f'{target}&cached')).index}&wait=1m"
    monkeypatch.setattr(Subscriptions, "_publish", publish_late)
    waiter = asyncio.create_task(consul.get(blocking)) if is_waiting else None
    await asyncio.sleep(0.1)
    await register_web(consul, "1", "prod")
    woken, expected = await (waiter or consul.get(blocking)), await consul.get(target)
    assert expected.json
    assert (woken.index, woken.json) == (expected.index, expected.json)


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize(("quiet_s", "max_delay_s"), [(0.1, 0.6), (5, 0.01)])
@pytest.mark.parametrize("target", ["/v1/health/state/any?", "/v1/health/node/n1?", f"/v1/catalog/services?{PROD}&"])
async def test_cached_read_with_an_old_index_waits_for_hung_servers_only_briefly_after_a_change(
    consul: ConsulApi, monkeypatch: pytest.MonkeyPatch, target: str, quiet_s: float, max_delay_s: float
) -> None:
    async def register(name: str) -> None:
        node = {"Node": "n1", "Address": "10.0.0.2", "Service": {"Service": name}, "Check": {"Name": name}}
        assert (await consul.put("/v1/catalog/register", node)).json is True

    for name in ("web", "db"):
        await register(name)
        await asyncio.sleep(0.1)
        before = await consul.get(f"{target}cached")
    await asyncio.sleep(quiet_s)
    monkeypatch.setattr(Caller, "ask", lambda *_: asyncio.Future())
    async with asyncio.timeout(max_delay_s):  # in virtual time
        after = await consul.get(f"{target}cached&index=1")
    assert after.json == before.json
    assert after.index >= before.index  # it rises once all views are confirmed


SEVERAL_VIEWS = [
    "/v1/health/node/n1?",
    "/v1/health/state/any?",
    f"/v1/health/checks/web?{RACK}&",
    f"/v1/catalog/services?{RACK}&",
    f"/v1/catalog/services?{PROD}&",
    "/v1/catalog/service/consul?",
]


async def register_web(consul: ConsulApi, rack: str, env: str) -> None:
    service, check = {"Service": "web", "Meta": {"env": env}}, {"Name": "c", "ServiceID": "web", "Output": env}
    node = {"Node": "n1", "Address": "10.0.0.2", "NodeMeta": {"rack": rack}}
    assert (await consul.put("/v1/catalog/register", {**node, "Service": service, "Check": check})).json is True
    await asyncio.sleep(0.1)


@pytest.mark.parametrize(("mode", "was_reset"), [("cached", False), ("cached", True), ("", True)])
@pytest.mark.parametrize("target", SEVERAL_VIEWS)
async def test_query_of_several_views_waits_unless_its_index_is_foreign(
    consul: ConsulApi, monkeypatch: pytest.MonkeyPatch, target: str, mode: str, was_reset: bool
) -> None:
    monkeypatch.setattr(Subscriptions, "was_reset_recently", was_reset)
    consul.subscriptions.reset_at = 0
    await consul.get(target + mode)
    await register_web(consul, "1", "prod")
    index = (await consul.get(target)).index
    own, foreign = (asyncio.create_task(consul.get(f"{target}{mode}&index={at}&wait=9s")) for at in (index, index + 99))
    await asyncio.sleep(8)
    assert (own.done(), foreign.done()) == (False, True)
    assert (await own).index == index


@pytest.mark.parametrize("wait", ["", "2s", "1m"])
@pytest.mark.parametrize(
    ("target", "late"),
    [
        (f"/v1/catalog/services?{PROD}", ServiceHealth),
        (f"/v1/health/checks/web?{RACK}", ListChecks),
        (f"/v1/health/checks/web?{RACK}", ListNodes),
    ],
)
async def test_cached_response_never_has_an_index_that_a_late_view_lacks(
    consul: ConsulApi, monkeypatch: pytest.MonkeyPatch, target: str, late: type, wait: str
) -> None:
    def publish_late(self: Subscriptions, key: Any, shared: Any, view: Any) -> None:
        if is_late := isinstance(key.query, late):
            shared.freshness = copy.copy(shared.freshness)  # no server confirms a view that is behind
        asyncio.get_running_loop().call_later(8 * is_late, publish, self, key, shared, view)

    publish = Subscriptions._publish
    await register_web(consul, "0", "test")
    before = await consul.get(f"{target}&cached")
    monkeypatch.setattr(Subscriptions, "_publish", publish_late)
    await register_web(consul, "1", "prod")
    expected = await consul.get(target)
    monkeypatch.setattr(Caller, "ask", lambda *_: asyncio.Future())
    response = await consul.get(f"{target}&cached" + (f"&index={before.index}&wait={wait}" if wait else ""))
    if wait != "1m":
        assert response.index == before.index
        response = await asyncio.wait_for(consul.get(f"{target}&cached&index={response.index}"), 20)
    assert (response.index, response.json) == (expected.index, expected.json)


@pytest.mark.parametrize(("token", "outage_s"), [("", 0), ("", 30), ("root", 30)])
@pytest.mark.parametrize("target", ["/v1/health/node/here?", *SEVERAL_VIEWS[1:]])
async def test_cached_request_survives_an_outage_after_a_change_that_calls_for_another_view(
    consul: ConsulApi, target: str, token: str, outage_s: float
) -> None:
    if token:
        await consul.cluster.apply(AclBootstrap(token, secret_hash(token)))
    assert (await consul.get(target := f"{target}cached&token={token}")).status == 200
    consul.cluster.register("new")
    await consul.cluster.apply(SetServerStatus(consul.cluster.server.id, "critical"))
    await consul.cluster.disconnect()
    await asyncio.sleep(outage_s)
    assert (await consul.get(target)).status == 200
