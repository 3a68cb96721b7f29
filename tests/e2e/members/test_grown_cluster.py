"""The first server of a cluster that has grown from one server loses its disk."""

import re
import shlex
import shutil
from pathlib import Path

import pytest

from coordd.client import Client
from coordd.messages.autopilot import Autopilot, SetAutopilot
from coordd.messages.client import ClusterHealth, HealthRequest, RemoveServersRequest
from coordd.transport.security import ClusterSecret
from tests.support.agents import run_coordctl
from tests.support.cluster import ServerCluster, ServerProcess
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for


def configure(cluster: ServerCluster, **settings: object) -> str:
    """Give all servers the file of a single server, and return that server's entry for clients."""
    ports, secret = own_ports(len(cluster.servers)), ClusterSecret.generate()
    shared = (
        {
            "secret": secret,
            "expect": 1,
            "auto_bootstrap": True,
            "bootstrap_wait_ms": 0,
            "join": [f"s1=127.0.0.1:{ports[0]}"],
        }
        | settings
        | cluster.settings
    )
    for server, port in zip(cluster.servers, ports, strict=True):
        server.configure("test", shared | {"meeting_address": f"127.0.0.1:{port}"})
    return f"127.0.0.1:{ports[0]}@{ClusterSecret(secret).pair.public}"


def add(cluster: ServerCluster, server: ServerProcess) -> None:
    cluster.operate(server.add_request())
    wait_for(lambda: cluster.members()[server.name].voter, f"{server.name} to vote")


def restart_empty(server: ServerProcess) -> int:
    """Restart a server with an empty data directory, and return where its new log lines begin."""
    server.kill()
    shutil.rmtree(server.data)
    server.environment["COORDD_BOOTSTRAP_WAIT_MS"] = "600000"  # the members may be slow on a busy machine
    position = len(server.log)
    server.start()
    return position


def wait_for_advice(server: ServerProcess, position: int, advice: str) -> str:
    wait_for(lambda: re.search(f"event=bootstrapped|{advice}", server.log[position:]), "advice or a bootstrap")
    assert "event=bootstrapped" not in server.log[position:]
    return server.log[position:]


@pytest.mark.parametrize("is_removed", [False, True])
def test_first_server_with_an_empty_disk_waits_to_be_added(tmp_path: Path, is_removed: bool) -> None:
    with ServerCluster(tmp_path) as cluster:
        seed, (first, *others) = configure(cluster), cluster.servers
        first.start()
        with Client([seed], timeout=TIMEOUT_S) as early:
            early.kv_put("a", "1")
            for server in others:
                server.start()
                add(cluster, server)
            with cluster.client() as client:
                health = client.request(HealthRequest())
                assert isinstance(health, ClusterHealth)
            if is_removed:
                cluster.operate(RemoveServersRequest(("s1",)))
            log = wait_for_advice(first, restart_empty(first), "add-peer")
            early.kv_put("b", "2")
        assert any("s1 would bootstrap a second cluster" in text for text in health.advice)
        command = re.findall(r"`coordctl (operator raft add-peer [^`]*'[^']{40}')`", log)[-1]
        run_coordctl(cluster, *shlex.split(command))
        wait_for(lambda: (info := cluster.info(first)) and info["role"] == "follower", "s1 to follow")
        with cluster.client(only=first) as client:
            assert [pair.value for pair in client.kv_list("")] == [b"1", b"2"]


def test_first_server_with_an_empty_disk_is_admitted(tmp_path: Path) -> None:
    with ServerCluster(tmp_path) as cluster:
        configure(cluster, admit=True)
        cluster.start()
        with cluster.client() as client:
            client.write(SetAutopilot(Autopilot(min_quorum=3, stabilization_ms=0), admit=True))

        def voters() -> set[str]:
            return {server.id for server in cluster.members().values() if server.voter}

        wait_for(lambda: len(voters()) == 3, "three voters")
        before, first = voters(), cluster.servers[0]
        wait_for_advice(first, restart_empty(first), "event=follow")
        wait_for(lambda: len(voters() - before) == 1, "the new s1 to vote")


def test_first_server_without_a_secret_does_not_bootstrap_again(tmp_path: Path) -> None:
    with ServerCluster(tmp_path, 1) as cluster:
        (first,) = cluster.servers
        first.config.write_text("bootstrap = true\nbootstrap_wait_ms = 0\n" + first.config.read_text())
        first.start()
        cluster.leader()
        add(cluster, cluster.join("s2"))
        wait_for_advice(first, restart_empty(first), "not bootstrapping")


def test_first_server_without_a_secret_logs_how_to_join_again(tmp_path: Path) -> None:
    with ServerCluster(tmp_path, 1) as cluster:
        (first,) = cluster.servers
        cluster.bootstrap()
        add(cluster, cluster.join("s2"))
        log = wait_for_advice(first, restart_empty(first), "belongs to no cluster yet")
        assert "[[servers]] with a [join]" in log
        assert "add-peer" not in log  # this server would refuse the leader's key
