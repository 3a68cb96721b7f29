"""Tests that servers with default settings create a cluster only when an operator asks for it."""

import shutil
from pathlib import Path

import pytest

from coordd.messages import levels
from coordd.messages.client import BootstrapRequest
from tests.e2e.members.shared_secret import bootstrapped_ids, share_secret
from tests.support import fork_server
from tests.support.cluster import ServerCluster, put, wait_for_log
from tests.support.waiting import TIMEOUT_S, wait_for

IMPORT_HEADER = "# Made by `coordctl import consul`. The examples in configs/ have all settings."


def test_servers_with_a_secret_wait_for_the_command_also_on_empty_directories(tmp_path: Path) -> None:
    with ServerCluster(tmp_path) as cluster:
        names, secret = share_secret(cluster, auto_bootstrap=None)
        target = {"COORD_SERVERS": f"{names[1].partition('=')[2]}@{secret.pair.public}"}
        for _ in range(2):
            cluster.start()
            for server in cluster.servers:
                wait_for_log(server, "run `coordctl operator raft bootstrap`")
            assert not bootstrapped_ids(cluster)

            words = ["--timeout", str(TIMEOUT_S), "operator", "raft", "bootstrap"]
            result = fork_server.run("coordctl", words, cluster.environment | target, timeout=2 * TIMEOUT_S)
            assert result.returncode == 0, result.stderr
            wait_for(lambda: bootstrapped_ids(cluster), "the bootstrap")

            for server in cluster.servers:
                server.kill()
            for server in cluster.servers:
                shutil.rmtree(server.data)
                server.log_file.write_text("")


def test_one_listed_server_with_bootstrap_suffices_unless_another_forbids_it(tmp_path: Path) -> None:
    with ServerCluster(tmp_path, 2) as cluster:
        first, second = cluster.servers
        default = second.config.read_text()
        first.config.write_text(f"bootstrap = true\n{first.config.read_text()}")
        second.config.write_text(f"auto_bootstrap = false\n{default}")
        cluster.start()
        wait_for_log(first, "server s2 does not bootstrap automatically")
        assert not bootstrapped_ids(cluster)

        second.kill()
        second.config.write_text(default)
        second.start()
        wait_for(lambda: cluster.metrics(second)["feature_level"] == levels.SUPPORTED, "the supported level")


@pytest.mark.parametrize("first_line", ["", "upgrade_hold = true\n"])
def test_bootstrap_line_of_an_import_creates_no_second_cluster(tmp_path: Path, first_line: str) -> None:
    with ServerCluster(tmp_path, 1) as cluster:
        [server] = cluster.servers
        cluster.configure(bootstrap=True, bootstrap_wait_ms=0)
        cluster.start()
        with cluster.client() as client:
            put(client, "a", b"1")
        server.kill()
        server.config.write_text(f"{first_line}{IMPORT_HEADER}\n{server.config.read_text()}")
        server.start()
        assert [pair.key for pair in cluster.read_all()] == ["a"]

        server.kill()
        shutil.rmtree(server.data)
        server.log_file.write_text("")
        server.start()
        wait_for(lambda: "operator raft bootstrap" in server.log or bootstrapped_ids(cluster), "the server's decision")
        assert not bootstrapped_ids(cluster)
        with cluster.client() as client:
            client.request(BootstrapRequest())
