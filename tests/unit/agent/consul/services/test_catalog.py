"""The endpoints below /v1/catalog, /v1/health and /v1/coordinate."""

import asyncio
from typing import Any

import pytest

from coordd.messages.command import AclBootstrap, AclPutPolicy, AclPutToken, NodeStatus, Register, SetNodeStatus
from coordd.messages.validation import MAX_OUTPUT
from coordd.services.server_instances import CONSUL_VERSION
from coordd_agent.catalog.locality import Location
from tests.support.waiting import eventually
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.cases import for_each

pytestmark = pytest.mark.slow


ID = "aaaaaaaa-0000-0000-0000-000000000001"
EXTERNAL = {
    "Node": "ext-1",
    "Address": "10.9.0.1",
    "ID": ID,
    "NodeMeta": {"rack": "r1"},
    "TaggedAddresses": {"wan": "192.0.2.1"},
    "Service": {
        "ID": "web-1",
        "Service": "web",
        "Tags": ["v1", "Blue"],
        "Port": 80,
        "Weights": {"Passing": 5, "Warning": 2},
        "TaggedAddresses": {"wan": {"Address": "192.0.2.9", "Port": 8080}},
    },
    "Checks": [
        {"CheckID": "tcp", "ServiceID": "web-1", "Status": "passing", "Definition": {"TCP": "x:80", "Interval": "90s"}},
        {"CheckID": "disk", "Name": "Disk", "Status": "passing"},
    ],
}
SECOND = {"Node": "ext-2", "Address": "10.9.0.2", "Service": {"Service": "web", "Tags": ["v2"]}}


async def register_node(consul: ConsulApi, body: object) -> None:
    assert (await consul.put("/v1/catalog/register", body)).json is True


@pytest.fixture
async def catalog(consul: ConsulApi) -> ConsulApi:
    for body in (EXTERNAL, SECOND):
        await register_node(consul, body)
    return consul


def without_indexes(document: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in document.items() if name not in ("CreateIndex", "ModifyIndex")}


async def test_catalog_service_has_consuls_fields(catalog: ConsulApi) -> None:
    (first, second) = (await catalog.get("/v1/catalog/service/WEB")).json
    assert without_indexes(first) == {
        "ID": ID,
        "Node": "ext-1",
        "Address": "10.9.0.1",
        "Datacenter": "dc1",
        "TaggedAddresses": {"wan": "192.0.2.1"},
        "NodeMeta": {"rack": "r1"},
        "ServiceKind": "",
        "ServiceID": "web-1",
        "ServiceName": "web",
        "ServiceTags": ["v1", "Blue"],
        "ServiceAddress": "",
        "ServiceWeights": {"Passing": 5, "Warning": 2},
        "ServiceMeta": {},
        "ServicePort": 80,
        "ServiceSocketPath": "",
        "ServiceEnableTagOverride": False,
        "ServiceProxy": {"Mode": "", "MeshGateway": {}, "Expose": {}},
        "ServiceConnect": {},
        "ServiceTaggedAddresses": {"wan": {"Address": "192.0.2.9", "Port": 8080}},
    }
    assert (second["ServiceID"], second["NodeMeta"], second["TaggedAddresses"]) == ("web", None, None)


@pytest.mark.parametrize(
    ("given", "shown"),
    [
        ({"Weights": {"Passing": 5}}, {"Passing": 5, "Warning": 0}),
        ({"Weights": {"Passing": 0, "Warning": 5}}, {"Passing": 1, "Warning": 1}),
        ({"Weights": {"Passing": 70_000, "Warning": 5}, "Port": -1}, {"Passing": 1, "Warning": 1}),
    ],
)
async def test_invalid_weights_and_ports_of_an_external_service_are_ignored(
    consul: ConsulApi, given: dict[str, object], shown: dict[str, int]
) -> None:
    await register_node(consul, {"Node": "ext", "Address": "10.0.0.1", "Service": {"Service": "a", **given}})
    (instance,) = (await consul.get("/v1/catalog/service/a")).json
    assert (instance["ServiceWeights"], instance["ServicePort"]) == (shown, 0)


async def test_invalid_port_of_a_tagged_address_is_ignored(consul: ConsulApi) -> None:
    service = {"Service": "a", "TaggedAddresses": {"x": {"Address": "here", "Port": -1}}}
    await register_node(consul, {"Node": "ext", "Address": "10.0.0.9", "Service": service})
    (instance,) = (await consul.get("/v1/catalog/service/a")).json
    assert instance["ServiceTaggedAddresses"] == {"x": {"Address": "here", "Port": 0}}


@pytest.mark.parametrize(
    ("here", "query", "order"),
    [
        (Location(), "", "abcd"),
        (Location(zone="2", region="eu"), "", "cbad"),
        (Location(region="us"), "", "dabc"),
        (Location(zone="2", region="eu"), "?near=a", "abcd"),
        (Location(zone="2", region="eu"), "?filter=Service.Locality.Region+==+eu", "cb"),
    ],
)
async def test_health_results_are_sorted_by_locality(consul: ConsulApi, here: Location, query: str, order: str) -> None:
    consul.agent.here = here
    localities: dict[str, dict[str, str]] = {
        "a": {},
        "b": {"Region": "eu", "Zone": "1"},
        "c": {"Region": "eu", "Zone": "2"},
        "d": {"Region": "us", "Zone": "2"},
    }
    for name, locality in localities.items():
        body = {"Node": name, "Address": "10.0.0.1", "Service": {"Service": "web", "Locality": locality}}
        await register_node(consul, body)
    entries = (await consul.get(f"/v1/health/service/web{query}")).json
    assert "".join(entry["Node"]["Node"] for entry in entries) == order


async def test_node_locality_is_stored(consul: ConsulApi) -> None:
    locality = {"Region": "eu", "Zone": "a"}
    await register_node(consul, {"Node": "x", "Address": "10.0.0.9", "Locality": locality})
    (node,) = (await consul.get("/v1/catalog/nodes?filter=Locality.Zone+==+a")).json
    assert node["Locality"] == locality
    change = [{"Node": {"Verb": "set", "Node": {"Node": "x", "Address": "10.0.0.9", "Locality": {"Region": "us"}}}}]
    assert (await consul.put("/v1/txn", change)).json["Results"][0]["Node"]["Locality"] == {"Region": "us"}


async def test_service_socket_path_and_locality_are_stored(consul: ConsulApi) -> None:
    locality = {"Region": "eu", "Zone": "a"}
    body = {
        "Node": "x",
        "Address": "10.0.0.9",
        "Service": {"Service": "a", "SocketPath": "/run/a", "Locality": locality},
    }
    await register_node(consul, body)
    (service,) = (await consul.get("/v1/catalog/service/a?filter=ServiceSocketPath+!=+``")).json
    assert (service["ServiceSocketPath"], service["ServiceLocality"]) == ("/run/a", locality)
    service = (await consul.get("/v1/catalog/node/x")).json["Services"]["a"]
    assert (service["SocketPath"], service["Locality"]) == ("/run/a", locality)


@pytest.mark.parametrize(
    ("definition", "kind"),
    [
        ({"TCP": "x:1", "Interval": "5s"}, "tcp"),
        ({"HTTP": "http://x", "GRPC": "x:1", "Interval": "5s"}, "grpc"),
        ({"HTTP": "http://x"}, ""),
        ({"TTL": "5s"}, "ttl"),
        ({"AliasService": "a"}, "alias"),
        ({"ScriptArgs": ["x"]}, "script"),
        ({"ScriptArgs": ["x"], "DockerContainerID": "c"}, "docker"),
        ({}, ""),
    ],
)
async def test_check_type_is_derived_from_its_definition(
    consul: ConsulApi, definition: dict[str, object], kind: str
) -> None:
    for name, given, shown in (("a", "", kind), ("b", "mine", "mine")):
        check = {"Name": name, "Type": given, "Definition": definition}
        await register_node(consul, {"Node": "x", "Address": "10.0.0.9", "Check": check})
        assert (await consul.get(f"/v1/health/node/x?filter=Name=={name}")).json[0]["Type"] == shown


async def test_check_definition_may_have_unknown_fields(consul: ConsulApi) -> None:
    check = {"Name": "a", "Definition": {"TCP": "x:1", "IntervalDuration": "5s"}}
    await register_node(consul, {"Node": "x", "Address": "10.0.0.9", "Check": check})
    (stored,) = (await consul.get("/v1/health/node/x")).json
    assert stored["Definition"] == {"TCP": "x:1"}


async def test_last_duplicate_check_wins(consul: ConsulApi) -> None:
    checks = [{"CheckID": "a", "Definition": {"TCP": "x:1"}}, {"CheckID": "a", "Status": "passing"}]
    assert (await consul.put("/v1/catalog/register", {"Node": "n", "Address": "h", "Checks": checks})).status == 200
    (check,) = (await consul.get("/v1/health/node/n")).json
    assert (check["Status"], check["Definition"]) == ("passing", {})


async def test_long_output_is_truncated(consul: ConsulApi) -> None:
    check = {"CheckID": "c", "Output": "x" * 20_000}
    await register_node(consul, {"Node": "x", "Address": "10.0.0.9", "Check": check})
    assert len((await consul.get("/v1/health/node/x")).json[0]["Output"]) == MAX_OUTPUT


async def test_health_shows_the_nodes_checks_first(catalog: ConsulApi) -> None:
    entry = (await catalog.get("/v1/health/service/web")).json[0]
    assert [check["CheckID"] for check in entry["Checks"]] == ["disk", "tcp"]
    assert entry["Checks"][1]["Definition"] == {"TCP": "x:80", "Interval": "1m30s"}
    assert entry["Service"]["Meta"] is None
    assert "Port" not in (await catalog.get("/v1/health/service/web")).json[1]["Service"]


@for_each(
    ("query", "nodes"),
    [
        ("", ["ext-1", "ext-2"]),
        ("?tag=V1&tag=blue", ["ext-1"]),
        ("?tag=v1&tag=v2", []),
        ("?tag=", []),
        ("?peer=other", []),
        ("?node-meta=rack:r1", ["ext-1"]),
        ("?node-meta=rack", []),
        ("?node-meta=", []),
        ("?filter=NodeMeta.rack+!=+r1", ["ext-2"]),
        ("?near=ext-2", ["ext-2", "ext-1"]),
        ("?near=unknown", ["ext-1", "ext-2"]),
    ],
)
async def test_instances_are_filtered_and_sorted_by_parameters(
    catalog: ConsulApi, query: str, nodes: list[str]
) -> None:
    for node, position in (("ext-1", 9.0), ("ext-2", 0.1)):
        coord = {"Vec": [position] * 8, "Error": 1.5, "Height": 0.001}
        assert (await catalog.put("/v1/coordinate/update", {"Node": node, "Coord": coord})).status == 200
    assert [row["Node"] for row in (await catalog.get(f"/v1/catalog/service/web{query}")).json] == nodes
    health = query.replace("NodeMeta", "Node.Meta")
    assert [row["Node"]["Node"] for row in (await catalog.get(f"/v1/health/service/web{health}")).json] == nodes


@for_each("passing", ["passing", "passing=true", "passing=1"])
async def test_passing_parameter_excludes_unhealthy_instances(catalog: ConsulApi, passing: str) -> None:
    await catalog.put("/v1/catalog/register", {**SECOND, "Check": {"CheckID": "c", "Status": "made up"}})
    assert [entry["Node"]["Node"] for entry in (await catalog.get(f"/v1/health/service/web?{passing}")).json] == [
        "ext-1"
    ]
    assert len((await catalog.get("/v1/health/service/web?passing=false")).json) == 2
    for kind in ("service", "connect", "ingress"):
        wrong = await catalog.get(f"/v1/health/{kind}/web?passing=yes")
        assert (wrong.status, wrong.text) == (400, "Invalid value for ?passing")
        assert wrong.headers["x-consul-knownleader"] == "true"


@pytest.mark.parametrize(
    ("status", "shown"), [("", "critical"), ("critical", "critical"), ("Passing", "warning"), ("up", "warning")]
)
async def test_undefined_check_status_is_never_passing(consul: ConsulApi, status: str, shown: str) -> None:
    check = {"Name": "c", "ServiceID": "web", "Status": status}
    body = {"Node": "x", "Address": "10.0.0.9", "Service": {"Service": "web"}, "Check": check}
    assert (await consul.put("/v1/catalog/register", body)).status == 200
    assert [row["Status"] for row in (await consul.get("/v1/health/checks/web")).json] == [shown]
    assert (await consul.get("/v1/health/service/web?passing")).json == []


async def test_query_backend_header_is_streaming_only_for_unsorted_cached_reads(catalog: ConsulApi) -> None:
    for query, backend in (("", "blocking-query"), ("?cached", "streaming"), ("?cached&near=_agent", "blocking-query")):
        response = await catalog.get(f"/v1/health/service/web{query}")
        assert response.headers["x-consul-query-backend"] == backend


async def test_node_is_found_by_name_id_or_id_prefix(catalog: ConsulApi) -> None:
    for name in ("ext-1", "EXT-1", ID, ID.upper(), ID[:8], ID[:13]):
        entry = (await catalog.get(f"/v1/catalog/node/{name}")).json
        assert (entry["Node"]["Node"], list(entry["Services"])) == ("ext-1", ["web-1"])
    assert (await catalog.get("/v1/catalog/node/ext-1?filter=Port+==+1")).json["Services"] == {}
    assert (await catalog.get("/v1/catalog/node-services/ext-1")).json["Services"][0]["ID"] == "web-1"
    assert (await catalog.get("/v1/catalog/node/unknown")).json is None
    assert (await catalog.get(f"/v1/catalog/node/{ID[:7]}")).json is None
    assert (await catalog.get("/v1/catalog/node-services/unknown")).json == {"Node": None, "Services": None}


async def test_node_without_services_has_null_services_unless_filtered(consul: ConsulApi) -> None:
    await register_node(consul, {"Node": "bare", "Address": "10.0.0.9"})
    for query, services in (("", None), ("?filter=Port+==+1", [])):
        entry = (await consul.get(f"/v1/catalog/node-services/bare{query}")).json
        assert (entry["Node"]["Node"], entry["Services"]) == ("bare", services)


async def test_service_and_check_ids_are_case_insensitive(catalog: ConsulApi) -> None:

    async def register(**body: object) -> None:
        await register_node(catalog, {"Node": "EXT-1", "Address": "10.9.0.1", **body})

    async def ids(kind: str) -> list[str]:
        path, name = {"service": ("catalog/node-services", "ID"), "check": ("health/node", "CheckID")}[kind]
        result = (await catalog.get(f"/v1/{path}/ext-1")).json
        return [row[name] for row in (result["Services"] or () if kind == "service" else result)]

    await register(Service={"ID": "WEB-1", "Service": "web", "Port": 81, "Connect": {"Native": True}})
    assert await ids("service") == ["web-1"]
    (result,) = (await catalog.get("/v1/catalog/connect/web")).json
    assert (result["ServicePort"], result["ServiceConnect"]) == (81, {"Native": True})
    await register(Check={"CheckID": "TCP", "ServiceID": "Web-1", "Status": "critical", "Definition": {"TCP": "y:80"}})
    assert await ids("check") == ["disk", "tcp"]
    (result,) = (await catalog.get("/v1/health/checks/web")).json
    assert (result["ServiceID"], result["Status"], result["Definition"]) == ("web-1", "critical", {"TCP": "y:80"})
    await register(Service={"Service": "DB"}, Check={"Name": "up", "ServiceID": "db"})
    assert (await catalog.get("/v1/health/checks/db")).json[0]["ServiceID"] == "DB"
    for kind, given, left in (("check", "TCP", ["disk", "up"]), ("service", "WEB-1", ["DB"])):
        body = {"Node": "Ext-1", f"{kind.capitalize()}ID": given}
        assert (await catalog.put("/v1/catalog/deregister", body)).json is True
        assert await ids(kind) == left


async def test_instances_of_a_node_are_sorted_by_lowercase_id(consul: ConsulApi) -> None:
    for name in ("B", "c", "a"):
        await register_node(consul, {"Node": "x", "Address": "10.0.0.9", "Service": {"ID": name, "Service": "web"}})
    ids = ["a", "B", "c"]
    assert list((await consul.get("/v1/catalog/node/x")).json["Services"]) == ids
    assert [row["ServiceID"] for row in (await consul.get("/v1/catalog/service/web")).json] == ids
    assert [row["Service"]["ID"] for row in (await consul.get("/v1/health/service/web")).json] == ids


async def test_ambiguous_node_id_prefix_matches_nothing(catalog: ConsulApi) -> None:
    for name, node_id in (("ext-3", f"{ID[:-1]}2"), (ID[:8], f"{'b' * 8}{ID[8:]}")):
        assert (await catalog.put("/v1/catalog/register", {"Node": name, "Address": "x", "ID": node_id})).status == 200
    assert (await catalog.get(f"/v1/catalog/node/{ID[:13]}")).json is None
    assert (await catalog.get(f"/v1/catalog/node/{ID[:8]}")).json["Node"]["Node"] == ID[:8]


async def test_nodes_are_sorted_case_insensitively(catalog: ConsulApi) -> None:
    body = {
        "Node": "Ext-3",
        "Address": "x",
        "Service": {"Service": "web"},
        "Check": {"CheckID": "c", "ServiceID": "web"},
    }
    assert (await catalog.put("/v1/catalog/register", body)).status == 200
    for path in ("catalog/nodes", "catalog/service/web"):
        assert [row["Node"] for row in (await catalog.get(f"/v1/{path}")).json][:3] == ["ext-1", "ext-2", "Ext-3"]
    nodes = [row["Node"] for row in (await catalog.get("/v1/health/state/any")).json]
    assert nodes == sorted(nodes, key=str.lower)


async def test_check_lists_are_filtered(catalog: ConsulApi) -> None:

    async def ids(target: str) -> list[str]:
        return [check["CheckID"] for check in (await catalog.get(target)).json]

    assert await ids("/v1/health/node/ext-1") == ["disk", "tcp"]
    assert await ids("/v1/health/node/ext-1?node-meta=rack:r2") == ["disk", "tcp"]
    assert await ids("/v1/health/checks/web") == ["tcp"]
    assert await ids("/v1/health/checks/web?node-meta=rack:r2") == []
    assert await ids("/v1/health/state/any") == ["disk", "tcp", "serfHealth"]
    assert await ids("/v1/health/state/passing?node-meta=rack:r1") == ["disk", "tcp"]
    assert await ids("/v1/health/state/any?filter=ServiceName+==+web") == ["tcp"]
    assert await ids("/v1/health/state/ANY") == []


@pytest.mark.parametrize(("path", "queries"), [("health/state/any", 3), ("health/checks/web", 2)])
async def test_blocking_query_wakes_for_a_new_node(catalog: ConsulApi, path: str, queries: int) -> None:
    target = f"/v1/{path}?node-meta=rack:r1"
    before = await catalog.get(target)
    waiting = asyncio.create_task(catalog.get(f"{target}&index={before.index}&wait=1m"))
    await eventually(lambda: len(catalog.cluster.proxy.subscriptions) == queries)
    new = {**EXTERNAL, "Node": "ext-9", "ID": ""}
    await register_node(catalog, new)
    assert len((await asyncio.wait_for(waiting, 30)).json) > len(before.json)


async def test_servers_appear_as_the_consul_service(catalog: ConsulApi) -> None:
    """A server is listed on the node of the agent at its address, or else on a synthetic node."""
    assert (await catalog.get("/v1/catalog/services")).json == {"consul": [], "web": ["Blue", "v1", "v2"]}
    assert (await catalog.get("/v1/catalog/services?node-meta=rack:r1")).json == {"web": ["Blue", "v1"]}
    assert (await catalog.get("/v1/catalog/services?filter=v2+in+ServiceTags")).json == {"web": ["v2"]}
    (entry,) = (await catalog.get("/v1/catalog/service/consul")).json
    assert (entry["Node"], entry["Address"], entry["ServicePort"]) == ("here", "10.0.0.1", 8310)
    assert (entry["ServiceMeta"]["version"], entry["ServiceMeta"]["non_voter"]) == (CONSUL_VERSION, "false")
    assert list((await catalog.get("/v1/catalog/node/here")).json["Services"]) == ["consul"]
    await catalog.put("/v1/catalog/deregister", {"Node": "here"})
    (entry,) = (await catalog.get("/v1/health/service/consul")).json
    await catalog.ask("POST", "/v1/query", {"Name": "q", "Service": {"Service": "Consul"}})
    assert (await catalog.get("/v1/query/q/execute")).json["Nodes"] == [entry]
    assert (entry["Node"]["Node"], [check["Status"] for check in entry["Checks"]]) == ("here", ["passing"])


async def test_each_spelling_of_a_service_name_has_its_own_tags(catalog: ConsulApi) -> None:
    await catalog.put("/v1/catalog/register", {**SECOND, "Service": {"ID": "x", "Service": "Web", "Tags": ["v3"]}})
    for query in ("", "?filter=ServiceName+!=+consul"):
        services = (await catalog.get(f"/v1/catalog/services{query}")).json
        assert {name: services.get(name) for name in ("Web", "web")} == {"Web": ["v3"], "web": ["Blue", "v1", "v2"]}


async def test_deregistration_distinguishes_missing_from_forbidden(catalog: ConsulApi) -> None:
    state = catalog.cluster.state
    state.done(AclBootstrap("root", b"\2" * 32))
    state.done(AclPutPolicy("see", '{"node_prefix": {"": "read"}, "service_prefix": {"": "read"}}'))
    state.done(AclPutToken("anonymous", b"", ("see",)))
    for what, status, text in (
        ({"ServiceID": "web-1"}, 403, "lacks permission 'service:write'"),
        ({"ServiceID": "x"}, 404, "Unknown service 'x'"),
        ({"CheckID": "x"}, 404, "Unknown check 'x'"),
        ({}, 403, "lacks permission 'node:write'"),
    ):
        response = await catalog.put("/v1/catalog/deregister", {"Node": "ext-1"} | what)
        assert (response.status, text in response.text) == (status, True)


async def test_connect_endpoints_list_proxies(catalog: ConsulApi) -> None:
    config = {"DestinationServiceName": "web", "Upstreams": [{"DestinationName": "db", "LocalBindPort": 5}]}
    proxy = {"Service": "p", "Kind": "connect-proxy", "Port": 99, "Proxy": config}
    await catalog.put("/v1/catalog/register", {"Node": "ext-1", "SkipNodeUpdate": True, "Service": proxy})
    (instance,) = (await catalog.get("/v1/catalog/connect/web")).json
    assert (instance["ServiceName"], instance["ServiceKind"]) == ("p", "connect-proxy")
    assert instance["ServiceProxy"]["DestinationServiceName"] == "web"
    assert len((await catalog.get("/v1/health/connect/web")).json) == 1
    for path, left in (
        ("catalog/connect/web?filter=ServiceProxy.Upstreams.LocalBindPort+==+5", 1),
        ("health/connect/web?filter=Service.Proxy.Upstreams+is+empty", 0),
    ):
        assert len((await catalog.get(f"/v1/{path}")).json) == left
    assert (await catalog.get("/v1/health/ingress/web")).json == []


@for_each(
    ("body", "text"),
    [
        (b"", "Request decode failed: EOF"),
        ({}, "Must provide node"),
        ({"Node": "x"}, "Must provide address if SkipNodeUpdate is not set"),
        ({"Node": "x", "ID": "x"}, "Bad node ID: uuid string is wrong length"),
        ({"Node": "x", "Address": "10.0.0.9", "Datacenter": "dc2"}, "No path to datacenter"),
        ({"Node": "x", "Address": "10.0.0.9", "Foo": 1}, 'Request decode failed: json: unknown field "Foo"'),
        ({"Node": "x", "Address": "10.0.0.9", "Service": {"ID": "x"}}, "Must provide service name with ID"),
        (
            {"Node": "x", "Address": "10.0.0.9", "Service": {"Service": "x", "Address": "::"}, "Check": {"Node": "y"}},
            "Invalid service address",
        ),
        ({"Node": "x", "Address": "10.0.0.9", "Check": {"Node": "y"}}, 'check node "y" does not match node "x"'),
        (
            {"Node": 5},
            "Request decode failed: json: cannot unmarshal number into Go struct field RegisterRequest.Node of type string",
        ),
        (
            {"Service": {"Tags": 5}},
            "Request decode failed: json: cannot unmarshal number into Go struct field NodeService.Service.Tags of type []string",
        ),
        *(
            ({"Node": "x", "Address": "10.0.0.9", **peer}, "cannot register requests with PeerName in them")
            for peer in ({"PeerName": "y"}, {"Service": {"Service": "x", "PeerName": "y"}})
        ),
    ],
)
async def test_invalid_catalog_registrations_get_consuls_errors(consul: ConsulApi, body: object, text: str) -> None:
    response = await consul.put("/v1/catalog/register", body)
    assert response.status >= 400
    assert response.text == text


@for_each(
    ("service", "errors"),
    [
        (
            {"Kind": "connect-proxy"},
            ["Proxy.DestinationServiceName must be non-empty", "Port or SocketPath must be set"],
        ),
        ({"Kind": "connect-proxy", "Port": 1, "Proxy": {"DestinationServiceName": "*"}}, ["must not be a wildcard"]),
        ({"Kind": "mesh-gateway"}, ["Port must be non-zero for a mesh-gateway"]),
    ],
)
async def test_invalid_proxies_are_refused(consul: ConsulApi, service: dict[str, Any], errors: list[str]) -> None:
    body = {"Node": "x", "Address": "10.0.0.9", "Service": {"Service": "p", **service}}
    first, *lines = (await consul.put("/v1/catalog/register", body)).text.rstrip().split("\n")
    assert first == f"{len(errors)} error{'s' * (len(errors) > 1)} occurred:"
    assert all(error in line for error, line in zip(errors, lines, strict=True))


async def test_node_without_an_agent_may_get_another_id(catalog: ConsulApi) -> None:
    other = {**EXTERNAL, "ID": ID.replace("1", "2")}
    await register_node(catalog, other)
    assert (await catalog.get("/v1/catalog/node/ext-1")).json["Node"]["ID"] == other["ID"]
    state = catalog.cluster.state
    state.done(Register("here", "10.0.0.1", "id-1"))
    state.done(SetNodeStatus(state.term, (NodeStatus("here", "passing"),)))
    response = await catalog.put(
        "/v1/catalog/register", {"Node": "here", "Address": "10.0.0.2", "ID": ID.replace("1", "3")}
    )
    assert (response.status, "is reserved by node id-1" in response.text) == (500, True)


async def test_deregister_removes_services_and_nodes(catalog: ConsulApi) -> None:
    assert (await catalog.put("/v1/catalog/deregister", {})).text == "Must provide node"
    for body in ({"Node": "ext-1", "ServiceID": "web-1"}, {"Node": "EXT-2"}, {"Node": "unknown"}):
        assert (await catalog.put("/v1/catalog/deregister?dc=only-the-body-counts", body)).json is True
    assert (await catalog.get("/v1/catalog/service/web")).json == []
    assert [node["Node"] for node in (await catalog.get("/v1/catalog/nodes")).json] == ["ext-1", "here"]


async def test_gateway_services_are_empty(catalog: ConsulApi) -> None:
    response = await catalog.get("/v1/catalog/gateway-services/web")
    assert (response.status, response.body) == (200, b"null")


async def test_coordinates_are_updated_and_listed(catalog: ConsulApi) -> None:
    coord = {"Vec": [0.1] * 8, "Error": 1.5, "Adjustment": 0.0, "Height": 0.001}
    assert (await catalog.put("/v1/coordinate/update", {"Node": "ext-1", "Coord": coord})).body == b""
    shown = [{"Node": "ext-1", "Segment": "", "Coord": coord}]
    assert (
        (await catalog.get("/v1/coordinate/node/ext-1")).json
        == shown
        == (await catalog.get("/v1/coordinate/nodes")).json
    )
    assert (await catalog.get("/v1/coordinate/nodes?segment=a")).json == []
    assert (await catalog.get("/v1/coordinate/node/ext-1?segment=a")).status == 404
    for unknown in ("ext-2", ""):
        response = await catalog.get(f"/v1/coordinate/node/{unknown}")
        assert (response.status, response.body, "x-consul-index" in response.headers) == (404, b"", False)
    (datacenter,) = (await catalog.get("/v1/coordinate/datacenters")).json
    assert [row["Node"] for row in datacenter["Coordinates"]] == ["here"]
    assert "incompatible" in (await catalog.put("/v1/coordinate/update", {"Node": "x", "Coord": {"Vec": [1]}})).text


@pytest.mark.parametrize("how", ["", "&index=1&wait=10ms", "&cached", "&stale"])
async def test_filtered_service_list_is_empty_without_matches(consul: ConsulApi, how: str) -> None:
    response = await consul.get(f"/v1/catalog/services?filter=ServiceName==web{how}")
    assert (response.status, response.json) == (200, {})
    assert response.headers["x-consul-effective-consistency"] == ("stale" if "stale" in how else "leader")
