"""Which agent a node belongs to, on real processes: restarted, renamed, replaced, copied, and two with one name."""

import hashlib
import json
import signal
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordd.messages.command import AclBootstrap, AclPutPolicy, AclPutToken, Deregister
from coordd.messages.query import Catalog, CatalogEntry, Checks, ListChecks, ListNodes, NodeCatalog, Nodes
from coordd.transport.security import generate
from tests.e2e.agents import AgentProcess, coordctl
from tests.e2e.cluster import ServerCluster
from tests.support.waiting import TIMEOUT_S, wait_for

TABLES = "[clients]\nbeat_interval_ms = 200\nbeat_timeout_ms = 600000\n"
"""An agent that is away keeps its node for the time of a whole test, unless `hurry` is called."""
LEVEL = 2


class Hosts:
    """One server, and agents on hosts of their own."""

    def __init__(self, cluster: ServerCluster) -> None:
        self.cluster = cluster
        self.agents: list[AgentProcess] = []

    def agent(self, name: str, node: str, address: str, compare_s: int = 5) -> AgentProcess:
        self.agents.append(AgentProcess(self.cluster, name, node=node, address=address, compare_s=compare_s))
        return self.agents[-1]

    def catalog(self, node: str) -> CatalogEntry | None:
        with self.cluster.client() as client:
            value = client.read(NodeCatalog(node)).value
        assert isinstance(value, Catalog)
        return next(iter(value.entries), None)

    def has(self, node: str, address: str, *services: str) -> bool:
        entry = self.catalog(node)
        return (
            entry is not None
            and entry.node.address == address
            and {one.service.id for one in entry.services} == set(services)
        )

    def passes(self, node: str) -> bool:
        with self.cluster.client() as client:
            value = client.read(ListChecks(node=node)).value
        assert isinstance(value, Checks)
        return any(one.check.id == "serfHealth" and one.check.status == "passing" for one in value.checks)

    def nodes(self) -> set[str]:
        with self.cluster.client() as client:
            value = client.read(ListNodes()).value
        assert isinstance(value, Nodes)
        return {one.node for one in value.nodes}

    def hurry(self) -> None:
        """Who is silent now counts as dead soon."""
        (server,) = self.cluster.servers
        server.config.write_text(server.config.read_text().replace("600000", "2000"))
        server.signal(signal.SIGHUP)


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    with ServerCluster(tmp_path, 1, TABLES) as cluster:
        cluster.bootstrap()
        server = cluster.servers[0]
        wait_for(lambda: (cluster.info(server) or {}).get("feature_level", 0) >= LEVEL, "the cluster's level")
        hosts = Hosts(cluster)
        try:
            yield hosts
        finally:
            for agent in hosts.agents:
                agent.kill()


def a_host(hosts: Hosts, compare_s: int = 5) -> AgentProcess:
    """`h1` with the service `web`, both passing. `compare_s`: how often it compares itself with the catalog."""
    first = hosts.agent("first", "h1", "10.0.0.1", compare_s)
    first.start()
    first.register("web", status="passing")
    wait_for(lambda: hosts.has("h1", "10.0.0.1", "web") and hosts.passes("h1"), "h1 in the catalog")
    return first


def test_a_restarted_and_a_renamed_host_keep_their_services(hosts: Hosts) -> None:
    first = a_host(hosts)
    first.kill()
    first.address = "10.0.0.9"
    first.configure()
    first.start()
    wait_for(lambda: hosts.has("h1", "10.0.0.9", "web"), "the new address")
    first.kill()
    first.node = "h2"
    first.configure()
    first.start()
    wait_for(lambda: hosts.has("h2", "10.0.0.9", "web"), "the new name")
    assert hosts.nodes() == {"h2"}


def test_recreated_container_takes_over_from_its_predecessor(hosts: Hosts) -> None:
    """It has an empty folder. While the first one lives, neither touches the other's services; its heartbeats count for nothing."""
    first = a_host(hosts)
    second = hosts.agent("second", "h1", "10.0.0.2")
    second.start()
    second.register("db")
    wait_for(lambda: "belongs to the agent at 10.0.0.1" in str(second.metrics().get("problem")), "the second to say so")
    wait_for(lambda: any("10.0.0.2" in line for line in first.events("error")), "the first to say so")
    assert hosts.has("h1", "10.0.0.1", "web")

    def told() -> bool:
        """The second says it once a minute, and the first takes it out of the catalog meanwhile."""
        text = coordctl(hosts.cluster, "members").stderr
        return "10.0.0.1" in text and "10.0.0.2" in text

    wait_for(told, "operators to hear of it", timeout_s=2 * TIMEOUT_S)
    first.kill()
    hosts.hurry()
    wait_for(lambda: hosts.has("h1", "10.0.0.2", "db") and hosts.passes("h1"), "the second in its place")


def test_cloned_machine_does_not_affect_its_original(hosts: Hosts) -> None:
    first = a_host(hosts)
    copy = hosts.agent("copy", "h1", "10.0.0.2")
    copy.copy_data_of(first)
    copy.start()
    wait_for(lambda: "remove the file node-id there" in str(copy.metrics().get("problem")), "the remedy")
    wait_for(lambda: hosts.has("h1", "10.0.0.1", "web"), "the original has its node")
    copy.register("more")
    first.register("other")
    wait_for(lambda: hosts.has("h1", "10.0.0.1", "web", "other"), "the original is followed")
    copy.kill()
    (copy.data / "node-id").unlink()
    copy.node = "h2"
    copy.configure()
    copy.start()
    wait_for(lambda: hosts.has("h2", "10.0.0.2", "web", "more"), "the remedy helps")
    assert hosts.has("h1", "10.0.0.1", "web", "other")


def test_a_node_that_was_deregistered_by_mistake_is_back_at_its_next_heartbeat(hosts: Hosts) -> None:
    """Long before the agent compares itself with the catalog."""
    a_host(hosts, compare_s=3600)
    with hosts.cluster.client() as client:
        client.write(Deregister("h1"))
    wait_for(lambda: hosts.has("h1", "10.0.0.1", "web") and hosts.passes("h1"), "h1 is back")


def test_service_is_registered_with_its_owners_permission(hosts: Hosts) -> None:
    """As Consul's documentation advises, the agent's own token may write its node alone."""

    def token(secret: str, rules: dict[str, object]) -> None:
        with hosts.cluster.client(token="root") as client:
            client.write(AclPutPolicy(secret, json.dumps(rules)))
            client.write(AclPutToken(secret, hashlib.sha256(secret.encode()).digest(), (secret,)))

    with hosts.cluster.client() as client:
        client.write(AclBootstrap("root", hashlib.sha256(b"root").digest()))
    token("agent", {"node": {"h1": "write"}, "node_prefix": {"": "read"}, "service_prefix": {"": "read"}})
    token("web", {"service": {"web": "write"}, "node_prefix": {"": "read"}})
    agent = hosts.agent("first", "h1", "10.0.0.1")
    (agent.directory / "token").write_text("agent")
    agent.configure('token_file = "token"')

    def start() -> None:
        agent.start()
        wait_for(lambda: agent.metrics().get("servers_connected"), "the agent to have a server")

    start()

    def put(path: str, body: object = None) -> None:
        request = urllib.request.Request(
            f"{agent.http}/v1/agent/{path}",
            json.dumps(body).encode() if body else b"",
            {"X-Consul-Token": "web"},
            method="PUT",
        )
        with urllib.request.urlopen(request, timeout=TIMEOUT_S) as reply:
            assert reply.status == 200

    def in_catalog() -> dict[str, str]:
        with hosts.cluster.client(token="root") as client:
            value = client.read(ListChecks(node="h1")).value
        assert isinstance(value, Checks)
        return {one.check.id: one.check.status for one in value.checks if one.check.service_id}

    put("service/register", {"Name": "web", "Check": {"TTL": "10m"}})
    wait_for(lambda: in_catalog() == {"service:web": "critical"}, "the service")
    agent.kill()
    start()
    put("check/pass/service:web")
    wait_for(lambda: in_catalog() == {"service:web": "passing"}, "its health")
    put("service/deregister/web")
    wait_for(lambda: in_catalog() == {}, "the end")


@pytest.mark.parametrize("by", ["this version", "an earlier one"])
def test_an_agent_whose_file_names_another_cluster_goes_there_alone(hosts: Hosts, tmp_path: Path, by: str) -> None:
    """It has learned of the old one's servers, which live."""
    agent = hosts.agent("web1", "h1", "127.0.0.1")
    agent.start()
    agent.register("web")
    wait_for(lambda: hosts.has("h1", "127.0.0.1", "web"), "the service")
    wait_for(lambda: (agent.data / "configured-servers.json").exists(), "the list of servers")
    agent.stop()
    if by == "an earlier one":
        (agent.data / "configured-servers.json").unlink()
    with ServerCluster(tmp_path / "other", 1, TABLES) as other:
        other.bootstrap()
        agent.cluster = other
        agent.configure()
        agent.start()
        wait_for(lambda: Hosts(other).has("h1", "127.0.0.1", "web"), "the service in the other cluster")


def test_an_agent_of_an_earlier_version_finds_servers_that_its_file_does_not_name(hosts: Hosts) -> None:
    agent = hosts.agent("web1", "h1", "127.0.0.1")
    (server,) = hosts.cluster.servers
    agent.data.mkdir(mode=0o700)
    (agent.data / "servers.json").write_text(json.dumps({server.client_address: server.keys.public}))
    config = agent.directory / "agent.toml"
    (gone,) = hosts.cluster.new_ports(1)
    config.write_text(
        config.read_text()
        .replace(server.client_address, f"127.0.0.1:{gone}")
        .replace(server.keys.public, generate().public)
    )
    agent.start()
    wait_for(lambda: "h1" in hosts.nodes(), "the node")
