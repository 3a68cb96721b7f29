"""Servers that die between two steps of the founding go on with it, as real processes."""

from pathlib import Path

import pytest

from tests.e2e.cluster import ServerCluster
from tests.e2e.members.test_bootstrap import clusters, follows, share_secret
from tests.support.waiting import wait_for

DIE_AT_WRITE = [
    "import os, coordd.server.bootstrap.driver as founders",
    "write, writes = founders.write_bootstrap, iter(range(1, 100))",
    "founders.write_bootstrap = lambda *given: (write(*given), next(writes) == {number} and os._exit(9))",
]


@pytest.mark.parametrize(("name", "number"), [("s1", 1), ("s1", 2), ("s2", 1), ("s2", 2)])
def test_rule_77_server_dies_right_after_its_promise_or_accept(tmp_path: Path, name: str, number: int) -> None:
    """Nobody has heard of its promise, or of the configuration that the founder has written."""
    with ServerCluster(tmp_path) as cluster:
        share_secret(cluster)
        dying = cluster.named(name)
        for server in cluster.servers:
            server.start([line.format(number=number) for line in DIE_AT_WRITE] if server is dying else None)
        wait_for(lambda: not dying.running, f"{name} to die")
        dying.start()
        wait_for(lambda: follows(cluster), "all servers to know a leader")
        assert len(clusters(cluster)) == 1
