"""`?cached` gives the same response with servers, without a quorum and without servers, for every
endpoint and parameter, and reports the response's age."""

import http.client
import json
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import parse_qs

import pytest

from coordd.messages.command import Register, ServiceDefinition
from coordd.testing import Cluster
from coordd_agent.consul.routes import ENDPOINTS, Routes
from tests.support.agents import AgentProcess, run_coordctl
from tests.support.cluster import ServerCluster
from tests.support.waiting import TIMEOUT_S, wait_for
from tests.unit.access.permission_matrix import PUBLIC_KEY

NODE_ID = "11111111-2222-3333-4444-555555555555"
LIST = "near=n2&node-meta=rack:1"
DISCOVERY = [
    "/v1/catalog/datacenters",
    f"/v1/catalog/nodes?{LIST}&filter=Node!=n3",
    "/v1/catalog/services?node-meta=rack:1",
    "/v1/catalog/services?filter=ServicePort==80",
    *(f"/v1/catalog/{kind}/web?{LIST}&tag=v1&filter=Node!=n3" for kind in ("service", "connect")),
    "/v1/catalog/service/consul",
    "/v1/catalog/gateway-services/web",
    "/v1/catalog/node/n1?filter=Port==80",
    f"/v1/catalog/node-services/{NODE_ID}?filter=Port==80",
    "/v1/coordinate/nodes",
    "/v1/coordinate/node/n1",
    "/v1/health/service/web",
    "/v1/health/service/web?near=_agent",
    "/v1/health/service/web?near=_ip",
    *(f"/v1/health/{kind}/web?{LIST}&passing&tag=v1&filter=Service.Port==80" for kind in ("service", "connect")),
    "/v1/health/service/consul",
    "/v1/health/ingress/web",
    "/v1/health/node/n1?filter=Status==passing",
    f"/v1/health/checks/web?{LIST}&filter=Status==passing",
    f"/v1/health/state/any?{LIST}&filter=Status==passing",
    "/v1/coordd/checks?service=web&node=n1&status=passing",
    "/v1/query/best/execute?near=n2&limit=2&connect=false",
    "/v1/query/any-web/execute?near=n1",
    "/v1/query/any-web/explain",
]
"""Requested with a restricted token."""
ADMINISTRATION = [
    "/v1/query",
    "/v1/query/{query}",
    "/v1/coordd/agents",
    "/v1/coordd/locks",
    "/v1/coordd/keys?prefix=app/&containing=col&limit=5",
    *(
        f"/v1/coordd/timeline?{of}&last=1h&after=&limit=5"
        for of in ("service=web", "node=n1", "lock=", "key=app/", "by=anonymous")
    ),
    "/v1/coordd/why?accessor={accessor}&resource=service:web&access=read",
    "/v1/acl/auth-methods",
    "/v1/acl/auth-method/sso",
    "/v1/acl/binding-rules?authmethod=sso",
    "/v1/acl/binding-rule/{rule}",
    "/v1/acl/policies",
    "/v1/acl/policy/{policy}",
    "/v1/acl/policy/name/reader",
    "/v1/acl/roles?policy={policy}",
    "/v1/acl/role/{role}",
    "/v1/acl/role/name/team",
    *(f"/v1/acl/tokens?{by}" for by in ("policy={policy}", "role={role}", "authmethod=sso", "servicename=web")),
    "/v1/acl/tokens?agents",
    "/v1/acl/token/self",
    "/v1/acl/token/{accessor}?expanded=true",
]
"""Requested with a management token."""
CONSTANT = {"/v1/acl/templated-policies", "/v1/acl/templated-policy/name/{name*}"}
"""Endpoints that read nothing from the cluster."""
VARIANTS = [
    ("", ""),
    ("&stale&max_stale=1s&pretty", ""),
    ("&index=1&wait=200ms", ""),
    ("&index={index}&wait=20ms", ""),
    ("", "max-age=1, stale-if-error=3600"),
    ("&index=1&wait=20ms", "must-revalidate, stale-if-error=3600"),
]
"""The general parameters and the `Cache-Control` header."""
RULES = """
service_prefix "" { policy = "read" }
query_prefix "" { policy = "read" }
node_prefix "n" { policy = "read" }
node_prefix "s" { policy = "read" }
"""


class Response(NamedTuple):
    status: int
    headers: Mapping[str, str]
    body: Any


def call(agent: AgentProcess, target: str, token: str = "", control: str = "", body: object = None) -> Response:
    """Send a GET, or write `body`."""
    method = "GET" if body is None else "POST" if target == "/v1/query" else "PUT"
    headers = {"X-Consul-Token": token, "Cache-Control": control, "X-Forwarded-For": "10.0.0.2"}
    with closing(http.client.HTTPConnection("127.0.0.1", agent.http_port, timeout=TIMEOUT_S)) as connection:
        connection.request(method, target, None if body is None else json.dumps(body), headers)
        response = connection.getresponse()
        content = response.read()
    is_json = response.status == 200 and content
    return Response(response.status, dict(response.getheaders()), json.loads(content) if is_json else content)


def write(agent: AgentProcess, token: str, target: str, **body: object) -> Any:
    response = call(agent, target, token, body=body)
    assert response.status == 200, response
    return response.body


def with_cached(target: str) -> str:
    return f"{target}{'&' if '?' in target else '?'}cached"


def call_variants(agent: AgentProcess, tokens: Mapping[str, str]) -> dict[tuple[str, str, str], Response]:
    """Request each target with its token, in every variant."""

    def call_all(target: str) -> dict[tuple[str, str, str], Response]:
        responses, index = {}, "1"
        for parameters, control in VARIANTS:
            response = call(agent, with_cached(target) + parameters.format(index=index), tokens[target], control)
            assert response.status == 200, (target, parameters, control, response)
            responses[target, parameters, control], index = response, response.headers.get("X-Consul-Index", "1")
        return responses

    with ThreadPoolExecutor(len(tokens)) as pool:
        return {key: response for responses in pool.map(call_all, tokens) for key, response in responses.items()}


def assert_served_from_cache(agent: AgentProcess, tokens: Mapping[str, str], bodies: Mapping[Any, Any]) -> None:
    def is_old(target: str) -> bool:
        headers = call(agent, with_cached(target), tokens[target]).headers
        return headers.get("X-Consul-KnownLeader") == "false" and int(headers.get("Age", 0)) >= 2

    for target in tokens:
        if target != "/v1/catalog/datacenters":  # any server answers this, even without a leader
            wait_for(lambda: is_old(target), f"the age of {target}")  # noqa: B023
    for key, response in call_variants(agent, tokens).items():
        assert response.body == bodies[key], key
        if key[0] != "/v1/catalog/datacenters":
            assert (response.headers["X-Cache"], response.headers["X-Consul-KnownLeader"]) == ("HIT", "false"), key
            assert int(response.headers["Age"]) >= 2, key


def populate(agent: AgentProcess, root: str) -> dict[str, str]:
    """Create the data of all targets. Return the token of each target."""
    for number in (1, 2, 3):
        node = {"Node": f"n{number}", "Address": f"10.0.0.{number}", "ID": NODE_ID if number == 1 else ""}
        service = {"Service": "web", "Tags": ["v1"], "Port": 80, "Connect": {"Native": True}}
        check = {"CheckID": "up", "Name": "up", "ServiceID": "web", "Status": "passing"}
        write(agent, root, "/v1/catalog/register", **node, NodeMeta={"rack": "1"}, Service=service, Check=check)
        coordinate = {"Vec": [number**2 / 100] + [0] * 7, "Error": 0.1, "Height": 0.001}
        write(agent, root, "/v1/coordinate/update", Node=f"n{number}", Coord=coordinate)
    write(agent, root, "/v1/kv/app/color")
    template = {"Type": "name_prefix_match"}
    write(agent, root, "/v1/query", Name="any-", Template=template, Service={"Service": "${name.suffix}"})
    policy = write(agent, root, "/v1/acl/policy", Name="reader", Rules=RULES)["ID"]
    role = write(agent, root, "/v1/acl/role", Name="team", Policies=[{"ID": policy}])["ID"]
    token = write(agent, root, "/v1/acl/token", Policies=[{"ID": policy}], Roles=[{"ID": role}])
    write(agent, root, "/v1/acl/auth-method", Name="sso", Type="jwt", Config={"JWTValidationPubKeys": [PUBLIC_KEY]})
    ids = {
        "policy": policy,
        "role": role,
        "accessor": token["AccessorID"],
        "rule": write(agent, root, "/v1/acl/binding-rule", AuthMethod="sso", BindType="role", BindName="team")["ID"],
        "query": write(agent, root, "/v1/query", Name="best", Service={"Service": "web"})["ID"],
    }
    wait_for(lambda: len(call(agent, "/v1/coordinate/nodes", token["SecretID"]).body) == 3, "the coordinates")
    wait_for(lambda: len(call(agent, "/v1/health/service/consul", root).body) == 3, "the list of servers")
    wait_for(lambda: call(agent, "/v1/coordd/agents", root).body, "the agent's node")
    return dict.fromkeys(DISCOVERY, token["SecretID"]) | {target.format(**ids): root for target in ADMINISTRATION}


def uncached_bodies(agent: AgentProcess, tokens: Mapping[str, str]) -> dict[Any, Any]:
    """Fill the cache, and wait until it agrees with the servers. Return the body of each variant."""
    expected = {target: call(agent, target, token).body for target, token in tokens.items()}
    for target, token in tokens.items():
        assert call(agent, with_cached(target), token).headers["X-Cache"] in ("HIT", "MISS")
        wait_for(lambda: call(agent, with_cached(target), token).body == expected[target], target)  # noqa: B023
    responses = call_variants(agent, tokens)
    for (target, parameters, control), response in responses.items():
        has_new_index = "&index=1&" in parameters  # then a response from several views is partly from the servers
        assert control or has_new_index or response.headers["X-Cache"] == "HIT", target
    return {key: response.body for key, response in responses.items()}


def test_targets_cover_every_cacheable_endpoint_and_parameter() -> None:
    covered: dict[str, set[str]] = {}
    for target in (*DISCOVERY, *ADMINISTRATION):
        path, _, query = target.partition("?")
        route = Routes().find(path)
        assert route is not None, target
        covered.setdefault(route.methods["GET"].path, set()).update(parse_qs(query, keep_blank_values=True))
    cacheable = {row.path: row for row in ENDPOINTS if row.method == "GET" and row.reads and row.cache != "none"}
    assert cacheable.keys() - CONSTANT == covered.keys() - {"/v1/catalog/datacenters"}
    for path in cacheable.keys() - CONSTANT:
        assert {parameter.name for parameter in cacheable[path].parameters} <= covered[path], path


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.mark.extended
def test_cached_reads_survive_the_loss_of_the_quorum_and_of_all_servers(
    cluster: ServerCluster, tmp_path: Path, stack: ExitStack
) -> None:
    run_coordctl(cluster, "operator", "history", "on")
    root_file = tmp_path / "root.token"
    run_coordctl(cluster, "acl", "bootstrap", "--out", str(root_file))
    agent = AgentProcess(cluster, "h1", address="10.9.9.9")
    agent.configure(f'token_file = "{root_file}"')
    stack.callback(agent.kill)
    agent.start()
    tokens = populate(agent, root_file.read_text().strip())
    bodies = uncached_bodies(agent, tokens)
    nearest = bodies["/v1/health/service/web?near=_ip", "", ""]
    assert [entry["Node"]["Node"] for entry in nearest] == ["n2", "n1", "n3"]

    for server in cluster.servers[1:]:
        server.kill()
    assert_served_from_cache(agent, tokens, bodies)
    cluster.servers[0].kill()
    assert_served_from_cache(agent, tokens, bodies)
    target = "/v1/health/service/web"  # as in Consul, it is served at any age
    assert call(agent, with_cached(target), tokens[target], "max-age=1").body == bodies[target, "", ""]


@pytest.mark.extended
def test_cached_reads_of_another_datacenter_survive_the_loss_of_the_servers(tmp_path: Path, stack: ExitStack) -> None:
    here, there = (stack.enter_context(Cluster(1, settings={"cluster_name": name})) for name in ("dc1", "dc2"))
    run_coordctl(here, "datacenter", "invite", "--out", str(tmp_path / "invitation"))
    run_coordctl(there, "datacenter", "join", str(tmp_path / "invitation"))
    with there.client(timeout=TIMEOUT_S) as client:
        client.write(Register("far", "10.2.0.1", services=(ServiceDefinition("web", "web", port=80),)))
    agent = AgentProcess(here, "h1")
    stack.callback(agent.kill)
    agent.start()
    wait_for(lambda: call(agent, "/v1/health/service/web?dc=dc2").status == 200, "the WAN link")
    write(agent, "", "/v1/query", Name="anywhere", Service={"Service": "web", "Failover": {"NearestN": 1}})
    targets = ["/v1/catalog/datacenters", "/v1/query/anywhere/execute", "/v1/health/service/web?dc=dc2&near=far"]
    tokens = dict.fromkeys(targets, "")
    bodies = uncached_bodies(agent, tokens)
    names, failover, remote = (bodies[target, "", ""] for target in targets)
    assert (names, failover["Datacenter"], len(failover["Nodes"]), len(remote)) == (["dc1", "dc2"], "dc2", 1, 1)

    here.servers[0].kill()
    assert_served_from_cache(agent, tokens, bodies)
