"""Tests that real servers bootstrap exactly one cluster, even if they are killed meanwhile."""

import json
import shutil
from pathlib import Path

import pytest

from coordd.client import Client
from coordd.messages.client import BootstrapRequest
from coordd.messages.query import Health, ServiceHealth
from coordd.transport.security import ClusterSecret
from tests.e2e.members.shared_secret import all_know_a_leader, bootstrapped_ids, share_secret
from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster, get_value, wait_for_log
from tests.support.waiting import TIMEOUT_S, wait_for


@pytest.mark.gate
def test_bootstrap_needs_only_a_secret_and_names(tmp_path: Path) -> None:
    with ServerCluster(tmp_path) as cluster:
        share_secret(cluster)
        cluster.start()
        wait_for(lambda: all_know_a_leader(cluster), "all servers to know a leader")
        assert len(bootstrapped_ids(cluster)) == 1
        assert not [server.name for server in cluster.servers if "key refused" in server.log]
        with cluster.client() as client:
            client.kv_put("a", b"1")
        cluster.servers[0].kill()
        cluster.servers[0].start()
        with cluster.client(only=cluster.servers[0]) as client:
            assert get_value(client, "a") == b"1"


def test_servers_reconnect_after_all_addresses_change(tmp_path: Path) -> None:
    """Only the entries of `join` lead to the new addresses."""
    with ServerCluster(tmp_path) as cluster:
        share_secret(cluster)
        cluster.start()
        with cluster.client() as client:
            client.kv_put("a", b"1")
        for server in cluster.servers:
            server.stop()
        for server in cluster.servers:
            old, (raft, client_port) = server.config.read_text(), cluster.new_ports(2)
            moved = old.replace(server.raft_address, f"127.0.0.1:{raft}")
            server.config.write_text(moved.replace(server.client_address, f"127.0.0.1:{client_port}"))
            server.raft_address, server.client_address = f"127.0.0.1:{raft}", f"127.0.0.1:{client_port}"
        cluster.start()
        with cluster.client() as client:
            assert get_value(client, "a") == b"1"
        now = {server.name: server.raft_address for server in cluster.servers}
        wait_for(
            lambda: {name: member.raft_address for name, member in cluster.members().items()} == now,
            "the configuration",
        )


def test_rule_77_concurrent_bootstraps_with_kills_create_one_cluster(tmp_path: Path) -> None:
    with ServerCluster(tmp_path) as cluster:
        for server in cluster.servers:
            server.config.write_text("bootstrap = true\n" + server.config.read_text())
        cluster.start()
        for server in cluster.servers:
            wait_for_log(server, "event=ready")
            server.kill()
            server.start()
        wait_for(lambda: all_know_a_leader(cluster), "all servers to know a leader")
        assert len(bootstrapped_ids(cluster)) == 1


@pytest.mark.parametrize("listed", [1, 3])
def test_bootstrap_with_static_keys_may_be_requested_at_any_server(tmp_path: Path, listed: int) -> None:
    with ServerCluster(tmp_path) as cluster:
        cluster.start()
        with Client([server.address for server in cluster.servers[-listed:]]) as client:
            client.request(BootstrapRequest(), timeout=TIMEOUT_S)
        wait_for(lambda: all_know_a_leader(cluster), "all servers to know a leader")
        assert len(bootstrapped_ids(cluster)) == 1


def joining(cluster: ServerCluster, names: list[str], secret: ClusterSecret) -> AgentProcess:
    """Return an agent that knows only the `join` list and the public key of the secret."""
    agent = AgentProcess(cluster, "h1")
    config = agent.directory / "agent.toml"
    first, _, rest = config.read_text().partition("[[servers]]")
    rest = rest[rest.index("[dns]") :]
    config.write_text(f"{first}join = {names}\ncluster_key = '{secret.pair.public}'\n{rest}")
    return agent


def test_agents_and_programs_continue_with_a_rebootstrapped_cluster(tmp_path: Path) -> None:
    """All disks are lost, including the servers' keys."""
    with ServerCluster(tmp_path) as cluster:
        names, secret = share_secret(cluster)
        for server in cluster.servers:
            lines = server.config.read_text().splitlines(keepends=True)
            server.config.write_text("".join(line for line in lines if not line.startswith("key_file")))
        agent = joining(cluster, names, secret)
        seeds = [f"{name.partition('=')[2]}@{secret.pair.public}" for name in names]
        with agent:
            cluster.start()
            agent.start()
            agent.register("web", port=80)
            with Client(seeds, timeout=TIMEOUT_S) as program:
                program.kv_put("a", b"1")
                for server in cluster.servers:
                    server.kill()
                for server in cluster.servers:
                    shutil.rmtree(server.data)
                cluster.start()
                assert program.kv_get("a") is None
                program.kv_put("a", b"2")
                wait_for(lambda: instances(program, "web"), "the agent to register again")
            wait_for_log(agent, "the cluster was bootstrapped again")


def instances(client: Client, service: str) -> int:
    value = client.read(ServiceHealth(service)).value
    return len(value.entries) if isinstance(value, Health) else 0


def test_agent_discovers_and_stores_server_keys_by_the_cluster_key(tmp_path: Path) -> None:
    with ServerCluster(tmp_path) as cluster:
        names, secret = share_secret(cluster)
        agent = joining(cluster, names, secret)
        with agent:
            agent.start(registers=False)  # before the bootstrap
            cluster.start()
            wait_for_log(agent, "catalog up to date")
            kept = agent.data / "servers.json"
            wait_for(lambda: kept.exists() and json.loads(kept.read_text()), "the agent to keep the servers' keys")
            assert set(json.loads(kept.read_text()).values()) == {server.public_key for server in cluster.servers}
