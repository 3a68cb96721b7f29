"""Tests address changes of one server, and of all servers at once."""

from coordd.messages.client import MoveServerRequest
from tests.e2e.manual import steps
from tests.e2e.manual.cluster import ManualCluster
from tests.e2e.manual.pages import snippet
from tests.support.cluster import ServerCluster, ServerProcess
from tests.support.waiting import TIMEOUT_S, wait_for


def renumber(cluster: ServerCluster, servers: list[ServerProcess]) -> None:
    """Give these servers new ports."""
    ports = cluster.new_ports(2 * len(servers))
    for server, raft_port, client_port in zip(servers, ports[::2], ports[1::2], strict=True):
        server.raft_address, server.client_address = f"127.0.0.1:{raft_port}", f"127.0.0.1:{client_port}"


def wait_for_new_addresses(cluster: ServerCluster) -> None:
    """Wait until the leader reports the current addresses of all servers."""
    now = {server.name: (server.raft_address, server.client_address) for server in cluster.servers}

    def is_current() -> bool:
        return {name: (member.raft_address, member.client_address) for name, member in cluster.members().items()} == now

    wait_for(is_current, f"the addresses {now}")


def put(cluster: ServerCluster, key: str) -> None:
    with cluster.client(timeout=TIMEOUT_S) as client:
        client.kv_put(key, b"x")


def test_rule_78_cluster_reconnects_after_all_addresses_change(manual: ManualCluster) -> None:
    put(manual, "before")
    for number, server in enumerate(manual.servers, start=11):
        assert server.stop() == 0
        server.listen_at(manual.ip(number))
    for server in manual.servers:
        server.edit(moved=[{**entry, "public_key": ""} for entry in manual.entries])
    manual.start()
    manual.export_servers(*manual.servers)
    put(manual, "by the file")
    wait_for_new_addresses(manual)
    move = (
        snippet("reference/members.md", "Change addresses", "move-peer NAME").replace("NAME", "{}").replace("…", "{}")
    )
    for server in manual.servers:
        steps.change_members(manual, move.format(server.name, server.raft_address, server.client_address))

    for server in manual.servers:
        server.stop()
        server.edit(moved=None)
    manual.start()
    put(manual, "by the configuration")
    wait_for_new_addresses(manual)
    with manual.client() as client:
        assert client.kv_keys("") == ("before", "by the configuration", "by the file")
    manual.agents[0].edit(join=[server.host for server in manual.servers])
    manual.agents[0].restart()
    manual.assert_works()


def test_servers_change_their_addresses_one_at_a_time(manual: ManualCluster) -> None:
    with steps.losing_no_write(manual):
        for number, server in enumerate(manual.servers, start=11):
            server.listen_at(manual.ip(number))
            server.edit(join=steps.join_list(*manual.servers))
            steps.restart(manual, server)
            wait_for_new_addresses(manual)
            manual.assert_works()
    manual.export_servers(*manual.servers)
    listed = manual.shell(snippet("reference/members.md", "Change addresses", "list-peers"))
    assert all(server.raft_address in listed for server in manual.servers), listed
    manual.agents[0].restart()
    manual.assert_works()


def test_changed_client_port_is_advertised_once_the_server_leads(cluster: ServerCluster) -> None:
    """No `move-peer` command is needed."""
    moving = cluster.followers()[0]
    assert moving.stop() == 0
    moving.client_address = f"127.0.0.1:{cluster.new_ports(1)[0]}"
    cluster.configure()
    moving.start()
    cluster.make_leader(moving)
    put(cluster, "after")
    wait_for_new_addresses(cluster)


def test_rule_78_moved_server_is_answered_by_servers_that_did_not_know_its_address(cluster: ServerCluster) -> None:
    """One server learns the new address while it is running. The other is down during the move, and learns it after its
    restart."""
    moving, other, away = cluster.servers
    away.stop()
    moving.stop()
    renumber(cluster, [moving])  # the stopped server keeps its old file
    moving.configure("test", {"servers": cluster.entries})
    moving.start()
    cluster.operate(MoveServerRequest(moving.name, moving.raft_address, moving.client_address, force=True))
    cluster.make_leader(moving)
    away.start()
    cluster.converged()
    other.kill()
    put(cluster, "by two of three")
