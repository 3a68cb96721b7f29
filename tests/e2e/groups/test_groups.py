"""Groups with three real servers: founding, moving a prefix under load, tokens, deaths, restarts and removal."""

import hashlib
import shutil
import time
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest

from coordd.backups.recovery import force_new_cluster, inspect_server
from coordd.client import Client, request_types
from coordd.errors import DeniedError
from coordd.messages.client import AddServerRequest, Error, Read, Servers, ServersRequest
from coordd.messages.command import AclBootstrap, AclDeleteToken, AclPutPolicy, AclPutToken
from coordd.messages.groups import Groups, ListGroups, MoveKeys, RemoveGroup
from coordd.messages.keyspace import SetHistory
from coordd.messages.mirror import FollowKeys, ListCopies, Mirrors
from coordd.messages.query import KvGet
from tests.e2e.cluster import ask_once
from tests.e2e.datacenters.test_datacenters import processes
from tests.e2e.groups.cluster import Chains, GroupCluster, removed
from tests.support.ended import has_ended
from tests.support.waiting import TIMEOUT_S, wait_for

METRICS = "metrics/"


def lives_in(client: Client) -> tuple[str, int]:
    """The cluster in which the keys live, and the stage of their move, as the first cluster sees it."""
    found = client.read(ListGroups()).value
    assert isinstance(found, Groups)
    return next(((home.cluster, home.stage) for home in found.homes if home.prefix == METRICS), ("", 0))


def has_everything(one: Client) -> bool:
    """Whether this server of the group knows that the keys live there, and nothing is left of them elsewhere."""
    homes, copies = (one.read(query, consistency="stale").value for query in (ListGroups(), ListCopies()))
    assert isinstance(homes, Groups)
    assert isinstance(copies, Mirrors)
    return METRICS in [home.prefix for home in homes.homes] and not copies.copies


def move(source: Client, target: Client, names: tuple[str, str], meanwhile: Callable[[], None] = lambda: None) -> None:
    """Move the keys while programs go on. `names` are those of the two clusters."""
    for client in (source, target):
        client.write(SetHistory(first_use=True))
    target.write(FollowKeys(METRICS, names[0], deletions=True))
    meanwhile()
    source.write(MoveKeys(METRICS, names[1]))


@pytest.mark.promised
def test_a_prefix_moves_there_and_back_while_a_client_writes(tmp_path: Path) -> None:
    with GroupCluster(tmp_path, extra="[raft]\npriority_hold_ms = 500\n") as cluster:
        cluster.bootstrap()
        cluster.add_group("metrics", leader="s2")
        assert cluster.reached("metrics").number == 1
        wait_for(lambda: cluster.group_leader("metrics") == "s2", "the named server to lead")
        with cluster.client() as main, cluster.group_client("metrics") as group:
            writer = Chains(main, METRICS)
            writer.start()
            wait_for(lambda: len(writer.acknowledged) == 20, "some keys")
            move(main, group, ("test", "metrics"))
            wait_for(lambda: lives_in(main) == ("metrics", 2), "the keys to live in the group alone")
            refused = ask_once(cluster.leader(), Read(KvGet("metrics/1")), "", TIMEOUT_S)
            assert isinstance(refused, Error)
            assert refused.code == "moved"
            move(group, main, ("metrics", "test"))
            wait_for(lambda: not lives_in(main)[0], "the keys to live in the first cluster again")
            expected = writer.finish()
            assert {pair.key: pair.value.decode() for pair in main.kv_list(METRICS)} == expected
            wait_for(lambda: removed(main, "metrics"), "the last of the keys to arrive")
        wait_for(lambda: not any(list((one.data / "groups").iterdir()) for one in cluster.servers), "no group's files")


def test_nothing_is_lost_when_servers_die_or_all_start_again(tmp_path: Path) -> None:
    """A group's server dies with the server beside it, and comes back with it."""
    with GroupCluster(tmp_path) as cluster:
        cluster.bootstrap()
        cluster.add_group("metrics")
        cluster.servers[2].kill()  # while the group is founded
        cluster.servers[2].start()
        cluster.reached("metrics")

        def die_in_turn() -> None:
            for server in cluster.servers:
                server.kill()
                time.sleep(0.5)
                server.start()
                cluster.whole()
                wait_for(lambda: cluster.group_leader("metrics"), "the group to have a leader")

        with cluster.client() as main, cluster.group_client("metrics") as group:
            writer = Chains(main, METRICS)
            writer.start()
            move(main, group, ("test", "metrics"), die_in_turn)
            die_in_turn()
            wait_for(lambda: lives_in(main) == ("metrics", 2), "the keys to live in the group alone")
            expected = writer.finish()
            for server in cluster.servers:
                assert server.stop() == 0
            cluster.start()
            assert {pair.key: pair.value.decode() for pair in group.kv_list(METRICS)} == expected


def test_root_cluster_decides_permissions_in_a_group(tmp_path: Path) -> None:
    with GroupCluster(tmp_path) as cluster:
        cluster.bootstrap()
        with cluster.client(token="root") as main:
            main.write(AclBootstrap("root", hashlib.sha256(b"root").digest()))
            main.write(AclPutPolicy("metrics", '{"key_prefix": {"metrics/": "write"}}'))
            main.write(AclPutToken("user", hashlib.sha256(b"user").digest(), ("metrics",)))
            cluster.add_group("metrics", token="root")
            cluster.reached("metrics", token="root")
            with cluster.group_client("metrics", token="root") as group:
                move(main, group, ("test", "metrics"))
                wait_for(lambda: lives_in(main) == ("metrics", 2), "the keys to live in the group alone")
            with cluster.group_client("metrics", token="user") as user:
                user.kv_put("metrics/a", "1")
                with pytest.raises(DeniedError):
                    user.write(RemoveGroup("metrics"))
                main.write(AclDeleteToken("user"))

                def is_denied() -> bool:
                    try:
                        user.kv_put("metrics/a", "2")
                    except DeniedError:
                        return True
                    return False

                wait_for(is_denied, "a deleted token to be refused")
            for token in ("", "unknown"):
                with cluster.group_client("metrics", token=token) as nobody, pytest.raises(DeniedError):
                    nobody.kv_put("metrics/a", "3")


def test_a_server_that_comes_later_has_a_part_in_the_group_too(tmp_path: Path) -> None:
    with GroupCluster(tmp_path, 1) as cluster:
        cluster.bootstrap()
        cluster.add_group("metrics")
        cluster.reached("metrics")
        late = cluster.join("s2")
        cluster.operate(AddServerRequest(late.name, late.raft_address, late.client_address, late.public_key))
        with cluster.group_client("metrics", only="s1") as group:
            wait_for(lambda: len(request_types.expect(group.request(ServersRequest()), Servers).servers) == 2, "both")


def test_a_groups_server_ends_with_its_parent_however_that_ends(tmp_path: Path) -> None:
    with GroupCluster(tmp_path, 1) as cluster:
        cluster.bootstrap()
        cluster.add_group("metrics")
        cluster.reached("metrics")
        children = processes(cluster)
        assert len(children) == 2  # the other one is the gateway
        cluster.servers[0].kill()
        wait_for(lambda: not any(Path(f"/proc/{child}").exists() for child in children), "the end of the children")


def test_group_is_rebootstrapped_like_its_root_cluster(tmp_path: Path) -> None:
    """Two of three disks are gone, and both clusters go on from the third. The keys can still move back."""
    with GroupCluster(tmp_path) as cluster:
        cluster.bootstrap()
        cluster.add_group("metrics")
        before = cluster.reached("metrics")
        with cluster.client() as main, cluster.group_client("metrics") as group:
            main.kv_put("metrics/a", "1")
            move(main, group, ("test", "metrics"))
            wait_for(lambda: lives_in(main) == ("metrics", 2), "the keys to live in the group alone")
        cluster.converged()
        for server in cluster.servers:  # each may be a moment behind
            with cluster.group_client("metrics", only=server.name) as one:
                wait_for(lambda one=one: has_everything(one), f"{server.name} to know the end of the move")  # type: ignore[misc]
        left, *lost = cluster.servers
        children = [child.pid for server in cluster.servers for child in psutil.Process(server.pid).children()]
        for server in cluster.servers:
            server.kill()
        wait_for(lambda: all(map(has_ended, children)), "the group's servers to release their files")
        for server in lost:
            shutil.rmtree(server.data)
        (of_group,) = (left.data / "groups").glob("metrics-*/server.toml")
        for config, name in ((left.config, "test"), (of_group, "metrics")):
            force_new_cluster(inspect_server(config))
            assert inspect_server(config).configuration.cluster_name == name
        left.start()
        with cluster.client(only=left) as main, cluster.group_client("metrics", only=left.name) as group:
            wait_for(lambda: cluster.groups()["metrics"].cluster_id != before.cluster_id, "the group's new id")
            main.kv_put("metrics/b", "2")
            move(group, main, ("metrics", "test"))
            wait_for(lambda: not lives_in(main)[0], "the keys to live in the first cluster again")
            assert [pair.key for pair in main.kv_list(METRICS)] == ["metrics/a", "metrics/b"]
