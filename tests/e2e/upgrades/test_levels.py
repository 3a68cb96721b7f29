"""Tests that the feature level rises after the last server is upgraded, and that an older version then refuses to
start.

The "next version" is this code with one more level, which introduces prefix deletion.
Servers of 0.9.0 show what happens below the oldest served level.
"""

import subprocess
import sys
from pathlib import Path

import pytest
from msgspec import Raw

from coordd.client import request_types
from coordd.errors import ConflictError
from coordd.messages import levels as features
from coordd.messages.client import Error, Write
from coordd.messages.command import (
    KvDeleteTree,
    encode,
)
from tests.support.agents import coordctl, run_coordctl
from tests.support.cluster import TRANSIENT_ERRORS, DirectConnection, ServerCluster, ServerProcess, retry
from tests.support.released import unpack
from tests.support.waiting import TIMEOUT_S, wait_for

OLD, NEW = features.SUPPORTED, features.SUPPORTED + 1
NEXT_VERSION = [
    "from coordd.messages import command, levels",
    f"levels.SUPPORTED = {NEW}",
    f"levels.INTRODUCED[command.KvDeleteTree] = {NEW}",
]
UNSUPPORTED = 5


def upgrade(cluster: ServerCluster, server: ServerProcess) -> None:
    assert server.stop() == 0
    server.start(preload=NEXT_VERSION)
    wait_for(lambda: cluster.metrics(server).get("feature_level_supported") == NEW, f"{server.name} is up")


def levels(cluster: ServerCluster) -> list[int]:
    return [cluster.metrics(server).get("feature_level", 0) for server in cluster.servers]


def delete_tree(cluster: ServerCluster, prefix: str) -> str:
    """Delete a prefix once the level allows it, and return "done" or the error text."""

    def attempt() -> str | None:
        with cluster.client() as client:
            try:
                client.ask(request_types.write(KvDeleteTree(prefix)))
            except ConflictError as error:
                return error.text if "is not reached" not in error.text else None
            except TRANSIENT_ERRORS:
                return None
        return "done"

    return wait_for(attempt, "an answer to the deletion")


def refusal_of(cluster: ServerCluster, server: ServerProcess, prefix: str) -> str:
    """Make this server the leader, and return its refusal to delete the prefix. A server of the old version would accept."""
    cluster.make_leader(server)
    with DirectConnection(server) as connection:
        reply = connection.ask(Write(Raw(encode(KvDeleteTree(prefix)))))
    return reply.text if isinstance(reply, Error) else ""


def test_rule_95_rolling_upgrade_raises_the_level_after_the_last_server(cluster: ServerCluster) -> None:
    first, second, third = cluster.servers
    with cluster.client(timeout=TIMEOUT_S) as client:
        for number in range(3):
            client.kv_put(f"tree/{number}", b"x")
    upgrade(cluster, first)
    upgrade(cluster, second)
    reason = f"not until every server has been upgraded: s3 supports level {OLD} only"
    wait_for(lambda: reason in refusal_of(cluster, first, "tree/"), "a refusal")
    wait_for(lambda: levels(cluster) == [OLD] * 3, "the level of the old version")
    with cluster.client(timeout=TIMEOUT_S) as client:
        assert len(client.kv_list("tree/")) == 3
    upgrade(cluster, third)
    run_coordctl(cluster, "operator", "upgrade", "finalize")
    wait_for(lambda: levels(cluster) == [NEW] * 3, "all servers at the new level")
    assert delete_tree(cluster, "tree/") == "done"
    cluster.converged()

    assert third.stop() == 0
    third.start()
    try:
        assert third.process.wait(2 * TIMEOUT_S) == UNSUPPORTED
    except subprocess.TimeoutExpired:
        pytest.fail("an older version went on with the state of a newer one")
    assert f"is of feature level {NEW}, this version of coordd supports level {OLD}: install" in third.log


def test_upgrade_is_held_by_default_until_it_is_finalized(tmp_path: Path) -> None:
    with ServerCluster(tmp_path, 1) as cluster:
        cluster.bootstrap()
        assert levels(cluster) == [OLD]
        [server] = cluster.servers
        assert server.stop() == 0
        server.start(preload=NEXT_VERSION)
        assert "coordctl operator upgrade finalize" in refusal_of(cluster, server, "tree/")
        assert levels(cluster) == [OLD]
        run_coordctl(cluster, "operator", "upgrade", "finalize")
        assert levels(cluster) == [NEW]


def start_0_9(cluster: ServerCluster, source: Path) -> dict[str, str]:
    """Bootstrap a cluster of 0.9.0 with the key `a`, and return the environment that selects that version."""
    source.mkdir()
    old = {"PYTHONPATH": unpack(source, "0.9.0")}
    for server in cluster.servers:
        server.environment = old
    cluster.start()
    for arguments in ("operator raft bootstrap", "kv put a 1"):
        wait_for(lambda arguments=arguments: old_coordctl(cluster, old, arguments).returncode == 0, arguments)
    return old


def old_coordctl(cluster: ServerCluster, old: dict[str, str], arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-P", "-m", "coordd_cli.main", *arguments.split()]
    return subprocess.run(command, env=cluster.environment | old, capture_output=True, text=True)


@pytest.mark.needs("history")
def test_server_exits_beside_0_9_and_can_go_on_with_that_version(tmp_path: Path) -> None:
    with ServerCluster(tmp_path / "cluster") as cluster:
        old = start_0_9(cluster, tmp_path / "source")
        first, second, _ = cluster.servers
        assert first.stop() == 0
        first.environment = {}
        first.start()
        assert first.process.wait(2 * TIMEOUT_S) == UNSUPPORTED
        assert "runs a version before 0.10" in first.log
        first.environment = old
        first.start()
        assert second.stop() == 0  # the quorum now needs the first server
        wait_for(lambda: old_coordctl(cluster, old, "kv put b 2").returncode == 0, "a write")
        assert old_coordctl(cluster, old, "kv get a").stdout.strip() == "1"


@pytest.mark.needs("history")
def test_coordctl_names_the_servers_of_0_9(tmp_path: Path) -> None:
    with ServerCluster(tmp_path / "cluster") as cluster:
        start_0_9(cluster, tmp_path / "source")
        status = ("operator", "upgrade", "status")
        assert "before 0.10 runs on s1, s2, s3: upgrade" in run_coordctl(cluster, *status)
        peers = coordctl(cluster, "operator", "raft", "list-peers")
        assert (peers.stdout.count("before 0.10"), peers.stderr) == (3, "")
        first = cluster.servers[0]
        assert first.stop() == 0
        first.environment = {"PYTHONPATH": unpack(tmp_path, "0.10.0")}
        first.start()
        wait_for(lambda: "before 0.10 runs on s2, s3: upgrade" in coordctl(cluster, *status).stdout, "the new status")
        result = coordctl(cluster, "operator", "upgrade", "finalize")
        assert (result.returncode > 0, "before 0.10" in result.stderr) == (True, True), result
        assert "may not be stopped" in coordctl(cluster, "operator", "raft", "can-stop", "s1").stdout


@pytest.mark.needs("history")
def test_server_of_0_9_exits_if_it_returns_after_the_rise(tmp_path: Path) -> None:
    with ServerCluster(tmp_path / "cluster") as cluster:
        start_0_9(cluster, tmp_path / "source")
        *upgraded, late = cluster.servers
        for server in cluster.servers:
            server.kill()
        for server in upgraded:
            server.environment = {}
            server.start()
        with cluster.client(timeout=TIMEOUT_S) as client:
            assert retry(lambda: client.kv_get("a")).value == b"1"
        served = {features.OLDEST_SERVED}  # a higher level needs the absent server
        wait_for(lambda: {cluster.metrics(server)["feature_level"] for server in upgraded} == served, "the rise")
        late.start()
        assert late.process.wait(2 * TIMEOUT_S) == UNSUPPORTED
        late.environment = {}
        late.start()
        cluster.converged()
        cluster.assert_equal_states()
