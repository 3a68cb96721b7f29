"""Tests that servers with default settings create a cluster only when an operator asks for it."""

import shutil
from pathlib import Path

from tests.e2e.members.shared_secret import bootstrapped_ids, share_secret
from tests.support import fork_server
from tests.support.cluster import ServerCluster, wait_for_log
from tests.support.waiting import TIMEOUT_S, wait_for


def test_servers_with_a_secret_wait_for_the_command_also_on_empty_directories(tmp_path: Path) -> None:
    with ServerCluster(tmp_path) as cluster:
        names, secret = share_secret(cluster)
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
