"""Servers found a cluster by themselves, as real processes: one, whatever is killed meanwhile."""

import json
import shutil
from pathlib import Path

from coordd.client import Client
from coordd.messages.client import BootstrapRequest
from coordd.messages.query import Health, ServiceHealth
from coordd.transport.security import ClusterSecret
from tests.e2e.agents import AgentProcess
from tests.e2e.cluster import ServerCluster, await_log
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for


def share_secret(cluster: ServerCluster, expect: int = 3) -> tuple[list[str], ClusterSecret]:
    """One file for all, but for what differs on loopback. Returns `join` and the secret."""
    ports = own_ports(len(cluster.servers))
    names = [f"{server.name}=127.0.0.1:{port}" for server, port in zip(cluster.servers, ports, strict=True)]
    secret, text = cluster.directory / "secret", ClusterSecret.generate()
    secret.write_text(text)
    for server, port in zip(cluster.servers, ports, strict=True):
        own = {"secret_file": secret, "expect": expect, "join": names, "meeting_address": f"127.0.0.1:{port}"}
        server.configure("test", own | cluster.settings)
    return names, ClusterSecret(text)


def clusters(cluster: ServerCluster) -> set[str]:
    """Ids of the clusters that were founded."""
    lines = [line for server in cluster.servers for line in server.log.splitlines() if "event=founded" in line]
    return {word for line in lines for word in line.split() if word.startswith("cluster=")}


def follows(cluster: ServerCluster) -> bool:
    """Whether all servers know a leader."""
    return all("event=leader" in server.log or "leader=s" in server.log for server in cluster.servers)


def test_a_secret_and_names_are_enough(tmp_path: Path) -> None:
    with ServerCluster(tmp_path) as cluster:
        share_secret(cluster)
        cluster.start()
        wait_for(lambda: follows(cluster), "all servers to know a leader")
        assert len(clusters(cluster)) == 1
        assert not [server.name for server in cluster.servers if "key refused" in server.log]
        with cluster.client() as client:
            client.kv_put("a", b"1")
        cluster.servers[0].kill()
        cluster.servers[0].start()
        with cluster.client(only=cluster.servers[0]) as client:
            pair = client.kv_get("a")
            assert pair is not None
            assert pair.value == b"1"


def test_servers_that_come_back_with_other_addresses_all_at_once_find_each_other(tmp_path: Path) -> None:
    """Only the names in `join` lead to them: no file, and no configuration, knows where they are."""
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
            pair = client.kv_get("a")
            assert pair is not None
            assert pair.value == b"1"
        now = {server.name: server.raft_address for server in cluster.servers}
        wait_for(
            lambda: {name: one.raft_address for name, one in cluster.members().items()} == now, "the configuration"
        )


def test_rule_77_concurrent_bootstraps_with_kills_create_one_cluster(tmp_path: Path) -> None:
    """Each is killed as soon as its log says anything about it, and again after a while."""
    with ServerCluster(tmp_path) as cluster:
        for server in cluster.servers:
            server.config.write_text("bootstrap = true\n" + server.config.read_text())
        cluster.start()
        for server in cluster.servers:
            await_log(server, "event=ready")
            server.kill()
            server.start()
        wait_for(lambda: follows(cluster), "all servers to know a leader")
        assert len(clusters(cluster)) == 1


def test_bootstrap_may_be_requested_at_another_server(tmp_path: Path) -> None:
    with ServerCluster(tmp_path) as cluster:
        cluster.start()
        with cluster.client(only=cluster.servers[2]) as client:
            client.request(BootstrapRequest(), timeout=TIMEOUT_S)
        wait_for(lambda: follows(cluster), "all servers to know a leader")
        assert len(clusters(cluster)) == 1


def joining(cluster: ServerCluster, names: list[str], secret: ClusterSecret) -> AgentProcess:
    """An agent that knows the servers' names and the key of their secret alone."""
    agent = AgentProcess(cluster, "h1")
    config = agent.directory / "agent.toml"
    first, _, rest = config.read_text().partition("[[servers]]")
    rest = rest[rest.index("[dns]") :]
    config.write_text(f"{first}join = {names}\ncluster_key = '{secret.pair.public}'\n{rest}")
    return agent


def test_agents_and_programs_continue_with_a_rebootstrapped_cluster(tmp_path: Path) -> None:
    """All disks are lost, and the servers' keys with them."""
    with ServerCluster(tmp_path) as cluster:
        names, secret = share_secret(cluster)
        for server in cluster.servers:
            lines = server.config.read_text().splitlines(keepends=True)
            server.config.write_text("".join(line for line in lines if not line.startswith("key_file")))
        agent = joining(cluster, names, secret)
        seeds = [f"{name.partition('=')[2]}@{secret.pair.public}" for name in names]
        try:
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
            await_log(agent, "the cluster was bootstrapped again")
        finally:
            agent.kill()


def instances(client: Client, service: str) -> int:
    value = client.read(ServiceHealth(service)).value
    return len(value.entries) if isinstance(value, Health) else 0


def test_an_agent_learns_the_servers_keys_by_the_key_of_their_secret_and_keeps_them(tmp_path: Path) -> None:
    with ServerCluster(tmp_path) as cluster:
        names, secret = share_secret(cluster)
        agent = joining(cluster, names, secret)
        try:
            agent.start()  # before there is a cluster
            cluster.start()
            await_log(agent, "catalog up to date")
            kept = agent.data / "servers.json"
            wait_for(lambda: kept.exists() and json.loads(kept.read_text()), "the agent to keep the servers' keys")
            assert set(json.loads(kept.read_text()).values()) == {server.public_key for server in cluster.servers}
        finally:
            agent.kill()
