"""Tests that a full or unread log neither blocks nor stops a server."""

import os
import signal
from pathlib import Path

import pytest

from tests.support.cluster import ServerCluster
from tests.support.pipes import full_pipe
from tests.support.waiting import TIMEOUT_S


def test_full_log_disk_stops_no_server_and_no_election(tmp_path: Path) -> None:
    full = os.open("/dev/full", os.O_WRONLY)
    with ServerCluster(tmp_path / "cluster") as cluster:
        for server in cluster.servers:
            server.error_output = full
        cluster.bootstrap()
        first = cluster.leader()
        first.kill()
        assert cluster.leader() is not first
        with cluster.client(timeout=TIMEOUT_S) as client:
            assert client.kv_put("a", b"b").ok
        assert [server.stop() for server in cluster.servers if server is not first] == [0, 0]
    os.close(full)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_unread_log_does_not_stop_a_server(tmp_path: Path, number: int) -> None:
    with full_pipe() as (_, writing), ServerCluster(tmp_path / "cluster", 1) as cluster:
        (server,) = cluster.servers
        server.error_output = writing
        cluster.bootstrap()
        with cluster.client(timeout=TIMEOUT_S) as client:
            assert client.kv_put("a", b"b").ok
        server.signal(number)
        assert server.process.wait(TIMEOUT_S) == 0
