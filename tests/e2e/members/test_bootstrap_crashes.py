"""Tests that a bootstrap completes although a server dies between two of its steps."""

from pathlib import Path

import pytest

from tests.e2e.members.shared_secret import all_know_a_leader, bootstrapped_ids, share_secret
from tests.support.cluster import ServerCluster
from tests.support.waiting import wait_for

DIE_AT_WRITE = [
    "import os, coordd.server.bootstrap.driver as driver",
    "write, writes = driver.write_bootstrap, iter(range(1, 100))",
    "driver.write_bootstrap = lambda *given: (write(*given), next(writes) == {number} and os._exit(9))",
]


@pytest.mark.parametrize(("name", "number"), [("s1", 1), ("s1", 2), ("s2", 1), ("s2", 2)])
def test_rule_77_server_dies_right_after_its_promise_or_accept(tmp_path: Path, name: str, number: int) -> None:
    """The server dies after the durable write, but before its peers hear of it."""
    with ServerCluster(tmp_path) as cluster:
        share_secret(cluster)
        dying = cluster.named(name)
        for server in cluster.servers:
            server.start([line.format(number=number) for line in DIE_AT_WRITE] if server is dying else None)
        wait_for(lambda: not dying.running, f"{name} to die")
        dying.start()
        wait_for(lambda: all_know_a_leader(cluster), "all servers to know a leader")
        assert len(bootstrapped_ids(cluster)) == 1
