"""An agent that reads lists by their changes responds like an agent of the last release, with servers of either one."""

import gzip
import random
import urllib.error
import urllib.request
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.parse import quote

import msgspec
import pytest

from coordd.messages.command import Register, ServiceDefinition
from tests.e2e.datacenters.support import get_remote, join, wait_for_remote
from tests.support.agents import AgentProcess, run_coordctl
from tests.support.cluster import ServerCluster
from tests.support.released import unpack
from tests.support.seeds import seeded_rng
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = pytest.mark.needs("history")

NODES, ROUNDS = 70, 5
SERVICES = ["web", "db", *(f"s{number}" for number in range(20))]
FILTERS = {
    "catalog/services": [
        "ServicePort == 81",
        "Node == n7",
        "NodeMeta.rack == a",
        "v1 in ServiceTags",
        "ServiceName == db",
    ],
    "catalog/service/web": ["Node == n7", "ServiceMeta.version == a"],
    "catalog/nodes": ["Meta.rack == a"],
    "health/service/web": ["Node.Node == n7", "Service.Port == 81", 'Node.Node matches "1$"'],
    "health/state/any": ["Status != passing", "ServiceName == db"],
}
PARAMETERS = {
    "catalog/nodes": ["", "node-meta=rack:a", "pretty"],
    "catalog/service/web": ["", "tag=v1", "peer=other"],
    "health/service/web": ["", "passing", "pretty", "tag=V2", "node-meta=rack:b", "near=n3", "stale", "index=1"],
    "health/checks/web": ["", "node-meta=rack:a"],
    "health/state/any": ["", "consistent"],
    "health/state/critical": ["", "node-meta=rack:a"],
    "coordd/http_sd": ["", "pretty", "tag=v1", "tag=nosuch", "node-meta=rack:a", "service=web&service=db"],
}
TARGETS = [
    *(f"{path}?filter={quote(expression)}" for path, expressions in FILTERS.items() for expression in expressions),
    *(f"{path}?{query}" for path, queries in PARAMETERS.items() for query in queries),
]
EVERYTHING = 'node_prefix "" { policy = "read" }\nservice_prefix "" { policy = "read" }\n'
RULES = [
    EVERYTHING,
    EVERYTHING + 'node_prefix "n1" { policy = "deny" }',
    EVERYTHING + 'service "db" { policy = "deny" }',
    'node_prefix "" { policy = "read" }\nservice "web" { policy = "read" }',
]
FILTERED = "x-consul-results-filtered-by-acls"


def get(agent: AgentProcess, target: str, token: str, encoding: str) -> tuple[int, dict[str, str], bytes]:
    """Return a response without the headers that depend on the time or on the compression."""
    sent = {"X-Consul-Token": token, "Accept-Encoding": encoding}
    try:
        response = urllib.request.urlopen(
            urllib.request.Request(f"{agent.http}/v1/{target}", headers=sent), timeout=TIMEOUT_S
        )
    except urllib.error.HTTPError as error:
        response = error
    with response:
        headers, body = {name.lower(): value for name, value in response.headers.items()}, response.read()
    ignored = {"date", "x-consul-lastcontact", "content-length"}
    if FILTERED in headers or not token:  # the index of a filtered result depends on what the server remembers
        ignored.add("x-consul-index")
    if "http_sd" in target:  # the last release omits the header if no service can match
        ignored.add(FILTERED if body.startswith(b"[]") else "")
    kept = {name: value for name, value in headers.items() if name not in ignored}
    return response.status, kept, gzip.decompress(body) if "content-encoding" in headers else body


def put(agent: AgentProcess, path: str, body: object, token: str = "") -> Any:
    request = urllib.request.Request(
        f"{agent.http}/v1/{path}", msgspec.json.encode(body), {"X-Consul-Token": token}, method="PUT"
    )
    with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
        return msgspec.json.decode(response.read())


def registration(rng: random.Random, node: int, service_id: str) -> dict[str, object]:
    name, version = "web" if service_id == "web" else rng.choice(SERVICES), {"version": rng.choice("ab")}
    service = {
        "ID": service_id,
        "Service": name,
        "Tags": rng.sample(["v1", "v2"], 1),
        "Port": rng.choice([0, 80, 81]),
        "Meta": version,
    }
    owner = rng.choice([service_id, service_id, ""])
    check = {
        "CheckID": f"c-{owner}",
        "Name": "c",
        "ServiceID": owner,
        "Status": rng.choice(["passing", "passing", "critical"]),
    }
    return {
        "Node": f"n{node}",
        "Address": "10.0.0.1",
        "NodeMeta": {"rack": rng.choice("ab")},
        "Service": service,
        "Check": check,
    }


def change(rng: random.Random, agent: AgentProcess, root: str) -> None:
    node, service_id = rng.choice([7, rng.randrange(NODES), rng.randrange(NODES)]), rng.choice(["web", "other"])
    put(agent, "catalog/register", registration(rng, node, service_id), root)
    if rng.random() < 0.3:
        part = rng.choice([{}, {"ServiceID": service_id}, {"CheckID": "c-web"}])
        put(agent, "catalog/deregister", {"Node": f"n{node}", **part}, root)


@pytest.mark.parametrize("has_old_servers", [False, True])
def test_lists_equal_those_of_an_old_agent(tmp_path: Path, has_old_servers: bool) -> None:
    (tmp_path / "old").mkdir()
    rng, source = seeded_rng(), unpack(tmp_path / "old")
    with ExitStack() as stack:
        cluster = stack.enter_context(ServerCluster(tmp_path, 1))
        cluster.servers[0].environment = {"PYTHONPATH": source} if has_old_servers else {}
        cluster.bootstrap(
            wait_for_level=not has_old_servers, preload=["from coordd.state import pages; pages.MAX_ROWS = 37"]
        )
        old = stack.enter_context(AgentProcess(cluster, "old", source=source))
        new = stack.enter_context(AgentProcess(cluster, "new"))
        old.start()
        new.start()
        run_coordctl(cluster, "acl", "bootstrap", "--out", tmp_path / "root")
        root = (tmp_path / "root").read_text().strip()
        wait_for(lambda: all(get(agent, "acl/token/self", root, "identity")[0] == 200 for agent in (old, new)), "ACLs")
        policies = [put(new, "acl/policy", {"Name": f"p{at}", "Rules": rules}, root) for at, rules in enumerate(RULES)]
        tokens = [put(new, "acl/token", {"Policies": [{"ID": policy["ID"]}]}, root)["SecretID"] for policy in policies]
        for node in range(NODES):
            for service_id in ("web", "other"):
                put(new, "catalog/register", registration(rng, node, service_id), root)
        for _ in range(ROUNDS):
            for token in (root, *tokens, ""):
                for target in rng.sample(TARGETS, len(TARGETS) // 2):
                    asked = target, token, rng.choice(["gzip", "identity"])
                    response = get(new, *asked)
                    assert response == get(old, *asked), target
                    assert response[0] == 200
                change(rng, new, root)
            policy = rng.choice(policies)
            put(new, f"acl/policy/{policy['ID']}", {"Name": policy["Name"], "Rules": rng.choice(RULES)}, root)


@pytest.mark.parametrize("old_datacenter", ["dc1", "dc2", ""])
def test_instances_of_many_services_come_from_another_datacenter(tmp_path: Path, old_datacenter: str) -> None:
    for name in ("dc1", "dc2", "old"):
        (tmp_path / name).mkdir()
    source = unpack(tmp_path / "old")
    with ServerCluster(tmp_path / "dc1", 1) as dc1, ServerCluster(tmp_path / "dc2", 1) as dc2:
        dc2.name = "dc2"
        dc2.configure()
        for name, cluster in (("dc1", dc1), ("dc2", dc2)):
            cluster.servers[0].environment = {"PYTHONPATH": source} if name == old_datacenter else {}
            cluster.bootstrap(wait_for_level=name != old_datacenter)
        join(dc1, dc2, tmp_path / "invitation")
        with dc1.client() as here, dc2.client() as remote:
            services = tuple(ServiceDefinition(name, name, (name,), port=80) for name in SERVICES)
            remote.write(Register("n1", "10.0.0.1", services=services))
            remote.kv_put("a", "1")
            wait_for_remote(lambda: get_remote(here, "dc2"), b"1")
        with AgentProcess(dc1, "h1") as agent:
            agent.start()
            for target, count in (
                ("coordd/http_sd?", len(SERVICES)),
                ("coordd/http_sd?tag=db", 1),
                ("catalog/services?filter=ServicePort==80", len(SERVICES)),
            ):
                status, _, body = get(agent, f"{target}&dc=dc2", "", "identity")
                assert status == 200, body
                assert len(msgspec.json.decode(body)) == count
