"""Tests a server whose old host starts again after its data directory was moved."""

import shutil

from coordd.messages.client import ClusterHealth, HealthRequest
from tests.support.cluster import ServerCluster, ServerProcess, put, request_once, wait_for_log
from tests.support.waiting import wait_for


def advice(cluster: ServerCluster) -> str:
    reply = request_once(cluster.leader(), HealthRequest(), "", 2.0)
    return "\n".join(reply.advice) if isinstance(reply, ClusterHealth) else ""


def test_old_host_is_reported_and_does_not_displace_the_moved_server(cluster: ServerCluster) -> None:
    old = cluster.followers()[0]
    assert old.stop() == 0
    shutil.copytree(old.directory, cluster.directory / "moved")
    moved = ServerProcess(cluster.directory / "moved", old.name, *cluster.new_ports(2))
    cluster.servers[cluster.servers.index(old)] = moved
    cluster.configure()
    moved.start()
    wait_for(lambda: cluster.members()[old.name].raft_address == moved.raft_address, "the new address")
    for server in cluster.servers:  # so that each is connected to the new host
        cluster.make_leader(server)
        cluster.converged()
    cluster.make_leader(next(server for server in cluster.servers if server is not moved))

    old.start()
    try:
        wait_for(lambda: f"uses the one at {moved.raft_address}" in advice(cluster), "advice on the two hosts")
        assert f"ignores the one at {old.raft_address}" in advice(cluster)
        wait_for_log(cluster.leader(), "two hosts use one identity")
    finally:
        old.kill()
    with cluster.client() as client:
        put(client, "after", b"x")
    assert not any(metrics["entries_forgotten"] for metrics in cluster.converged())
    assert cluster.members()[old.name].raft_address == moved.raft_address
