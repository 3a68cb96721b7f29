"""The servers' health in Consul's API, and `force-leave` of a server."""

import asyncio

import pytest
from msgspec.structs import replace

from coordd.messages.client import ClusterHealth, Error, Info, RemoveServersRequest, ReplyBody, Request
from coordd.messages.command import Deregister, NodeStatus, Register, SetNodeStatus
from coordd.messages.query import ListChecks
from coordd.messages.server_health import GetServerStatuses, Problem, SetServerStatus, Status
from tests.support.waiting import eventually
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.proxy import accept_membership_changes


def set_status(consul: ConsulApi, status: Status) -> None:
    """Change the status of the only server, in the state and in the agent's list."""
    consul.cluster.state.done(SetServerStatus(consul.cluster.server.id, status))
    consul.agent.servers = tuple(replace(server, status=status) for server in consul.agent.servers)


def leader_reports(consul: ConsulApi, problem: Problem, contact_ms: int, removal: Error | None = None) -> None:
    def change(request: Request, reply: ReplyBody) -> ReplyBody | None:
        if isinstance(reply, ClusterHealth):
            row = replace(reply.servers[0], healthy=False, problem=problem.value, contact_ms=contact_ms)
            return replace(reply, servers=(row,))
        if removal and isinstance(request.body, RemoveServersRequest):
            return removal
        return accept_membership_changes(request, reply)

    consul.cluster.proxy.on_reply = change


@pytest.mark.parametrize(("has_agent", "check"), [(True, "serverHealth"), (False, "serfHealth")])
async def test_failed_server_is_failed_in_every_view(consul: ConsulApi, has_agent: bool, check: str) -> None:
    if not has_agent:
        consul.cluster.state.done(Deregister("here"))
    await consul.ask("POST", "/v1/query", {"Name": "q", "Service": {"Service": "consul"}})
    assert len((await consul.get("/v1/health/service/consul?passing")).json) == 1
    set_status(consul, "critical")
    assert (await consul.get("/v1/health/service/consul?passing")).json == []
    assert (await consul.get("/v1/query/q/execute")).json["Nodes"] == []
    for path in ("state/critical", "state/any", "node/here", *(["checks/consul"] if has_agent else [])):
        checks = (await consul.get(f"/v1/health/{path}")).json
        assert [row["CheckID"] for row in checks if row["Status"] == "critical"] == [check]
    for path in ("state/warning", "node/other", "checks/web"):
        assert (await consul.get(f"/v1/health/{path}")).json == []
    for path in ("members", "members?wan=1"):
        assert [member["Status"] for member in (await consul.get(f"/v1/agent/{path}")).json] == [4]
    (trouble,) = (await consul.get("/v1/coordd/troubles")).json["Services"]
    assert (trouble["Name"], trouble["Serving"]) == ("consul", 0)


@pytest.mark.parametrize(
    "path",
    ["service/consul", "state/critical", "node/here", "node/here.example.test", "node/other", "service/consul?cached"],
)
async def test_blocking_query_wakes_before_the_agents_list_follows(consul: ConsulApi, path: str) -> None:
    state, node = consul.cluster.state, path.partition("node/")[2]
    if node not in ("", "here"):  # the server's host has another name than the server
        state.done(Deregister("here"))
        state.done(Register(node, "10.0.0.1"))
        state.done(SetNodeStatus(state.term, (NodeStatus(node, "passing", ""),)))
    target = f"/v1/health/{path}"
    before = await consul.get(target)
    waiting = asyncio.create_task(consul.get(f"{target}{'&' if '?' in path else '?'}index={before.index}&wait=1m"))
    await eventually(lambda: len(consul.cluster.proxy.subscriptions) >= 2)
    consul.cluster.state.done(SetServerStatus(consul.cluster.server.id, "critical"))
    after = await asyncio.wait_for(waiting, 30)
    assert after.index > before.index
    assert "critical" in str(after.json)


async def test_repeated_cached_check_list_follows_the_servers_status(consul: ConsulApi) -> None:
    for status in ("passing", "critical", "warning", "passing"):
        await consul.cluster.apply(SetServerStatus(consul.cluster.server.id, status))
        for _ in range(3):
            assert (await consul.get("/v1/health/node/here?cached")).json[-1]["Status"] == status


async def test_service_list_filters_the_servers_by_node_meta(consul: ConsulApi) -> None:
    consul.cluster.state.done(Register("here", "10.0.0.1", meta={"rack": "r1"}))
    assert (await consul.get("/v1/catalog/services?node-meta=rack:r1")).json == {"consul": []}
    assert (await consul.get("/v1/catalog/services?node-meta=rack:r2")).json == {}


@pytest.mark.parametrize("query", ["", "?prune=1"])
async def test_force_leave_removes_a_dead_server(consul: ConsulApi, query: str) -> None:
    leader_reports(consul, Problem.SILENT, 60_000)
    assert (await consul.put(f"/v1/agent/force-leave/here{query}")).status == 200
    assert RemoveServersRequest((consul.cluster.server.id,)) in consul.cluster.proxy.bodies


@pytest.mark.parametrize(("contact_ms", "removal"), [(900, None), (60_000, Error("conflict", "no quorum is left"))])
async def test_force_leave_keeps_the_node_of_a_server_that_stays(
    consul: ConsulApi, contact_ms: int, removal: Error | None
) -> None:
    state = consul.cluster.state
    state.done(SetNodeStatus(state.term, (NodeStatus("here", "critical", ""),)))
    leader_reports(consul, Problem.SILENT, contact_ms, removal)
    response = await consul.put("/v1/agent/force-leave/here")
    assert response.status == 500
    assert b"coordctl operator raft remove-peer here" in response.body
    assert (await consul.get("/v1/health/service/consul?passing")).json == []


async def test_force_leave_keeps_a_server_that_is_back_before_its_status_follows(consul: ConsulApi) -> None:
    set_status(consul, "critical")
    leader_reports(consul, Problem.SILENT, 300)
    assert (await consul.put("/v1/agent/force-leave/here")).status == 500
    assert not any(isinstance(body, RemoveServersRequest) for body in consul.cluster.proxy.bodies)


async def test_force_leave_keeps_a_server_that_only_lags(consul: ConsulApi) -> None:
    leader_reports(consul, Problem.SNAPSHOT, 10)
    assert (await consul.put("/v1/agent/force-leave/here")).status == 200
    assert not any(isinstance(body, RemoveServersRequest) for body in consul.cluster.proxy.bodies)


async def test_server_is_not_up_if_another_answers_at_its_address(consul: ConsulApi) -> None:
    def answer_as_another(request: Request, reply: ReplyBody) -> ReplyBody:
        return replace(reply, figures={**reply.figures, "server": "other#1"}) if isinstance(reply, Info) else reply

    assert b'coordd_up{name="here"} 1' in (await consul.get("/metrics/servers")).body
    consul.cluster.proxy.on_reply = answer_as_another
    assert b'coordd_up{name="here"} 0' in (await consul.get("/metrics/servers")).body


@pytest.mark.parametrize("path", ["node/here", "state/any", "node/here?filter=Node+matches+%22h.*%22"])
async def test_check_list_is_one_read_until_a_server_fails(consul: ConsulApi, path: str) -> None:

    proxy = consul.cluster.proxy
    before = await consul.get(f"/v1/health/{path}")
    assert sum(isinstance(query, ListChecks | GetServerStatuses) for query in proxy.queries) == 1
    consul.cluster.state.done(SetServerStatus(consul.cluster.server.id, "critical"))  # the agent's list lags
    for after in await asyncio.gather(*(consul.get(f"/v1/health/{path}") for _ in range(3))):
        assert after.index > before.index
        assert [row["CheckID"] for row in after.json if row["Status"] == "critical"] == ["serverHealth"]
