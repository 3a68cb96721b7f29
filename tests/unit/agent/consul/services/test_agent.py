"""The endpoints below /v1/agent: registration, health, maintenance, members and administration."""

import asyncio
import json
import logging
from collections.abc import AsyncGenerator
from functools import partial
from typing import Any, cast

import pytest

from coordd.errors import DeniedError, TimedOutError
from coordd.messages.command import (
    AclBootstrap,
    AclPutPolicy,
    AclPutToken,
    CheckDefinition,
    Deregister,
    NodeStatus,
    Register,
    ServiceDefinition,
    SetNodeStatus,
)
from coordd.messages.local import CheckSpec, DeregisterService, LocalBody, RegisterService, SetMaintenance
from coordd_agent.httpserver.reply import Reply
from coordd_agent.httpserver.request import Incoming
from coordd_agent.services.registrar import Change
from coordd_agent.services.registrations import Registrations, register
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.cases import for_each
from tests.unit.agent.support.cluster import secret_hash

pytestmark = pytest.mark.slow


SERVICES, CHECKS = "/v1/agent/services", "/v1/agent/checks"


async def register_all(consul: ConsulApi, *bodies: dict[str, Any]) -> None:
    for body in bodies:
        response = await consul.put("/v1/agent/service/register", body)
        assert (response.status, response.body) == (200, b"")


# --- services ---------------------------------------------------------------------------------------------------------


async def test_service_is_returned_as_registered(consul: ConsulApi) -> None:
    await register_all(
        consul,
        {
            "ID": "web1",
            "name": "web",
            "tags": ["a"],
            "PORT": 80,
            "Address": "10.0.0.9",
            "enable_tag_override": True,
            "TaggedAddresses": {"lan": {"Address": "10.0.0.8", "Port": 1}},
            "Weights": {"Passing": 5},
            "Meta": None,
        },
    )
    own = {"Address": "10.0.0.9", "Port": 80}
    expected = {
        "ID": "web1",
        "Service": "web",
        "Tags": ["a"],
        "Meta": {},
        "Port": 80,
        "Address": "10.0.0.9",
        "Weights": {"Passing": 5, "Warning": 0},
        "EnableTagOverride": True,
        "TaggedAddresses": {"lan_ipv4": own, "wan_ipv4": own, "lan": {"Address": "10.0.0.8", "Port": 1}},
        "Datacenter": "dc1",
    }
    assert (await consul.get(SERVICES)).json == {"web1": expected}
    response = await consul.get("/v1/agent/service/web1")
    assert response.json == {**expected, "ContentHash": response.headers["x-consul-contenthash"]}


@for_each(
    ("body", "status", "text"),
    [
        (b"", 400, "Request decode failed: EOF"),
        (b"null", 400, "Missing service name"),
        ({"ID": "x"}, 400, "Missing service name"),
        ({"Name": "x", "Foo": 1}, 400, 'Request decode failed: json: unknown field "Foo"'),
        ({"Name": "x", "Namespace": "team"}, 400, 'Request decode failed: json: unknown field "Namespace"'),
        ({"Name": "x", "Port": "80"}, 400, "Request decode failed: json: cannot unmarshal"),
        ({"Name": "x", "Address": "::"}, 400, "Invalid service address"),
        ({"Name": "x", "Weights": {"Passing": 0}}, 400, "Invalid Weights: Passing must be greater than 0"),
        ({"Name": "x", "Weights": {"Passing": 70_000}}, 400, "Invalid Weights: DNS Weight must be between 0 and 65535"),
        ({"Name": "x", "Meta": {"consul-x": ""}}, 400, "Invalid Service Meta: Couldn't load metadata pair"),
        ({"Name": "x", "Check": {"HTTP": "http://h/"}}, 400, "Invalid check: Interval must be > 0"),
        ({"Name": "x", "Check": {"TTL": "1s", "Interval": "1s"}}, 400, "Invalid check: Interval and TTL cannot both"),
        ({"Name": "x", "Check": {"TTL": "1s", "Status": "bogus"}}, 400, "Status for checks must"),
        ({"Name": "x", "Check": {"TTL": "1s", "success_before_passing": 1}}, 400, "Request decode failed"),
        (
            {"Name": "x", "Check": {"Args": ["true"], "Interval": "1s"}},
            500,
            "Scripts are disabled on this agent from remote calls; to enable, configure 'enable_script_checks' to true"
            " (in coordd: checks.scripts",
        ),
    ],
)
async def test_invalid_registrations_get_consuls_errors(
    consul: ConsulApi, body: object, status: int, text: str
) -> None:
    response = await consul.put("/v1/agent/service/register", body)
    assert (response.status, response.text[: len(text)]) == (status, text)
    assert (await consul.get(SERVICES)).json == {}


async def test_tagged_address_must_match_its_address_family(consul: ConsulApi) -> None:
    for name, address, status in (("lan_ipv4", "::1", 500), ("wan_ipv4", "h", 500), ("lan_ipv6", "::1", 200)):
        response = await consul.put(
            "/v1/agent/service/register", {"Name": "x", "TaggedAddresses": {name: {"Address": address}}}
        )
        assert response.status == status
        assert response.text == (
            f'Service tagged address "{name}" must be a valid ipv4 address' if status == 500 else ""
        )


async def test_existing_checks_stay_without_replace_existing_checks(consul: ConsulApi) -> None:
    await register_all(consul, {"Name": "web", "Checks": [{"TTL": "1m"}, {"CheckID": "own", "TTL": "1m"}]})
    assert set((await consul.get(CHECKS)).json) == {"service:web:1", "own"}
    await consul.put("/v1/agent/service/register", {"Name": "web", "Check": {"CheckID": "new", "TTL": "1m"}})
    assert set((await consul.get(CHECKS)).json) == {"service:web:1", "own", "new"}
    await consul.put("/v1/agent/service/register?replace-existing-checks=true", {"Name": "web", "Check": {"TTL": "1m"}})
    assert set((await consul.get(CHECKS)).json) == {"service:web"}


async def test_replace_existing_checks_ends_maintenance(consul: ConsulApi) -> None:
    await register_all(consul, {"Name": "web"}, {"Name": "db"})
    for name in ("web", "db"):
        await consul.put(f"/v1/agent/service/maintenance/{name}?enable=true")
    await consul.put("/v1/agent/service/register", {"Name": "web"})
    assert set((await consul.get(CHECKS)).json) == {"_service_maintenance:db", "_service_maintenance:web"}
    await consul.put("/v1/agent/service/register?replace-existing-checks=true", {"Name": "web"})
    assert set((await consul.get(CHECKS)).json) == {"_service_maintenance:db"}


async def test_check_that_moves_to_another_service_keeps_its_result(consul: ConsulApi) -> None:
    await register_all(consul, {"Name": "web", "Check": {"CheckID": "c", "TTL": "1m"}}, {"Name": "db"})
    await consul.put("/v1/agent/check/warn/c?note=slow")
    await consul.put("/v1/agent/check/register", {"ID": "c", "Name": "c", "TTL": "1m", "ServiceID": "db"})
    (check,) = (await consul.get(CHECKS)).json.values()
    assert (check["ServiceID"], check["Status"], check["Output"]) == ("db", "warning", "slow")


async def test_services_with_the_same_check_id_get_separate_checks(consul: ConsulApi) -> None:
    check = {"Check": {"CheckID": "alive", "TTL": "1m"}}
    again = {"ID": "w2", "Name": "web", "Check": {"CheckID": "alive", "TTL": "1m", "Status": "warning"}}
    await register_all(consul, {"Name": "web", "ID": "w1"} | check, again, {"Name": "db"} | check)

    async def shown() -> dict[str, tuple[str, str]]:
        return {key: (row["ServiceID"], row["Status"]) for key, row in (await consul.get(CHECKS)).json.items()}

    each = {"alive": ("w1", "critical"), "alive:w2": ("w2", "warning"), "alive:db": ("db", "critical")}
    assert await shown() == each
    await consul.put("/v1/agent/service/register", again)
    assert await shown() == each
    assert (await consul.put("/v1/agent/check/pass/alive")).status == 200
    assert await shown() == {key: (owner, "passing") for key, (owner, _) in each.items()}
    await consul.put("/v1/agent/check/fail/alive:w2")
    await consul.put("/v1/agent/service/deregister/w1")
    await consul.put("/v1/agent/service/register", again)
    assert await shown() == {"alive:w2": ("w2", "critical"), "alive:db": ("db", "passing")}
    assert (await consul.put("/v1/agent/check/warn/alive")).status == 200
    assert await shown() == {"alive:w2": ("w2", "warning"), "alive:db": ("db", "warning")}
    assert [(await consul.put("/v1/agent/check/deregister/alive")).status for _ in range(3)] == [200, 200, 404]
    assert await shown() == {}


async def test_instances_that_register_the_same_standalone_check_get_one_each(consul: ConsulApi) -> None:
    await register_all(consul, {"Name": "web", "ID": "w1"}, {"Name": "web", "ID": "w2"})
    for instance in ("w1", "w2", "w1", "w2"):
        await consul.put("/v1/agent/check/register", {"Name": "alive", "TTL": "1m", "ServiceID": instance})
    checks = (await consul.get(CHECKS)).json
    assert {key: check["ServiceID"] for key, check in checks.items()} == {"alive": "w1", "alive:w2": "w2"}


async def test_service_cannot_take_over_a_node_check(consul: ConsulApi) -> None:
    await consul.put("/v1/agent/check/register", {"Name": "disk", "TTL": "1m"})
    await consul.put("/v1/agent/service/register", {"Name": "web", "Check": {"CheckID": "disk", "TTL": "1m"}})
    checks = (await consul.get(CHECKS)).json
    assert {key: check["ServiceID"] for key, check in checks.items()} == {"disk": "", "disk:web": "web"}


async def test_embedded_checks_ignore_service_id_and_the_last_duplicate_wins(consul: ConsulApi) -> None:
    checks = [{"CheckID": "c", "TTL": "1m", "ServiceID": "any"}, {"CheckID": "c", "TTL": "2m", "Name": "last"}]
    await register_all(consul, {"Name": "web", "Check": {"service_id": "web"}, "Checks": checks})
    registered = (await consul.get(CHECKS)).json
    assert {name: (check["Name"], check["ServiceID"]) for name, check in registered.items()} == {"c": ("last", "web")}


async def test_invalid_port_number_counts_as_no_port(consul: ConsulApi) -> None:
    tagged = {"a": {"Address": "h", "Port": -1}, "b": {"Address": "h", "Port": 1}}
    await register_all(consul, {"Name": "a", "Port": -1, "TaggedAddresses": tagged}, {"Name": "b", "Port": 70_000})
    services = (await consul.get(SERVICES)).json
    assert {row["Port"] for row in services.values()} == {0}
    assert {name: row["Port"] for name, row in services["a"]["TaggedAddresses"].items()} == {"a": 0, "b": 1}


async def test_agent_lists_support_filters(consul: ConsulApi) -> None:
    await register_all(consul, {"Name": "web", "Port": 80, "Check": {"TTL": "1m"}}, {"Name": "db"})
    assert set((await consul.get(f"{SERVICES}?filter=Port+==+80")).json) == {"web"}
    assert set((await consul.get(f"{CHECKS}?filter=ServiceName+==+db")).json) == set()
    assert len((await consul.get("/v1/agent/members?filter=Name+==+here")).json) == 1
    wrong = await consul.get(f"{SERVICES}?filter=Port+==")
    assert (wrong.status, wrong.text[:46]) == (400, "Failed to create boolean expression evaluator:")


async def test_service_is_deregistered_by_its_escaped_id(consul: ConsulApi) -> None:
    await register_all(consul, {"Name": "a b/ü"})
    assert (await consul.put("/v1/agent/service/deregister/a%20b/%C3%BC")).status == 200
    response = await consul.put("/v1/agent/service/deregister/a%20b/%C3%BC")
    assert (response.status, response.text[:18]) == (404, "Unknown service ID")
    assert (await consul.put("/v1/agent/service/deregister/")).status == 404


async def test_hash_blocking_query_wakes_when_its_service_changes(consul: ConsulApi) -> None:
    await register_all(consul, {"Name": "web"})
    first = (await consul.get("/v1/agent/service/web")).json["ContentHash"]
    same = await consul.get(f"/v1/agent/service/web?hash={first}&wait=10ms")
    assert same.json["ContentHash"] == first
    waiting = asyncio.ensure_future(consul.get(f"/v1/agent/service/web?hash={first}&wait=1m"))
    await asyncio.sleep(0.01)
    await consul.put("/v1/agent/service/register", {"Name": "other"})
    await asyncio.sleep(0.01)
    assert not waiting.done()
    await consul.put("/v1/agent/service/register", {"Name": "web", "Port": 81})
    assert (await asyncio.wait_for(waiting, 30)).json["Port"] == 81


# --- checks -----------------------------------------------------------------------------------------------------------


async def test_ttl_check_is_updated_over_http(consul: ConsulApi) -> None:
    await register_all(consul, {"Name": "web", "Check": {"TTL": "1m"}})

    async def state() -> tuple[str, str]:
        shown = (await consul.get(CHECKS)).json["service:web"]
        return shown["Status"], shown["Output"]

    assert await state() == ("critical", "")
    for word, status in (("pass", "passing"), ("warn", "warning"), ("fail", "critical")):
        assert (await consul.put(f"/v1/agent/check/{word}/service:web?note=so%20so")).status == 200
        assert await state() == (status, "so so")
    await consul.put("/v1/agent/check/update/service:web", {"Status": "passing", "Output": "fine"})
    assert await state() == ("passing", "fine")
    wrong = await consul.put("/v1/agent/check/update/service:web", {"Status": "PASSING"})
    assert (wrong.status, wrong.text) == (400, "Invalid check status: 'PASSING'")
    long = await consul.put("/v1/agent/check/update/service:web", {"Status": "critical", "Output": "x" * 100_000})
    assert long.status == 200
    status, output = await state()
    assert (status, output) == ("critical", "x" * 4096 + " ... (captured 4096 of 100000 bytes)")


async def test_check_keeps_its_status_when_registered_again(consul: ConsulApi) -> None:
    await register_all(consul, {"Name": "web", "Check": {"CheckID": "c", "TTL": "1m", "Status": "warning"}})
    again = {"Name": "c", "TTL": "2m", "Status": "passing"}
    await consul.put("/v1/agent/service/register", {"Name": "web", "Check": {"CheckID": "c", "TTL": "1m"}})
    assert (await consul.get(CHECKS)).json["c"]["Status"] == "warning"
    await consul.put("/v1/agent/check/register", again)
    assert (await consul.get(CHECKS)).json["c"]["Status"] == "warning"
    await consul.put("/v1/agent/check/deregister/c")
    await consul.put("/v1/agent/check/register", again)
    assert (await consul.get(CHECKS)).json["c"]["Status"] == "passing"


async def test_ttl_update_of_another_check_kind_fails(consul: ConsulApi) -> None:
    await register_all(consul, {"Name": "web", "Check": {"TCP": "127.0.0.1:1", "Interval": "1h"}})
    response = await consul.put("/v1/agent/check/pass/service:web")
    assert (response.status, response.text) == (500, 'CheckID "service:web" does not have associated TTL')
    assert (await consul.put("/v1/agent/check/pass/none")).status == 404


async def test_standalone_checks(consul: ConsulApi) -> None:
    await register_all(consul, {"Name": "web"})
    assert (await consul.put("/v1/agent/check/register", {"Name": "disk", "TTL": "1m"})).status == 200
    of_service = {"Name": "deep", "ID": "d", "service_id": "web", "TTL": "1m", "Status": "passing", "Notes": "n"}
    assert (await consul.put("/v1/agent/check/register", of_service)).status == 200
    checks = (await consul.get(CHECKS)).json
    assert {key: (row["ServiceName"], row["Status"]) for key, row in checks.items()} == {
        "disk": ("", "critical"),
        "d": ("web", "passing"),
    }
    for kind in ({"TTL": "1m"}, {"Args": ["true"], "Interval": "1m"}):
        unknown = await consul.put("/v1/agent/check/register", {"Name": "x", "ServiceID": "none", **kind})
        assert (unknown.status, unknown.text) == (404, 'ServiceID "none" does not exist')
    for check in ("disk", "d"):
        assert (await consul.put(f"/v1/agent/check/deregister/{check}")).status == 200
    assert (await consul.get(CHECKS)).json == {}


# --- health and maintenance -------------------------------------------------------------------------------------------


async def test_health_is_also_reported_by_http_status(consul: ConsulApi) -> None:
    await register_all(
        consul,
        {"ID": "w1", "Name": "web", "Check": {"TTL": "1m", "Status": "passing"}},
        {"ID": "w2", "Name": "web", "Check": {"TTL": "1m", "Status": "warning"}},
        {"Name": "bare"},
    )

    async def health(target: str) -> tuple[int, str, str]:
        response = await consul.get(f"/v1/agent/health/service/{target}?format=text")
        return response.status, response.headers["x-consul-reason"], response.text

    assert await health("id/w1") == (200, "passing", "passing")
    assert await health("id/w2") == (429, "warning", "warning")
    assert await health("name/web") == (429, "warning", "warning")
    assert await health("name/bare") == (200, "passing", "passing")
    assert await health("name/none") == (404, "ServiceName none Not Found", "ServiceName none Not Found")
    await consul.put("/v1/agent/service/maintenance/w1?enable=true")
    assert await health("name/web") == (503, "maintenance", "maintenance")
    instances = (await consul.get("/v1/agent/health/service/name/web")).json
    assert [(row["Service"]["ID"], row["AggregatedStatus"]) for row in instances] == [
        ("w1", "maintenance"),
        ("w2", "warning"),
    ]
    absent = await consul.get("/v1/agent/health/service/id/none")
    assert (absent.status, absent.json["AggregatedStatus"]) == (404, "critical")


async def test_maintenance_is_a_check_with_its_reason(consul: ConsulApi) -> None:
    await register_all(consul, {"Name": "web"})
    for target, check in (
        ("/v1/agent/maintenance", "_node_maintenance"),
        ("/v1/agent/service/maintenance/web", "_service_maintenance:web"),
    ):
        assert (await consul.put(target)).text == "Missing value for enable"
        assert (await consul.put(f"{target}?enable")).text == 'Invalid value for enable: ""'
        assert (await consul.put(f"{target}?enable=maybe")).text == 'Invalid value for enable: "maybe"'
        await consul.put(f"{target}?enable=true&reason=new%20disk")
        shown = (await consul.get(CHECKS)).json
        assert (shown[check]["Status"], shown[check]["Notes"]) == ("critical", "new disk")
        assert (await consul.put(f"{target}?enable=false")).status == 200
        assert (await consul.get(CHECKS)).json == {}
        await consul.put(f"{target}?enable=true")
        assert [(await consul.put(f"/v1/agent/check/deregister/{check}")).status for _ in range(2)] == [200, 404]
        assert (await consul.get(CHECKS)).json == {}


# --- the agent itself -------------------------------------------------------------------------------------------------


async def test_agent_self_endpoint(consul: ConsulApi) -> None:
    info = (await consul.get("/v1/agent/self")).json
    assert (info["Config"]["NodeName"], info["Config"]["Datacenter"]) == ("here", "dc1")
    tags = info["Member"]["Tags"]
    assert (tags["role"], tags["segment"], tags["vsn"], tags["acls"]) == ("consul", "", "2", "0")
    assert tags["build"].split(":") == [info["Config"]["Version"], "coordd"]
    settings = info["DebugConfig"]
    assert (settings["ConnectEnabled"], settings["EnableDebug"], settings["GRPCPort"]) == (False, False, -1)
    assert (settings["DNSPort"], settings["DNSAddrs"]) == (8600, ["tcp://127.0.0.1:8600", "udp://127.0.0.1:8600"])
    assert info["Stats"]["consul"]["leader_addr"] == "10.0.0.1:8310"
    assert (info["Coord"]["Error"], len(info["Coord"]["Vec"])) == (1.5, 8)
    host = (await consul.get("/v1/agent/host")).json
    assert host["Memory"]["total"] > 0


async def test_agent_self_reports_the_last_known_leader_without_servers(consul: ConsulApi) -> None:
    await consul.get("/v1/agent/self")  # caches the caller's permissions
    consul.cluster.proxy.error = TimedOutError("no answer")
    assert (await consul.get("/v1/agent/self")).json["Stats"]["consul"]["leader_addr"] == "10.0.0.1:8310"


async def test_root_path_redirects_to_the_ui_if_enabled(consul: ConsulApi) -> None:
    response = await consul.get("/")
    assert (response.status, response.headers["location"]) == (301, "/ui/")
    consul.agent.ui_enabled = False
    assert (await consul.get("/")).status == 200


async def test_members_are_agents_and_servers(consul: ConsulApi) -> None:
    state = consul.cluster.state
    state.done(Register("gone", "10.0.0.2"))
    state.done(SetNodeStatus(state.term, (NodeStatus("gone", "critical", ""),)))
    state.done(Register("external", "10.0.0.3", checks=(CheckDefinition("c", "c"),)))
    members = (await consul.get("/v1/agent/members")).json
    assert [(member["Name"], member["Tags"]["role"], member["Status"]) for member in members] == [
        ("gone", "node", 4),
        ("here", "consul", 1),
    ]
    assert [member["Name"] for member in (await consul.get("/v1/agent/members?wan=1")).json] == ["here.dc1"]
    assert (await consul.get("/v1/agent/members?wan")).json == (await consul.get("/v1/agent/members?segment=_all")).json
    assert (await consul.get("/v1/agent/members?segment=a")).status == 500
    assert (await consul.get("/v1/agent/members?segment=a&wan=1")).status == 400


@pytest.mark.parametrize(
    ("node", "address", "is_host"),
    [
        ("here", "10.0.0.9", True),
        ("HERE", "10.0.0.9", True),
        ("here.example.test", "10.0.0.1", True),
        ("here.example.test", "10.0.0.9", False),
        ("other.example.test", "10.0.0.1", False),
    ],
)
async def test_only_the_leaders_host_reports_that_it_leads(
    consul: ConsulApi, node: str, address: str, is_host: bool
) -> None:
    consul.agent.node, consul.agent.address = node, address
    info = (await consul.get("/v1/agent/self")).json
    assert (info["Config"]["Server"], info["Stats"]["consul"]["leader"]) == (is_host, str(is_host).lower())
    assert info["Stats"].get("raft") == ({"state": "Leader"} if is_host else None)


async def test_host_with_a_dot_is_one_member_and_force_leave_needs_the_exact_name(consul: ConsulApi) -> None:
    async def roles() -> dict[str, str]:
        return {member["Name"]: member["Tags"]["role"] for member in (await consul.get("/v1/agent/members")).json}

    state = consul.cluster.state
    for node, address in (("a", "10.0.0.1"), ("here.a.test", "10.0.0.9"), ("here.b.test", "10.0.0.1")):
        state.done(Register(node, address))
        state.done(SetNodeStatus(state.term, (NodeStatus(node, "critical", ""),)))
    others = {"a": "node", "here.a.test": "node"}
    assert await roles() == others | {"here": "consul", "here.b.test": "node"}
    state.done(Deregister("here"))
    assert await roles() == others | {"here.b.test": "consul"}
    assert [row["Node"] for row in (await consul.get("/v1/catalog/service/consul")).json] == ["here.b.test"]
    assert (await consul.put("/v1/agent/force-leave/here.b.test")).status == 200
    assert await roles() == others | {"here": "consul"}


async def test_force_leave_removes_only_a_failed_node(consul: ConsulApi) -> None:
    state = consul.cluster.state
    state.done(Register("gone", "10.0.0.2"))
    state.done(SetNodeStatus(state.term, (NodeStatus("gone", "critical", ""),)))
    none = await consul.put("/v1/agent/force-leave/none")
    assert (none.status, none.text) == (500, "agent: No node found with name 'none'")
    for node in ("gone", "here"):
        assert (await consul.put(f"/v1/agent/force-leave/{node}")).status == 200
    assert [member["Name"] for member in (await consul.get("/v1/agent/members")).json] == ["here"]


async def test_reload_leave_and_join(consul: ConsulApi) -> None:
    assert (await consul.put("/v1/agent/reload")).status == 200
    consul.agent.control.errors = "not reloaded: /etc/a.toml: it is empty"
    wrong = await consul.put("/v1/agent/reload")
    assert (wrong.status, wrong.text) == (500, "not reloaded: /etc/a.toml: it is empty")
    assert (await consul.put("/v1/agent/leave")).status == 200
    assert consul.agent.control.calls == ["reload", "reload", "leave"]
    assert (await consul.put("/v1/agent/join/10.0.0.1:8301")).status == 200
    assert (await consul.put("/v1/agent/join/10.0.0.77")).status == 500


async def test_monitor_streams_log_lines(consul: ConsulApi) -> None:
    assert (await consul.get("/v1/agent/monitor?loglevel=Bogus")).text == "Bad request: Unknown log level: Bogus"
    request = Incoming("GET", b"/v1/agent/monitor", b"loglevel=warn&logjson")
    reply = consul.application.answer(request)
    assert not isinstance(reply, Reply)
    lines = cast(AsyncGenerator[bytes], (await reply).body)
    assert await anext(lines) == b""  # the response headers are sent at once
    logging.getLogger("test").info("not this")
    logging.getLogger("test").warning("this", extra={"facts": {"port": 80}})
    line = await asyncio.wait_for(anext(lines), 30)
    assert json.loads(line) | {"@timestamp": ""} == {
        "@level": "warn",
        "@message": "this",
        "@module": "test",
        "@timestamp": "",
        "port": 80,
    }
    await lines.aclose()
    consul.agent.control.log.close()


# --- permissions ---


def with_permissions(consul: ConsulApi, secret: str, rules: dict[str, Any]) -> dict[str, str]:
    """Enable ACLs, and return the headers of a token with these rules."""
    state = consul.cluster.state
    if not state.machine.acl_enabled:
        state.done(AclBootstrap("root", secret_hash("root")))
    state.done(AclPutPolicy(secret, json.dumps(rules)))
    state.done(AclPutToken(secret, secret_hash(secret), (secret,)))
    return {"X-Consul-Token": secret}


async def test_hidden_service_looks_like_a_missing_one(consul: ConsulApi) -> None:
    await register_all(consul, {"Name": "web", "Check": {"TTL": "1m"}}, {"Name": "db", "Check": {"TTL": "1m"}})
    web = with_permissions(consul, "web", {"service": {"web": "write"}})
    for method, path in (
        ("GET", "service/{}"),
        ("PUT", "service/deregister/{}"),
        ("PUT", "service/maintenance/{}?enable=true"),
        ("PUT", "check/pass/service:{}"),
        ("PUT", "check/deregister/service:{}"),
        ("GET", "health/service/id/{}"),
    ):
        hidden, absent = [await consul.ask(method, "/v1/agent/" + path.format(name), {}, web) for name in ("db", "xx")]
        assert (hidden.status, hidden.text.replace("db", "xx")) == (404, absent.text), path


def denial(accessor: str, right: str) -> str:
    permission, _, name = right.partition(" on ")
    return f"Permission denied: token with AccessorID '{accessor}' lacks permission '{permission}' on \"{name}\""


async def test_each_call_is_authorized_with_the_callers_token(consul: ConsulApi) -> None:
    await register_all(consul, {"Name": "web", "Check": {"TTL": "1m"}}, {"Name": "db", "Check": {"TTL": "1m"}})
    web = with_permissions(consul, "web", {"service": {"web": "write", "db": "read"}})
    for method, target, body, right in (
        ("PUT", "/v1/agent/service/register", {"Name": "db"}, "service:write on db"),
        ("PUT", "/v1/agent/service/register", {"Name": "web", "ID": "db"}, "service:write on db"),
        ("PUT", "/v1/agent/service/deregister/db", {}, "service:write on db"),
        ("PUT", "/v1/agent/service/maintenance/db?enable=true", {}, "service:write on db"),
        ("PUT", "/v1/agent/check/register", {"Name": "x", "TTL": "1m", "ServiceID": "db"}, "service:write on db"),
        ("PUT", "/v1/agent/check/register", {"Name": "x", "TTL": "1m"}, "node:write on here"),
        ("PUT", "/v1/agent/check/pass/service:db", {}, "service:write on db"),
        ("PUT", "/v1/agent/check/deregister/service:db", {}, "service:write on db"),
    ):
        response = await consul.ask(method, target, body, web)
        assert (response.status, response.text) == (403, denial("web", right)), target
    web = with_permissions(consul, "narrow", {"service": {"web": "write"}})
    for target, visible in ((SERVICES, {"web"}), (CHECKS, {"service:web"}), ("/v1/agent/members", set())):
        response = await consul.ask("GET", target, headers=web)
        assert (set(response.json), response.headers["x-consul-results-filtered-by-acls"]) == (visible, "true")
        for others in ({}, {"X-Consul-Token": "root"}):
            assert "x-consul-results-filtered-by-acls" not in (await consul.ask("GET", target, headers=others)).headers
    for name in ("db", "absent"):
        assert (await consul.ask("GET", f"/v1/agent/health/service/name/{name}", headers=web)).status == 403
    assert (await consul.ask("PUT", "/v1/agent/check/pass/service:web", headers=web)).status == 200
    assert (await consul.ask("PUT", "/v1/agent/service/deregister/web", headers=web)).status == 200


async def test_check_id_of_another_service_is_protected(consul: ConsulApi) -> None:
    await register_all(
        consul,
        {"Name": "db", "Check": {"CheckID": "db-alive", "TTL": "1m"}},
        {"Name": "db", "ID": "db2", "Check": {"TTL": "1m"}},
    )
    await consul.put("/v1/agent/check/register", {"Name": "disk", "TTL": "1m"})
    before = (await consul.get(CHECKS)).json
    web = with_permissions(consul, "web", {"service": {"web": "write"}})
    for check in ("db-alive", "service:db2", "disk"):
        for checks in ({"Check": {"CheckID": check, "TTL": "1h"}}, {"Checks": [{"CheckID": check, "TTL": "1h"}]}):
            response = await consul.ask("PUT", "/v1/agent/service/register", {"Name": "web", **checks}, web)
            assert (response.status, response.text) == (403, denial("web", f"service:write on {check}")), (
                "no hidden name"
            )
    assert (await consul.ask("GET", CHECKS, headers={"X-Consul-Token": "root"})).json == before
    both = with_permissions(consul, "both", {"service": {"web": "write", "db": "write"}})
    shared = {"Name": "web", "Check": {"CheckID": "db-alive", "TTL": "1h"}}
    assert (await consul.ask("PUT", "/v1/agent/service/register", shared, both)).status == 200
    for caller, allowed in ((web, {"db-alive:web"}), (both, {"db-alive:web", "db-alive"})):
        assert (await consul.ask("PUT", "/v1/agent/check/pass/db-alive", headers=caller)).status == 200
        before_removal = (await consul.ask("GET", CHECKS, headers={"X-Consul-Token": "root"})).json
        assert {key for key, row in before_removal.items() if row["Status"] == "passing"} == allowed
    assert (await consul.ask("PUT", "/v1/agent/check/deregister/db-alive", headers=web)).status == 200
    left = (await consul.ask("GET", CHECKS, headers={"X-Consul-Token": "root"})).json
    assert before_removal.keys() - left.keys() == {"db-alive:web"}


async def test_squatted_check_id_does_not_block_a_service(consul: ConsulApi) -> None:
    await register_all(consul, {"Name": "db", "Check": {"CheckID": "service:web", "TTL": "1m"}})
    web = with_permissions(consul, "web", {"service": {"web": "write"}})
    response = await consul.ask("PUT", "/v1/agent/service/register", {"Name": "web", "Check": {"TTL": "1m"}}, web)
    assert response.status == 200
    assert set((await consul.ask("GET", CHECKS, headers=web)).json) == {"service:web:web"}


async def test_check_id_with_a_service_suffix_cannot_take_over_another_services_check(consul: ConsulApi) -> None:
    await register_all(consul, {"Name": "db", "ID": "db:1", "Check": {"TTL": "1m"}})
    before = (await consul.get(CHECKS)).json
    web = with_permissions(consul, "web", {"service": {"web": "write"}})
    mine = {"Name": "web", "ID": "1", "Check": {"CheckID": "service:db", "TTL": "1h"}}
    assert (await consul.ask("PUT", "/v1/agent/service/register", mine, web)).status == 200
    root = {"X-Consul-Token": "root"}
    assert set((await consul.ask("GET", CHECKS, headers=root)).json) == {*before, "service:db"}
    other = {"Name": "web", "ID": "2", "Check": {"CheckID": "service:db", "TTL": "1h"}}
    assert (await consul.ask("PUT", "/v1/agent/service/register", other, web)).status == 200
    assert (await consul.ask("PUT", "/v1/agent/service/deregister/1", headers=web)).status == 200
    assert (
        await consul.ask("PUT", "/v1/agent/check/register", {"Name": "service:db", "TTL": "1h"}, root)
    ).status == 200
    both_in_use = await consul.ask("PUT", "/v1/agent/service/register", mine, root)
    assert (both_in_use.status, both_in_use.text) == (409, "check ids service:db and service:db:1 are in use by others")
    assert (await consul.ask("GET", CHECKS, headers=root)).json["service:db:1"] == before["service:db:1"]


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/agent/service/register", {"Name": "web", "ID": "new"}),
        ("/v1/agent/service/register", {"Name": "web", "Check": {"CheckID": "new", "TTL": "1h"}}),
        ("/v1/agent/check/register", {"Name": "new", "TTL": "1h", "ServiceID": "web"}),
        ("/v1/agent/check/register", {"Name": "other", "TTL": "1h", "ServiceID": "old"}),
        ("/v1/agent/service/deregister/old", b""),
        ("/v1/agent/service/maintenance/old?enable=true", b""),
        ("/v1/agent/check/deregister/old", b""),
        ("", RegisterService(ServiceDefinition("new", "web"))),
        ("", RegisterService(ServiceDefinition("web", "web"), (CheckSpec(id="new", ttl_ms=60_000),))),
        ("", DeregisterService("old")),
        ("", SetMaintenance("old", "x")),
    ],
)
async def test_permissions_are_checked_against_the_state_when_the_change_applies(
    consul: ConsulApi, path: str, body: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other registrations may apply while this one waits for the disk. An empty path means the local socket."""
    await register_all(consul, {"Name": "web"}, {"Name": "web", "ID": "old", "Check": {"CheckID": "old", "TTL": "1h"}})
    web = with_permissions(consul, "web", {"service": {"web": "write", "db": "read"}})
    registrar = consul.agent.registrar
    change, registry = registrar.change, consul.agent.registry

    async def later(pending: Change) -> None:
        for name in ("new", "old"):
            check = CheckSpec(id=name, ttl_ms=60_000)
            await change(partial(register, definition=ServiceDefinition(name, "db"), specs=(check,)))
        theirs.append(registry.registered)
        await change(pending)

    theirs: list[Registrations] = []
    monkeypatch.setattr(registrar, "change", later)
    if path:
        assert (await consul.ask("PUT", path, body, web)).status == 403
    else:
        with pytest.raises(DeniedError):
            await consul.requests.ask(cast(LocalBody, body), web["X-Consul-Token"], 5.0)
    assert [registry.registered] == theirs


async def test_agent_token_update_requires_agent_write(consul: ConsulApi) -> None:
    off = await consul.put("/v1/agent/token/default", {"Token": "t"})
    assert (off.status, off.text) == (401, "ACL support disabled")
    consul.agent.acl_enabled = True
    node = with_permissions(consul, "node", {"agent": {"here": "write"}})
    assert (await consul.ask("PUT", "/v1/agent/token/bogus", {"Token": "t"}, node)).status == 404
    assert (await consul.ask("PUT", "/v1/agent/token/default", {"Token": "t"}, node)).status == 200
    assert (await consul.put("/v1/agent/token/default", {"Token": "t"})).status == 403
    assert consul.agent.control.calls == ["default token t"]


async def test_each_local_change_is_pushed_before_the_response(consul: ConsulApi) -> None:
    steps = [
        ("service/register", {"Name": "web", "Check": {"TTL": "10s"}}),
        ("check/pass/service:web", None),
        ("service/maintenance/web?enable=true", None),
        ("check/deregister/service:web", None),
        ("service/deregister/web", None),
        ("maintenance?enable=false", None),
    ]
    for number, (path, body) in enumerate(steps, 1):
        assert (await consul.put(f"/v1/agent/{path}", body or b"")).status == 200
        assert consul.agent.anti_entropy.pushes == number


async def test_members_read_only_the_checks_of_agents(consul: ConsulApi, monkeypatch: pytest.MonkeyPatch) -> None:
    check = {"CheckID": "disk", "Name": "disk", "Output": "a long output"}
    assert (await consul.put("/v1/catalog/register", {"Node": "n", "Address": "10.0.0.2", "Check": check})).json
    ask, replies = consul.requests.ask, []

    async def record(_: object, *arguments: Any, **options: Any) -> object:
        replies.append(await ask(*arguments, **options))
        return replies[-1]

    monkeypatch.setattr(type(consul.requests), "ask", record)
    assert "here" in [member["Name"] for member in (await consul.get("/v1/agent/members")).json]
    assert replies
    assert "a long output" not in repr(replies)
