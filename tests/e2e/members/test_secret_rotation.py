"""The rotation of the cluster secret, and the move of a cluster to new hosts, as in docs/cluster.md."""

import json
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from coordd.client import Client
from coordd.messages.client import ServerInfo
from coordd.transport.security import ClusterSecret
from tests.e2e.manual import steps
from tests.e2e.manual.cluster import ManualCluster
from tests.e2e.manual.hosts import JOIN_PORT, AgentHost
from tests.e2e.manual.pages import snippet
from tests.e2e.members.shared_secret import share_secret
from tests.support.cluster import ServerCluster, wait_for_log
from tests.support.waiting import TIMEOUT_S, wait_for

ROTATE = "cluster.md", "Rotate the cluster secret"


def rotate_secret(manual: ManualCluster) -> None:
    manual.use_secret(manual.shell(snippet(*ROTATE, "keygen")))
    manual.placeholders["NEW KEY"] = manual.cluster_key
    export = snippet(*ROTATE)
    for number, server in enumerate(manual.servers, start=1):
        export = export.replace(f"10.0.0.{number}:", f"{server.host}:")
    manual.shell(export)
    for server in manual.servers:
        (server.directory / server.settings["secret_file"]).write_text(manual.placeholders["SECRET OF THE CLUSTER"])
        steps.restart(manual, server)
        manual.assert_works()
    assert "h1" in manual.shell("coordctl members")
    for agent in manual.agents:
        agent.edit(cluster_key=manual.cluster_key)
        agent.restart()
    manual.export_servers(*manual.servers)
    assert "h1" in manual.shell("coordctl members")
    manual.assert_works()


def move_cluster(manual: ManualCluster) -> None:
    old = list(manual.servers)
    new = [steps.add_standby(manual, name) for name in ("delta", "echo", "foxtrot")]

    def count_healthy() -> int:
        servers = json.loads(manual.shell("coordctl operator autopilot --output json"))["servers"]
        return sum(server["healthy"] for server in servers)

    wait_for(lambda: count_healthy() == len(manual.servers), "healthy standbys")
    command, *expected = snippet("cluster.md", "Move a cluster to new hosts").removeprefix("$ ").splitlines()
    printed = [sorted(line.replace(",", "").split()) for line in steps.change_members(manual, command).splitlines()]
    for line in expected:  # the order of the standbys depends on how long each has been healthy
        assert sorted(line.replace(",", "").split()) in printed
    for server in old:
        wait_for_log(server, "event=removed")
        server.stop()
        manual.servers.remove(server)
    manual.export_servers(*new)
    manual.assert_works()


def test_new_hosts_join_with_the_rotated_secret(manual: ManualCluster) -> None:
    rotate_secret(manual)
    steps.add_standby(manual, "delta")
    manual.new_agent("h2").start()
    manual.assert_works()


def test_agent_outlives_a_move_and_a_rotation_and_reports_its_outdated_join(manual: ManualCluster) -> None:
    (agent,) = manual.agents
    move_cluster(manual)
    rotate_secret(manual)
    wait_for(lambda: "`join` is outdated" in manual.shell("coordctl info problem", agent), "the outdated setting")

    for server in manual.servers:
        server.edit(join=steps.join_list(*manual.servers))
        steps.restart(manual, server)
    agent.edit(join=[server.host for server in manual.servers])
    agent.restart()
    manual.assert_works()
    wait_for(lambda: agent.metrics().get("problem") == "", "no problem")
    assert agent.resolve("web") == {agent.address}

    lost = manual.named("delta")
    steps.restart_empty(lost)  # it has only `join` to find the others
    steps.change_members(manual, steps.logged_add_peer(lost))
    steps.wait_for_voter(manual, lost)


def move_join_ports(manual: ManualCluster) -> None:
    """Give each server a join port of its own, which no agent has in its settings."""
    ports = {server: JOIN_PORT + number for number, server in enumerate(manual.servers, start=1)}
    for server, port in ports.items():
        join = [f"{other.name}={other.host}:{ports[other]}" for other in ports]
        server.edit(join=join, join_listen_address=f"{server.host}:{port}")
    restart_servers(manual)


def restart_servers(manual: ManualCluster) -> None:
    for server in manual.servers:
        server.restart()
        wait_for_write(manual)


def wait_for_write(manual: ManualCluster) -> None:
    put = f"coordctl --token-file {manual.report_token} --timeout 2s kv put report/a 1"
    wait_for(lambda: manual.run(put, manual.agents[0]).returncode == 0, "a write through the agent")


def saved_join_ports(agent: AgentHost) -> set[int]:
    servers = msgspec.json.decode((agent.data / "server-list.json").read_bytes(), type=list[ServerInfo])
    return {server.join_port for server in servers}


def test_agent_finds_moved_join_ports_after_a_rotation(manual: ManualCluster) -> None:
    (agent,) = manual.agents
    move_join_ports(manual)
    manual.use_secret(manual.shell(snippet(*ROTATE, "keygen")))
    for server in manual.servers:
        (server.directory / server.settings["secret_file"]).write_text(manual.placeholders["SECRET OF THE CLUSTER"])
    restart_servers(manual)
    wait_for(lambda: len(saved_join_ports(agent) - {0, JOIN_PORT}) >= 2, "the join ports of a follower and the leader")
    agent.stop()
    manual.servers[0].stop()
    agent.edit(cluster_key=manual.cluster_key)
    agent.restart()
    wait_for_write(manual)


@pytest.fixture
def green(tmp_path: Path) -> Iterator[ManualCluster]:
    with ManualCluster(tmp_path / "green") as cluster:
        cluster.install()
        yield cluster


def point_at(green: ManualCluster, blue: ManualCluster) -> AgentHost:
    """Return a stopped agent of `blue` with the settings of `green`. Like a DNS name, an entry of `join` has stayed."""
    agent, entry = blue.new_agent("h2"), green.servers[0].host
    agent.edit(join=[blue.servers[0].host, entry])
    agent.start()
    agent.stop()
    agent.edit(join=[entry], cluster_key=green.cluster_key)
    (agent.directory / "join.token").write_text(green.create_join_token())
    return agent


def assert_moved(agent: AgentHost, green: ManualCluster) -> None:
    wait_for(lambda: "h2" in green.run("coordctl members").stdout, "the node in the new cluster")
    wait_for(lambda: agent.metrics().get("problem") == "", "no problem")
    addresses = {server.client_address for server in green.servers}
    wait_for(lambda: json.loads((agent.data / "servers.json").read_text()).keys() == addresses, "the saved servers")


def test_agent_with_another_key_waits_for_its_new_cluster(manual: ManualCluster, green: ManualCluster) -> None:
    agent = point_at(green, manual)
    files = [agent.data / name for name in ("servers.json", "configured-servers.json")]
    saved = [file.read_text() for file in files]
    for server in green.servers:
        server.stop()
    for _ in range(2):
        agent.restart()
        put = manual.run(f"coordctl --token-file {manual.report_token} --timeout 2s kv put report/a 1", agent)
        assert put.returncode != 0
        assert not agent.metrics()["servers_connected"]
        assert [file.read_text() for file in files] == saved
    green.start()
    assert_moved(agent, green)


def test_agent_reports_that_join_leads_to_another_cluster(manual: ManualCluster, green: ManualCluster) -> None:
    agent = point_at(green, manual)
    seeds = {f"{green.servers[0].host}:{JOIN_PORT}": green.cluster_key}
    (agent.data / "configured-servers.json").write_text(json.dumps(seeds))  # as after a start of 0.5.0
    agent.restart()
    wait_for(lambda: "`join` leads to another cluster" in str(agent.metrics().get("problem")), "the advice")
    assert "delete servers.json and cluster.json" in agent.metrics()["problem"]
    agent.stop()
    for name in ("servers.json", "cluster.json"):
        (agent.data / name).unlink()
    agent.restart()
    assert_moved(agent, green)


def test_client_with_both_keys_reaches_a_sole_server_by_address_and_by_name(tmp_path: Path) -> None:
    with ServerCluster(tmp_path, 1) as cluster:
        (join,), old = share_secret(cluster, expect=1)
        port, text = join.rpartition(":")[2], ClusterSecret.generate()
        keys = old.pair.public, ClusterSecret(text).pair.public
        for _ in ("old secret", "new secret"):
            cluster.servers[0].start()
            for host in ("127.0.0.1", "localhost"):
                with Client([f"{host}:{port}@{key}" for key in keys], timeout=TIMEOUT_S) as client:
                    assert client.kv_put("a", b"").ok
            cluster.servers[0].stop()
            (tmp_path / "secret").write_text(text)
