"""Servers whose addresses have changed: all at once, with nobody left to agree on it, and one at a time."""

from coordd.messages.client import MoveServerRequest
from tests.e2e.cluster import ServerCluster, ServerProcess
from tests.e2e.members.test_servers import lead
from tests.support.waiting import wait_for


def renumber(cluster: ServerCluster, servers: list[ServerProcess]) -> None:
    """Their host gives them other ports."""
    ports = cluster.new_ports(2 * len(servers))
    for server, raft_port, client_port in zip(servers, ports[::2], ports[1::2], strict=True):
        server.raft_address, server.client_address = f"127.0.0.1:{raft_port}", f"127.0.0.1:{client_port}"


def clients_are_told(cluster: ServerCluster) -> None:
    """Where the servers are now; one that was elected meanwhile, or is behind, may tell it a little later."""
    now = {server.name: (server.raft_address, server.client_address) for server in cluster.servers}

    def told() -> bool:
        return {name: (one.raft_address, one.client_address) for name, one in cluster.members().items()} == now

    wait_for(told, f"the addresses {now}")


def put(cluster: ServerCluster, key: str) -> None:
    with cluster.client(timeout=60) as client:
        client.kv_put(key, b"x")


def test_rule_78_a_cluster_whose_addresses_have_all_changed_comes_together_again(cluster: ServerCluster) -> None:
    put(cluster, "before")
    for server in cluster.servers:
        assert server.stop() == 0
    renumber(cluster, cluster.servers)
    cluster.configure(moved=[{**entry, "public_key": ""} for entry in cluster.entries])
    cluster.start()
    cluster.leader()
    put(cluster, "by the file")
    clients_are_told(cluster)
    for server in cluster.servers:
        cluster.operate(MoveServerRequest(server.name, server.raft_address, server.client_address))

    for server in cluster.servers:
        server.stop()
    cluster.configure()
    cluster.start()
    cluster.leader()
    put(cluster, "by the configuration")
    clients_are_told(cluster)
    with cluster.client(timeout=60) as client:
        assert client.kv_keys("") == ("before", "by the configuration", "by the file")


def test_one_server_moves_while_the_others_work(cluster: ServerCluster) -> None:
    follower = cluster.followers()[0]
    assert follower.stop() == 0
    renumber(cluster, [follower])
    cluster.configure()
    follower.start()
    put(cluster, "meanwhile")
    cluster.operate(MoveServerRequest(follower.name, follower.raft_address, follower.client_address))
    clients_are_told(cluster)
    put(cluster, "after")
    cluster.converged()


def test_a_server_with_another_client_port_is_found_once_it_leads(cluster: ServerCluster) -> None:
    """Another program had taken the old one. Nobody types `move-peer`."""
    moving = cluster.followers()[0]
    assert moving.stop() == 0
    moving.client_address = f"127.0.0.1:{cluster.new_ports(1)[0]}"
    cluster.configure()
    moving.start()
    lead(cluster, moving)
    put(cluster, "after")
    clients_are_told(cluster)


def test_rule_78_moved_server_is_answered_by_servers_that_did_not_know_its_address(cluster: ServerCluster) -> None:
    """First by the one with which it is a majority, then by one that was away meanwhile."""
    moving, other, away = cluster.servers
    away.stop()
    moving.stop()
    renumber(cluster, [moving])  # the file of the one that is away stays as it was
    moving.configure("test", {"servers": cluster.entries})
    moving.start()
    cluster.operate(MoveServerRequest(moving.name, moving.raft_address, moving.client_address, force=True))
    lead(cluster, moving)
    away.start()
    cluster.converged()
    other.kill()
    put(cluster, "by two of three")
