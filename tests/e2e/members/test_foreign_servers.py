"""Peers and agents reconnect to a server after a proxy has answered on its ports."""

import pytest

from tests.e2e.manual.cluster import ManualCluster
from tests.e2e.manual.hosts import CLIENT_PORT, JOIN_PORT, RAFT_PORT
from tests.support.foreign_server import REPLIES, foreign_server
from tests.support.waiting import wait_for


@pytest.mark.extended
def test_cluster_works_after_a_proxy_stood_in_for_each_server(manual: ManualCluster) -> None:
    for server in manual.servers:
        server.stop()
        with (
            foreign_server(f"{server.host}:{RAFT_PORT}", REPLIES["HTTP"]) as peers,
            foreign_server(f"{server.host}:{CLIENT_PORT}", REPLIES["HTTP"]) as clients,
            foreign_server(f"{server.host}:{JOIN_PORT}", REPLIES["HTTP"]),
        ):
            wait_for(lambda: len(peers) >= 8 and clients, "all lanes of both peers, and the agent")
        server.start()
        manual.assert_works()
