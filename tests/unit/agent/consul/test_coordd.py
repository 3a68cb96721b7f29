"""The endpoints below /v1/coordd, which the web UI and probes use."""

import asyncio
import json
import re
from importlib import resources

import pytest

from coordd.errors import BusyError, DeniedError, NoLeaderError
from coordd.messages.client import (
    HealthRequest,
    Info,
    InfoRequest,
    ReplyBody,
    Request,
    ServerInfo,
    Servers,
    ServersRequest,
)
from coordd.messages.command import (
    CheckDefinition,
    CheckStatus,
    CreateSession,
    KvPut,
    LaterFields,
    LockAcquire,
    NodeStatus,
    Register,
    ServiceDefinition,
    SetNodeStatus,
)
from coordd.messages.metrics_history import Sample
from coordd.messages.query import ListLocks
from coordd.state.limits import Limits
from coordd.types import make_server_id
from coordd_agent.consul.endpoint import Endpoint
from coordd_agent.consul.routes import ENDPOINTS
from tests.support.waiting import eventually
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.cases import for_each
from tests.unit.agent.support.fixtures import StartCluster


async def test_servers_endpoint_has_health_and_metric_history(consul: ConsulApi) -> None:
    def answer(request: Request) -> ReplyBody | None:
        if isinstance(body := request.body, InfoRequest):
            return Info({"term": 7, "version": "1.2"}, history=(Sample(5_000, 9, 7, 1.04, 3),) * body.history)
        return None

    consul.cluster.proxy.on_request = answer
    overview = (await consul.get("/v1/coordd/servers")).json
    assert overview["Servers"][0]["Healthy"]
    assert overview["Servers"][0]["Version"] == "1.2"
    assert overview["History"] == [{"AgeMs": 5000, "LastIndex": 9, "Term": 7, "WriteP50Ms": 1.0, "WriteP99Ms": 3}]
    busy = BusyError("the leader has just been elected")
    consul.cluster.proxy.on_request = lambda request: (
        busy if isinstance(request.body, HealthRequest) else answer(request)
    )
    (server,) = (await consul.get("/v1/coordd/servers")).json["Servers"]
    assert "Healthy" not in server, "a new leader does not know yet"


async def test_servers_are_queried_directly_without_a_leader(
    consul: ConsulApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    servers = [
        ServerInfo(make_server_id(name, "0" * 32), "", name, "", True, False) for name in ("alpha", "beta", "gamma")
    ]
    monkeypatch.setattr(consul.agent, "servers", servers)

    async def ask(body: object, token: str, budget_s: float, server: str = "", **_: bool) -> object:
        if isinstance(body, ServersRequest):
            return Servers("", "", tuple(servers))
        if server == "beta":
            return Info({"last_index": 9})
        raise NoLeaderError("it does not answer")

    monkeypatch.setattr(consul.requests, "ask", ask)
    overview = (await consul.get("/v1/coordd/servers")).json
    assert [(row["Name"], row["Healthy"], row.get("Match")) for row in overview["Servers"]] == [
        ("alpha", False, None),
        ("beta", True, 9),
        ("gamma", False, None),
    ]
    assert overview["Leader"] == {}
    assert overview["Advice"] == [
        "No leader: an election needs 2 of 3 voters, and 1 can be reached; missing: alpha, gamma."
    ]


async def test_agent_version_does_not_appear_in_consul_documents(consul: ConsulApi) -> None:
    fields = LaterFields("node", "", {"agent_version": "1.2", "zone": "a"})
    await consul.cluster.apply(Register("h1", "10.0.0.1", later_fields=(fields,)))
    await consul.cluster.apply(Register("external", "10.0.0.2"))
    assert (await consul.get("/v1/coordd/agents")).json == [{"Name": "h1", "Version": "1.2"}]
    (node,) = [row for row in (await consul.get("/v1/catalog/nodes")).json if row["Node"] == "h1"]
    assert node["Locality"] == {"Zone": "a"}
    assert "1.2" not in str(node)


async def test_key_listing_is_paged_and_skips_nested_keys(consul: ConsulApi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd.state.pages.MAX_KEYS", 80)
    many = [f"big/{number:03}" for number in range(200)]
    for key in (*many, "big0", "big/\N{GRINNING FACE}/x", "a", "small/1", "ü"):
        await consul.cluster.apply(KvPut(key, b""))
    sent = len(consul.cluster.proxy.bodies)
    listing = await consul.get("/v1/coordd/keys")
    assert listing.json == {"Keys": ["a", "big/", "big0", "small/", "ü"], "More": False}
    assert len(consul.cluster.proxy.bodies) - sent == 1
    assert (await consul.get("/v1/coordd/keys?prefix=big/&limit=2")).json == {"Keys": many[:2], "More": True}
    assert (await consul.get("/v1/coordd/keys?prefix=big/&limit=90")).json == {"Keys": many[:90], "More": True}
    assert (await consul.get("/v1/coordd/keys?prefix=big/19")).json == {"Keys": many[-10:], "More": False}
    assert (await consul.get("/v1/coordd/keys?limit=x")).status == 400

    index = int(listing.headers["x-consul-index"])
    waiting = asyncio.create_task(consul.get(f"/v1/coordd/keys?index={index}&wait=10m"))
    await asyncio.sleep(0.01)
    await consul.cluster.apply(KvPut("new", b""))
    assert "new" in (await waiting).json["Keys"]


async def test_key_search_stops_after_a_page_limit(consul: ConsulApi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd.state.pages.MAX_KEYS", 3)
    for number in range(12):
        await consul.cluster.apply(KvPut(f"a/{number:02}", b""))
    for key in ("b/Limits/1", "b/Limits/2", "c/limit"):
        await consul.cluster.apply(KvPut(key, b""))
    result = (await consul.get("/v1/coordd/keys?containing=limit")).json
    assert result == {"Keys": ["b/Limits/", "c/limit"], "More": False, "Unsearched": False}
    assert (await consul.get("/v1/coordd/keys?containing=limit&limit=1")).json["More"]
    assert (await consul.get("/v1/coordd/keys?containing=limit&prefix=c/l")).json["Keys"] == []

    monkeypatch.setattr("coordd_agent.consul.keys.kv._MAX_PAGES", 4)
    result = (await consul.get("/v1/coordd/keys?containing=limit")).json
    assert result == {"Keys": [], "More": False, "Unsearched": True}


async def test_prefix_deletion_spares_writes_after_the_count(
    consul: ConsulApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coordd.state.pages.MAX_KEYS", 3)
    monkeypatch.setattr("coordd_agent.consul.keys.kv._MAX_PAGES", 3)
    for number in range(7):
        await consul.cluster.apply(KvPut(f"a/{number}", b""))
    counted = await consul.get("/v1/coordd/keys/count?prefix=a/")
    assert counted.json == {"Count": 7, "More": False}
    await consul.cluster.apply(KvPut("a/0", b"changed"))
    await consul.cluster.apply(KvPut("a/new", b""))
    deleted = await consul.ask("DELETE", f"/v1/kv/a/?recurse&until={counted.headers['x-consul-index']}")
    assert deleted.json is True
    assert (await consul.get("/v1/kv/a/?keys")).json == ["a/0", "a/new"]
    assert (await consul.ask("DELETE", "/v1/kv/a/?recurse&until=x")).status == 400

    for number in range(9):
        await consul.cluster.apply(KvPut(f"b/{number}", b""))
    await consul.cluster.apply(KvPut("b/more", b""))
    assert (await consul.get("/v1/coordd/keys/count?prefix=b/")).json == {"Count": 9, "More": True}


async def test_web_ui_gets_the_dashboard_url(consul: ConsulApi) -> None:
    settings = (await consul.get("/ui/settings.json")).json
    assert settings == {"Datacenter": "dc1", "DashboardURL": consul.agent.dashboard_url}


async def test_web_ui_preloads_all_its_modules() -> None:
    def loaded_by(page: str) -> set[str]:
        return set(re.findall(r'(?:src|href)="(\w+\.js)"', (resources.files("coordd_agent.ui") / page).read_text()))

    modules = {file.name for file in resources.files("coordd_agent.ui").iterdir() if file.name.endswith(".js")}
    assert loaded_by("index.html") == modules - {"login.js", "oidc.js"}
    assert loaded_by("login.html") == {"api.js", "login.js", "oidc.js"}


async def test_only_the_login_page_may_connect_to_other_hosts(consul: ConsulApi) -> None:
    policy = (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )
    for file in ("", "index.html", "icon.svg", "login.js", "settings.json"):
        assert (await consul.get(f"/ui/{file}")).headers["content-security-policy"] == policy
    headers = (await consul.get("/ui/login.html?code=a&state=b")).headers
    wider = policy.replace("connect-src 'self'", "connect-src 'self' https: http://127.0.0.1:* http://localhost:*")
    assert headers["content-security-policy"] == wider
    assert (headers["referrer-policy"], headers["cache-control"]) == ("no-referrer", "no-store")


# --- checks ------------------------------------------------------------------------------------------------------------


async def test_checks_report_when_their_status_changed(consul: ConsulApi) -> None:
    http = CheckDefinition("http", "HTTP", "critical", "web")
    for command in (
        Register("n1", "10.0.0.1", services=(ServiceDefinition("web", "web"),), checks=(http,)),
        Register("n2", "10.0.0.2"),
        SetNodeStatus(consul.cluster.state.term, (NodeStatus("n1", "passing"), NodeStatus("n2", "passing"))),
    ):
        await consul.cluster.apply(command)

    async def checks(query: str = "") -> list[tuple[str, str]]:
        all_rows = (await consul.get(f"/v1/coordd/checks{query}")).json
        rows = [row for row in all_rows if row["Node"] != "here"]
        assert all(row["Since"].startswith("20") for row in rows)
        return [(row["Node"], row["CheckID"]) for row in rows]

    assert await checks() == [("n1", "http"), ("n1", "serfHealth"), ("n2", "serfHealth")]
    assert sorted(await checks("?service=web")) == [("n1", "http"), ("n1", "serfHealth")]
    assert await checks("?node=N2") == [("n2", "serfHealth")]
    assert await checks("?status=critical") == [("n1", "http")]
    assert await checks("?service=web&status=passing") == [("n1", "serfHealth")]
    (trouble,) = (await consul.get("/v1/coordd/troubles")).json["Services"]
    assert trouble["Since"].startswith("20")
    assert "Since" not in (await consul.get("/v1/health/node/n1")).text


# --- locks -------------------------------------------------------------------------------------------------------------


async def hold_locks(consul: ConsulApi) -> None:
    for command in (
        Register("n1", "10.0.0.1"),
        CreateSession("consul", "n1", "web-1", ttl_ms=10_000, node_checks=()),
        CreateSession("ours", "", "job (h2)", ttl_ms=10_000, node_checks=()),
        KvPut("app/leader", b"", acquire="consul"),
        LockAcquire("job", "ours"),
    ):
        await consul.cluster.apply(command)


async def test_lock_list_includes_consul_key_locks(consul: ConsulApi) -> None:
    await hold_locks(consul)
    job, key = (await consul.get("/v1/coordd/locks")).json
    assert job.pop("Token") > 0
    assert job == {
        **{"Name": "job", "Key": False, "Holder": "ours", "HolderName": "job (h2)", "HolderNode": "", "Waiters": []}
    }
    assert key == {
        **{"Name": "app/leader", "Key": True, "Holder": "consul", "HolderName": "web-1", "HolderNode": "n1"},
        **{"Token": 0, "Waiters": []},
    }


async def test_forced_release_of_either_lock_kind_requires_a_reason(consul: ConsulApi) -> None:
    await hold_locks(consul)
    for body in ({"Name": "job"}, {"Name": "app/leader", "Key": True}):
        path = "/v1/coordd/locks/release"
        assert (await consul.ask("PUT", path, json.dumps(body).encode())).status == 400  # without a reason
        response = await consul.ask("PUT", path, json.dumps(body | {"Reason": "its host is down"}).encode())
        assert (response.status, response.json) == (200, True)
        assert (await consul.ask("PUT", path, json.dumps(body | {"Reason": "again"}).encode())).json is False
    result = consul.cluster.state.value(ListLocks(keys=True))
    assert [lock.name for lock in result.locks if lock.holder] == []


@pytest.mark.parametrize(("session", "status"), [("", 400), ("ours", 200)])
async def test_release_with_an_empty_or_other_session_keeps_the_holder(
    consul: ConsulApi, session: str, status: int
) -> None:
    await hold_locks(consul)
    body = {"Name": "app/leader", "Key": True, "Reason": "it hangs", "Session": session}
    assert (await consul.ask("PUT", "/v1/coordd/locks/release", json.dumps(body).encode())).status == status
    assert (await consul.get("/v1/coordd/locks")).json[1]["Holder"] == "consul"


# --- the timeline ------------------------------------------------------------------------------------------------------


async def _report(consul: ConsulApi, status: CheckStatus) -> None:
    check = CheckDefinition("http", "HTTP", status, "web1", "refused")
    services = (ServiceDefinition("web1", "web"),)
    await consul.cluster.apply(Register("n1", "10.0.0.1", services=services, checks=(check,)))


async def test_timeline_is_filtered_paged_and_blocking(consul: ConsulApi) -> None:
    for status in ("passing", "critical", "passing"):
        await _report(consul, status)
    timeline = (await consul.get("/v1/coordd/timeline?service=web&last=10m")).json
    assert [(row["Kind"], row["What"]) for row in timeline["Rows"]] == [
        *(("check", "passing"), ("check", "critical"), ("service", "registered"), ("node", "joined"))
    ]
    critical = timeline["Rows"][1]
    assert critical.pop("Time").startswith("20")
    assert critical.pop("Index") > 0
    assert (critical.pop("By"), critical.pop("Accessor")) == ("", "")
    assert critical == {
        **{"Kind": "check", "Name": "http", "What": "critical", "Node": "n1", "Service": "web", "Text": "refused"}
    }
    assert timeline["Next"] == ""

    first = await consul.get("/v1/coordd/timeline?node=n1&limit=3")
    assert len(first.json["Rows"]) == 3
    second = (await consul.get(f"/v1/coordd/timeline?node=n1&after={first.json['Next'].replace(' ', '+')}")).json
    assert [*first.json["Rows"], *second["Rows"]] == (await consul.get("/v1/coordd/timeline?node=n1")).json["Rows"]
    await asyncio.sleep(0.002)
    assert (await consul.get("/v1/coordd/timeline?last=1ms")).json == {"Rows": [], "Next": ""}

    index = first.headers["x-consul-index"]
    waiting = asyncio.create_task(consul.get(f"/v1/coordd/timeline?limit=1&index={index}&wait=10m"))
    await asyncio.sleep(0.01)
    await _report(consul, "warning")
    assert (await waiting).json["Rows"][0]["What"] == "warning"


async def test_timeline_is_filtered_by_author(consul: ConsulApi) -> None:
    await _report(consul, "passing")
    assert (await consul.put("/v1/catalog/register", {"Node": "n2", "Address": "10.0.0.2"})).status == 200
    (row,) = (await consul.get("/v1/coordd/timeline?by=anonymous&node=n2")).json["Rows"]
    assert (row["What"], row["By"], row["Accessor"]) == ("joined", "anonymous", "anonymous")
    assert (await consul.get("/v1/coordd/timeline?by=anonymous&node=n1")).json["Rows"] == []


@for_each("wrong", ["last=soon", "limit=x", "after=x", "service=a&node=b", "by=", "by=a&lock=", "key=app/"])
async def test_invalid_timeline_parameters_are_refused(consul: ConsulApi, wrong: str) -> None:
    response = await consul.get(f"/v1/coordd/timeline?{wrong}")
    assert response.status == (500 if wrong.startswith("key") else 400)
    assert response.text


# --- readiness ---------------------------------------------------------------------------------------------------------


async def test_agent_is_ready_once_its_node_is_registered(consul: ConsulApi) -> None:
    """An agent that the cluster rejects also responds, so an open port does not imply readiness."""
    consul.agent.anti_entropy.was_claimed = False
    assert (await consul.get("/v1/coordd/ready")).status == 503
    await consul.agent.anti_entropy._round()
    assert (await consul.get("/v1/coordd/ready")).json == "ready"
    consul.agent.anti_entropy.node_unknown()
    assert (await consul.get("/v1/coordd/ready")).status == 200, "the agent still serves DNS"


async def test_previously_registered_agent_is_ready_without_servers(consul: ConsulApi) -> None:
    consul.agent.anti_entropy.was_claimed, consul.agent.anti_entropy.was_claimed_before = False, True
    assert (await consul.get("/v1/coordd/ready")).status == 503, "a reachable server must confirm the registration"
    await consul.cluster.disconnect()
    assert (await consul.get("/v1/coordd/ready")).status == 200


async def test_previously_registered_agent_is_not_ready_once_denied(consul: ConsulApi) -> None:
    syncer = consul.agent.anti_entropy
    syncer.was_claimed, syncer.was_claimed_before = False, True
    consul.cluster.proxy.error = DeniedError("ACL token not found")
    consul.cluster.spawn(syncer.run())
    await eventually(lambda: syncer.is_stalled)
    assert (await consul.get("/v1/coordd/ready")).status == 503


# --- keys --------------------------------------------------------------------------------------------------------------


async def test_prefix_of_any_size_is_deleted(start_cluster: StartCluster) -> None:
    consul = ConsulApi(await start_cluster(state_limits=Limits(rows_for_one_command=2)))
    for key in ("a/1", "a/2", "a/3", "a/4", "a/5", "b"):
        consul.cluster.state.done(KvPut(key, b""))
    assert (await consul.ask("DELETE", "/v1/kv/a/?recurse")).json is True
    assert (await consul.get("/v1/kv/?keys")).json == ["b"]


OWN_WRITES = [row for row in ENDPOINTS if row.path.startswith("/v1/coordd/") and row.method != "GET"]


@pytest.mark.parametrize("endpoint", OWN_WRITES, ids=lambda row: f"{row.method} {row.path}")
async def test_write_refuses_undeclared_and_repeated_parameters(consul: ConsulApi, endpoint: Endpoint) -> None:
    path, before = re.sub(r"\{.*\}", "here", endpoint.path), consul.state()
    repeated = [f"{parameter.name}=1&{parameter.name}=2" for parameter in endpoint.parameters]
    for query in ("service_id=web", "Service=web", "enable=false", "stale", *repeated, "dc=dc1&dc=dc2"):
        response = await consul.ask(endpoint.method, f"{path}?{query}")
        name = query.partition("=")[0]
        assert (response.status, f"parameter '{name}'" in response.text) == (400, True), query
    assert consul.state() == before


async def test_write_takes_the_common_parameters(consul: ConsulApi) -> None:
    common = "dc=dc1&datacenter=dc1&token=&pretty&ns=default&partition=default"
    assert (await consul.put(f"/v1/coordd/expiring/a?ttl=1h&{common}", b"v")).json is True
    assert (await consul.put("/v1/kv/b?unknown=1", b"v")).json is True  # as in Consul
