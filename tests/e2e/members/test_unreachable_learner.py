"""Tests `add-peer` with a server that can reach the leader, while the leader can't reach that server."""

from pathlib import Path

from tests.support import fork_server
from tests.support.cluster import ServerCluster
from tests.support.waiting import TIMEOUT_S


def test_add_peer_exits_with_9_and_the_learner_stays(tmp_path: Path) -> None:
    with ServerCluster(tmp_path, 1) as cluster:
        cluster.bootstrap()
        closed = cluster.settings["raft_advertise"] = f"127.0.0.1:{cluster.new_ports(1)[0]}"
        new = cluster.join("s2")
        addresses = ["--raft", closed, "--client", new.client_address]
        words = ["operator", "raft", "add-peer", "s2", *addresses, f"--public-key={new.public_key}"]
        added = fork_server.run("coordctl", words, cluster.environment, timeout=2 * TIMEOUT_S)
        assert (added.returncode, added.stdout) == (9, ""), added.stderr
        assert "stays a learner" in added.stderr
        assert "move-peer s2" in added.stderr
        assert not cluster.members()["s2"].voter
