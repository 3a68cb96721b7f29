"""A group's voters follow the root cluster's, without a command for the group."""

import contextlib
from pathlib import Path

from coordd.errors import CoorddError, NotFoundError
from coordd.messages.autopilot import SetAutopilot
from coordd.messages.client import AddServerRequest, ClusterHealth, HealthRequest, RemoveServersRequest, ServersRequest
from coordd.messages.client import Servers as ServerList
from coordd.types import server_name
from tests.support.agents import coordctl, run_coordctl
from tests.support.cluster import TOLERANT
from tests.support.group_cluster import GroupCluster
from tests.support.waiting import wait_for


def add(cluster: GroupCluster, *names: str, replaces: str = "", standby: bool = False) -> None:
    for name in names:
        server = cluster.join(name)
        cluster.operate(
            AddServerRequest(
                name, server.raft_address, server.client_address, server.public_key, standby, replaces, standby=standby
            )
        )


def kill(cluster: GroupCluster, *names: str) -> None:
    for server in map(cluster.named, names):
        server.kill()
        cluster.servers.remove(server)


def health(cluster: GroupCluster) -> ClusterHealth | None:
    with cluster.client(timeout=5) as client, contextlib.suppress(CoorddError):
        reply = client.request(HealthRequest())
        assert isinstance(reply, ClusterHealth)
        return reply
    return None


def group_voters(cluster: GroupCluster) -> set[str]:
    """Return the voters according to the group's own servers."""
    with cluster.group_client("g", timeout=5) as client, contextlib.suppress(CoorddError):
        reply = client.request(ServersRequest())
        assert isinstance(reply, ServerList)
        return {server_name(server.id) for server in reply.servers if server.voter}
    return set()


def wait_for_voters(cluster: GroupCluster, tolerance: int) -> None:
    """Wait until all servers vote in the group, and check that a new client can use its keys."""
    names = {server.name for server in cluster.servers}
    wait_for(lambda: group_voters(cluster) == names, f"the group's voters to be {sorted(names)}")
    wait_for(lambda: (report := health(cluster)) and report.failure_tolerance == tolerance, "the failure tolerance")
    require_keys(cluster)


def require_keys(cluster: GroupCluster) -> None:
    with cluster.client() as client:
        assert client.kv_put("m/b", "2").ok
        assert [pair.value for pair in client.kv_list("m/")] == [b"1", b"2"]


def survive(cluster: GroupCluster, failures: int) -> None:
    """Kill the group's leader and other servers, use the group, and restart them."""
    leader = wait_for(lambda: cluster.group_leader("g"), "the group's leader")
    victims = sorted(cluster.servers, key=lambda server: server.name != leader)[:failures]
    for server in victims:
        server.kill()
    require_keys(cluster)
    for server in victims:
        server.start()
    wait_for_voters(cluster, failures)


def start_with_group(cluster: GroupCluster) -> None:
    cluster.bootstrap()
    for command in (("kv", "put", "m/a", "1"), ("group", "add", "g", "--prefix", "m/")):
        run_coordctl(cluster, *command)
    cluster.wait_for_group("g")


def test_group_follows_growth_replacement_and_shrinking(tmp_path: Path) -> None:
    with GroupCluster(tmp_path, 1) as cluster:
        start_with_group(cluster)
        add(cluster, "s2", "s3")
        wait_for_voters(cluster, 1)
        survive(cluster, 1)
        add(cluster, "s4", "s5")
        wait_for_voters(cluster, 2)
        survive(cluster, 2)
        for number in range(1, 6):
            old = f"s{number}"
            add(cluster, f"n{number}", replaces=old)
            wait_for(lambda: old not in cluster.members(), f"{old} to leave")  # noqa: B023  called at once
            kill(cluster, old)
            wait_for_voters(cluster, 2)
        survive(cluster, 2)
        cluster.operate(RemoveServersRequest(("n1", "n2")))
        kill(cluster, "n1", "n2")
        wait_for_voters(cluster, 1)
        survive(cluster, 1)


def test_group_follows_the_replacement_of_the_only_voter(tmp_path: Path) -> None:
    with GroupCluster(tmp_path, 1) as cluster:
        start_with_group(cluster)
        add(cluster, "s2", replaces="s1")
        wait_for(lambda: "s1" not in cluster.members(), "s1 to leave")
        kill(cluster, "s1")
        wait_for_voters(cluster, 0)


def test_only_voter_may_stop_as_soon_as_it_is_removed(tmp_path: Path) -> None:
    with GroupCluster(tmp_path, 1) as cluster:
        start_with_group(cluster)
        add(cluster, "s2")
        wait_for(lambda: cluster.members()["s2"].voter, "s2 to vote")
        run_coordctl(cluster, "operator", "raft", "remove-peer", "s1")
        kill(cluster, "s1")
        wait_for_voters(cluster, 0)
        with cluster.group_client("g") as client:  # the step that earlier versions required still succeeds

            def is_accepted() -> bool:
                try:
                    client.request(RemoveServersRequest(("s1",)))
                except NotFoundError:  # the root cluster drops s1 after the group does, and then reports that
                    return False
                return True

            wait_for(is_accepted, "the group to accept the removal of s1")


def test_group_follows_a_standby_swap_and_the_return_of_a_removed_server(tmp_path: Path) -> None:
    with GroupCluster(tmp_path) as cluster:
        start_with_group(cluster)
        with cluster.client() as client:
            client.write(SetAutopilot(TOLERANT))
        add(cluster, "s4", standby=True)
        s3 = cluster.named("s3")
        kill(cluster, "s3")
        wait_for_voters(cluster, 1)
        cluster.operate(RemoveServersRequest(("s3",)))
        wait_for(lambda: "s3" not in coordctl(cluster, "group", "list").stdout, "s3 to leave the group")
        cluster.servers.append(s3)
        s3.start()
        cluster.operate(AddServerRequest("s3", s3.raft_address, s3.client_address, s3.public_key))
        wait_for_voters(cluster, 1)


def test_first_server_rejoins_the_group_without_a_restart(tmp_path: Path) -> None:
    """The group's process on s1 has no join addresses, and gets them only once it reports no leader."""
    with GroupCluster(tmp_path, 1) as cluster:
        start_with_group(cluster)
        add(cluster, "s2", "s3")
        wait_for_voters(cluster, 1)
        cluster.operate(RemoveServersRequest(("s1",)))
        wait_for(lambda: group_voters(cluster) == {"s2", "s3"}, "s1 to leave the group")
        cluster.operate(cluster.named("s1").add_request())
        wait_for_voters(cluster, 1)
