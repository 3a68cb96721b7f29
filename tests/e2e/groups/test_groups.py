"""Tests the life cycle of Raft groups on real servers: bootstrap, moves under load, ACLs, kills and removal."""

import hashlib
import shutil
import time
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest

from coordd.backups.recovery import force_new_cluster, inspect_server
from coordd.client import Client, request_types
from coordd.errors import DeniedError, OutcomeUnknownError
from coordd.messages.client import Error, Read, ReplyBody, Servers, ServersRequest
from coordd.messages.command import AclBootstrap, AclDeleteToken, AclPutPolicy, AclPutToken
from coordd.messages.groups import Groups, ListGroups, MoveKeys, RemoveGroup
from coordd.messages.keyspace import SetHistory
from coordd.messages.mirror import FollowKeys, ListCopies, Mirrors
from coordd.messages.query import KvGet
from tests.e2e.datacenters.support import child_pids
from tests.support.cluster import TRANSIENT_ERRORS, request_once
from tests.support.group_cluster import ChainWriter, GroupCluster, try_remove_group
from tests.support.processes import has_ended
from tests.support.waiting import TIMEOUT_S, wait_for

METRICS = "metrics/"


def owner(client: Client) -> tuple[str, int]:
    """Return the cluster that owns the keys and the stage of their move, according to the root cluster."""
    groups = client.read(ListGroups()).value
    assert isinstance(groups, Groups)
    return next(((shard.cluster, shard.stage) for shard in groups.homes if shard.prefix == METRICS), ("", 0))


def has_finished_move(client: Client) -> bool:
    """Return whether this server of the group knows that it owns the keys, and has no mirror left."""
    groups, mirrors = (client.read(query, consistency="stale").value for query in (ListGroups(), ListCopies()))
    assert isinstance(groups, Groups)
    assert isinstance(mirrors, Mirrors)
    return METRICS in [shard.prefix for shard in groups.homes] and not mirrors.copies


def read_at_leader(cluster: GroupCluster, key: str) -> ReplyBody | None:
    """Return the reply of the root cluster's leader, or None during an election."""
    reply = request_once(cluster.leader(), Read(KvGet(key)), "", TIMEOUT_S)
    return None if isinstance(reply, Error) and reply.code in {error.code for error in TRANSIENT_ERRORS} else reply


def move(source: Client, target: Client, names: tuple[str, str], meanwhile: Callable[[], None] = lambda: None) -> None:
    """Move the keys between the two clusters in `names`, and call `meanwhile` halfway."""
    for client in (source, target):
        client.write(SetHistory(first_use=True))
    target.write(FollowKeys(METRICS, names[0], deletions=True))
    meanwhile()
    source.write(MoveKeys(METRICS, names[1]))


def test_prefix_moves_to_a_group_and_back_under_load(tmp_path: Path) -> None:
    with GroupCluster(tmp_path, extra="[raft]\npriority_hold_ms = 500\n") as cluster:
        cluster.bootstrap()
        cluster.add_group("metrics", leader="s2")
        assert cluster.wait_for_group("metrics").number == 1
        wait_for(lambda: cluster.group_leader("metrics") == "s2", "the named server to lead")
        with cluster.client() as main, cluster.group_client("metrics") as group:
            writer = ChainWriter(main, METRICS)
            writer.start()
            wait_for(lambda: len(writer.acknowledged) == 20, "some keys")
            move(main, group, ("test", "metrics"))
            wait_for(lambda: owner(main) == ("metrics", 2), "the move to the group")
            refused = wait_for(lambda: read_at_leader(cluster, "metrics/1"), "a reply of the leader")
            assert isinstance(refused, Error)
            assert refused.code == "moved"
            move(group, main, ("metrics", "test"))
            wait_for(lambda: not owner(main)[0], "the move back to the root cluster")
            expected = writer.finish()
            assert {pair.key: pair.value.decode() for pair in main.kv_list(METRICS)} == expected
            wait_for(lambda: try_remove_group(main, "metrics"), "the last of the keys to arrive")
        wait_for(
            lambda: not any(list((server.data / "groups").iterdir()) for server in cluster.servers), "no group's files"
        )


def test_group_loses_no_write_when_servers_are_killed_or_restarted(tmp_path: Path) -> None:
    with GroupCluster(tmp_path) as cluster:
        cluster.bootstrap()
        cluster.add_group("metrics")
        cluster.servers[2].kill()  # during the group's bootstrap
        cluster.servers[2].start()
        cluster.wait_for_group("metrics")

        def die_in_turn() -> None:
            for server in cluster.servers:
                server.kill()
                time.sleep(0.5)
                server.start()
                cluster.wait_until_caught_up()
                wait_for(lambda: cluster.group_leader("metrics"), "the group to have a leader")

        with cluster.client() as main, cluster.group_client("metrics") as group:
            writer = ChainWriter(main, METRICS)
            writer.start()
            move(main, group, ("test", "metrics"), die_in_turn)
            die_in_turn()
            wait_for(lambda: owner(main) == ("metrics", 2), "the move to the group")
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
            cluster.wait_for_group("metrics", token="root")
            with cluster.group_client("metrics", token="root") as group:
                move(main, group, ("test", "metrics"))
                wait_for(lambda: owner(main) == ("metrics", 2), "the move to the group")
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
                    except OutcomeUnknownError:  # a stalled server had another attempt
                        pass
                    return False

                wait_for(is_denied, "a deleted token to be refused")
            for token in ("", "unknown"):
                with cluster.group_client("metrics", token=token) as unauthorized, pytest.raises(DeniedError):
                    unauthorized.kv_put("metrics/a", "3")


def test_added_server_also_joins_the_group(tmp_path: Path) -> None:
    with GroupCluster(tmp_path, 1) as cluster:
        cluster.bootstrap()
        cluster.add_group("metrics")
        cluster.wait_for_group("metrics")
        late = cluster.join("s2")
        cluster.operate(late.add_request())
        with cluster.group_client("metrics", only="s1") as group:
            wait_for(lambda: len(request_types.expect(group.request(ServersRequest()), Servers).servers) == 2, "both")


def test_group_server_exits_when_its_parent_is_killed(tmp_path: Path) -> None:
    with GroupCluster(tmp_path, 1) as cluster:
        cluster.bootstrap()
        cluster.add_group("metrics")
        cluster.wait_for_group("metrics")
        children = child_pids(cluster)
        assert len(children) == 2  # the group's server and the gateway
        cluster.servers[0].kill()
        wait_for(lambda: not any(Path(f"/proc/{child}").exists() for child in children), "the end of the children")


def test_group_is_rebootstrapped_like_its_root_cluster(tmp_path: Path) -> None:
    """Two of three disks are lost. Both clusters recover from the third, and the keys can still move back."""
    with GroupCluster(tmp_path) as cluster:
        cluster.bootstrap()
        cluster.add_group("metrics")
        before = cluster.wait_for_group("metrics")
        with cluster.client() as main, cluster.group_client("metrics") as group:
            main.kv_put("metrics/a", "1")
            move(main, group, ("test", "metrics"))
            wait_for(lambda: owner(main) == ("metrics", 2), "the move to the group")
        cluster.converged()
        for server in cluster.servers:  # each may be a moment behind
            with cluster.group_client("metrics", only=server.name) as client:
                wait_for(lambda client=client: has_finished_move(client), f"{server.name} to know the end of the move")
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
            wait_for(lambda: not owner(main)[0], "the move back to the root cluster")
            assert [pair.key for pair in main.kv_list(METRICS)] == ["metrics/a", "metrics/b"]
