"""Tests which agent owns a node when agents are restarted, renamed, replaced, cloned or share a name."""

import hashlib
import json
import re
import signal
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordd.messages.command import AclBootstrap, AclPutPolicy, AclPutToken, Deregister
from coordd.messages.query import Catalog, CatalogEntry, Checks, ListChecks, ListNodes, NodeCatalog, Nodes
from coordd.transport.security import generate
from tests.e2e.manual.cluster import ManualCluster
from tests.e2e.manual.hosts import AgentHost
from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster
from tests.support.waiting import TIMEOUT_S, wait_for

SETTINGS = "[clients]\nheartbeat_interval_ms = 200\nheartbeat_timeout_ms = 600000\n"
"""A stopped agent keeps its node for the whole test, unless `shorten_timeout` is called."""


class AgentFleet:
    """A cluster, and agents that act as separate hosts."""

    def __init__(self, cluster: ServerCluster) -> None:
        self.cluster = cluster
        self.agents: list[AgentProcess] = []

    def agent(self, name: str, node: str, address: str, sync_interval_s: int = 5) -> AgentProcess:
        self.agents.append(
            AgentProcess(self.cluster, name, node=node, address=address, sync_interval_s=sync_interval_s)
        )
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
            and {instance.service.id for instance in entry.services} == set(services)
        )

    def passes(self, node: str) -> bool:
        with self.cluster.client() as client:
            value = client.read(ListChecks(node=node)).value
        assert isinstance(value, Checks)
        return any(entry.check.id == "serfHealth" and entry.check.status == "passing" for entry in value.checks)

    def nodes(self) -> set[str]:
        with self.cluster.client() as client:
            value = client.read(ListNodes()).value
        assert isinstance(value, Nodes)
        return {entry.node for entry in value.nodes}

    def shorten_timeout(self) -> None:
        """Reduce the heartbeat timeout to two seconds."""
        for server in self.cluster.servers:
            server.config.write_text(server.config.read_text().replace("600000", "2000"))
            server.signal(signal.SIGHUP)


@pytest.fixture
def manual(tmp_path: Path) -> Iterator[ManualCluster]:
    with ManualCluster(tmp_path, SETTINGS, fails_nodes=True) as cluster:
        cluster.install()
        yield cluster


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[AgentFleet]:
    """The older setup: one server without access control, and agents with `[[servers]]`."""
    with ServerCluster(tmp_path, 1, SETTINGS) as cluster:
        cluster.bootstrap()
        hosts = AgentFleet(cluster)
        try:
            yield hosts
        finally:
            for agent in hosts.agents:
                agent.kill()


def start_first_host(hosts: AgentFleet, sync_interval_s: int = 5) -> AgentProcess:
    """Start the node `h1` with the service `web`, and wait until both pass."""
    first = hosts.agent("first", "h1", "10.0.0.1", sync_interval_s)
    first.start()
    first.register("web", status="passing")
    wait_for(lambda: hosts.has("h1", "10.0.0.1", "web") and hosts.passes("h1"), "h1 in the catalog")
    return first


def test_node_is_renamed_in_place_without_access_control(hosts: AgentFleet) -> None:
    first = start_first_host(hosts)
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


def wait_for_problem(agent: AgentHost, text: str) -> None:
    wait_for(lambda: text in str(agent.metrics().get("problem")), f"{agent.name} to report {text!r}")


def wait_for_node(manual: ManualCluster, agent: AgentHost, node: str) -> None:
    hosts = AgentFleet(manual)
    wait_for(lambda: hosts.has(node, agent.address, "web") and hosts.passes(node), f"the node {node}")
    wait_for(lambda: agent.address in agent.resolve(), f"{node} in DNS")


def test_renamed_host_enrols_again_and_removes_its_former_node(manual: ManualCluster) -> None:
    (agent,), hosts = manual.agents, AgentFleet(manual)
    agent.hostname = "h2"
    agent.restart()
    wait_for_node(manual, agent, "h2")
    hosts.shorten_timeout()
    (command,) = wait_for(lambda: re.findall("coordctl acl token delete [^`]+", agent.log), "the advice")
    assert "h1" not in hosts.nodes()
    manual.shell(command)
    agent.hostname = "h1"
    agent.restart()
    wait_for_node(manual, agent, "h1")
    manual.assert_works()


@pytest.mark.extended
def test_renamed_host_keeps_its_name_until_it_has_a_join_token(manual: ManualCluster) -> None:
    (agent,), hosts = manual.agents, AgentFleet(manual)
    (agent.directory / "join.token").write_text("expired")
    agent.hostname = "h2"
    (agent.data / "node-name").write_text("h2\n")  # as after a start of 0.4.0
    agent.restart()
    wait_for_problem(agent, "write a new join token")
    hosts.shorten_timeout()
    wait_for(lambda: "running as node h1" in agent.log, "the former name")
    wait_for_problem(agent, "running as node h1")
    wait_for_node(manual, agent, "h1")
    (agent.directory / "join.token").write_text(manual.create_join_token())
    wait_for_node(manual, agent, "h2")
    wait_for(lambda: "h1" not in hosts.nodes() and agent.metrics().get("problem") == "", "the end of the rename")
    manual.assert_works()


@pytest.mark.extended
def test_recreated_container_takes_over_from_its_predecessor(manual: ManualCluster) -> None:
    """The new agent has the same token file and an empty directory. It is ignored while the old one lives."""
    first, second, hosts = manual.agents[0], manual.new_agent("second"), AgentFleet(manual)
    first.edit(sync={"interval_s": 5})
    first.restart()
    second.edit(node="h1", join_token_file=None, token_file=first.data / "token")
    second.start(registers=False)
    second.register("db")
    wait_for_problem(second, f"belongs to the agent at {first.address}")
    wait_for(lambda: any(second.address in line for line in first.events("error")), "the first to say so")
    assert hosts.has("h1", first.address, "web")
    # The second agent reports the conflict once a minute, and the first removes the report in between.
    wait_for(lambda: second.address in manual.run("coordctl status").stdout, "the report", timeout_s=2 * TIMEOUT_S)
    first.kill()
    hosts.shorten_timeout()
    wait_for(lambda: hosts.has("h1", second.address, "db") and hosts.passes("h1"), "the second in its place")


def test_cloned_machine_does_not_affect_its_original(manual: ManualCluster) -> None:
    first, clone, hosts = manual.agents[0], manual.new_agent("clone"), AgentFleet(manual)
    manual.define_web(clone)
    clone.copy_data_of(first)
    clone.hostname = "h1"
    clone.start(registers=False)
    wait_for_problem(clone, "remove the file node-id there")
    wait_for_node(manual, first, "h1")
    clone.register("more")
    first.register("other")
    wait_for(lambda: hosts.has("h1", first.address, "web", "other"), "the original is followed")
    clone.kill()
    (clone.data / "node-id").unlink()
    clone.hostname = "h2"
    clone.restart()
    wait_for(lambda: hosts.has("h2", clone.address, "web", "more"), "the remedy helps")
    wait_for(lambda: first.resolve() == {first.address, clone.address}, "both hosts in DNS")
    assert hosts.has("h1", first.address, "web", "other")
    assert (clone.data / "token").read_text() != (first.data / "token").read_text()


def test_deregistered_node_returns_at_the_next_heartbeat(hosts: AgentFleet) -> None:
    """The periodic anti-entropy would take an hour."""
    start_first_host(hosts, sync_interval_s=3600)
    with hosts.cluster.client() as client:
        client.write(Deregister("h1"))
    wait_for(lambda: hosts.has("h1", "10.0.0.1", "web") and hosts.passes("h1"), "h1 is back")


def test_service_is_registered_with_its_owners_permission(hosts: AgentFleet) -> None:
    """As Consul's documentation advises, the agent's own token may write only its node."""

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
    agent.start()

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
        return {entry.check.id: entry.check.status for entry in value.checks if entry.check.service_id}

    put("service/register", {"Name": "web", "Check": {"TTL": "1h"}})
    wait_for(lambda: in_catalog() == {"service:web": "critical"}, "the service")
    agent.kill()
    agent.start(registers=False)  # the agent's own token can't sync the service
    wait_for(lambda: agent.metrics().get("servers_connected"), "the agent to have a server")
    put("check/pass/service:web")
    wait_for(lambda: in_catalog() == {"service:web": "passing"}, "its health")
    put("service/deregister/web")
    wait_for(lambda: in_catalog() == {}, "the end")


@pytest.mark.parametrize("by", ["this version", "an earlier one"])
def test_agent_reconfigured_for_another_cluster_ignores_discovered_servers(
    hosts: AgentFleet, tmp_path: Path, by: str
) -> None:
    """The servers of the old cluster are still running."""
    agent = hosts.agent("web1", "h1", "127.0.0.1")
    agent.start()
    agent.register("web")
    wait_for(lambda: hosts.has("h1", "127.0.0.1", "web"), "the service")
    wait_for(lambda: (agent.data / "configured-servers.json").exists(), "the list of servers")
    agent.stop()
    if by == "an earlier one":
        (agent.data / "configured-servers.json").unlink()
    with ServerCluster(tmp_path / "other", 1, SETTINGS) as other:
        other.bootstrap()
        agent.cluster = other
        agent.configure()
        agent.start()
        wait_for(lambda: AgentFleet(other).has("h1", "127.0.0.1", "web"), "the service in the other cluster")


@pytest.mark.extended
def test_agent_uses_servers_saved_by_an_earlier_version(hosts: AgentFleet) -> None:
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
