"""Tests that the feature level rises after the last server is upgraded, and that an older version then refuses to
start.

The "next version" is this code with one more level, which introduces prefix deletion. The "released version" is this
code limited to level 1 or, with `COORDD_RELEASED=DIRECTORY`, the source of 7b237d0 in that directory.
"""

import os
import subprocess
from pathlib import Path

import pytest
from msgspec import Raw

from coordd.client import request_types
from coordd.errors import ConflictError
from coordd.messages import levels as features
from coordd.messages.client import BootstrapRequest, Error, Write
from coordd.messages.command import (
    CheckDefinition,
    CheckDetails,
    KvDeleteTree,
    Register,
    ServiceDefinition,
    ServiceDetails,
    encode,
)
from coordd.messages.query import Catalog, NodeCatalog
from tests.support.agents import run_coordctl
from tests.support.cluster import TRANSIENT_ERRORS, DirectConnection, ServerCluster, ServerProcess
from tests.support.waiting import TIMEOUT_S, wait_for

OLD, NEW = features.SUPPORTED, features.SUPPORTED + 1
NEXT_VERSION = [
    "from coordd.messages import command, levels",
    f"levels.SUPPORTED = {NEW}",
    f"levels.INTRODUCED[command.KvDeleteTree] = {NEW}",
]
UNSUPPORTED = 5
RELEASED = ["from coordd.messages import levels", "levels.SUPPORTED = 1"]
RELEASED_SOURCE = os.environ.get("COORDD_RELEASED", "")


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


PROXY = Register(
    "n1",
    "10.0.0.1",
    services=(ServiceDefinition("p", "web-proxy", port=20_000, weight_passing=5),),
    checks=(CheckDefinition("tcp", "TCP", "passing", "p"),),
    service_details=(ServiceDetails("p", "connect-proxy", "web"),),
    check_details=(CheckDetails("tcp", '{"TCP":"10.0.0.1:20000"}'),),
)


def start_released(server: ServerProcess) -> None:
    if RELEASED_SOURCE:
        server.environment = {"PYTHONPATH": str(Path(RELEASED_SOURCE) / "coordd")}
        server.start()
    else:
        server.start(preload=RELEASED)


def details(cluster: ServerCluster) -> tuple[str, str]:
    """Register the proxy again, and return its kind and check definition from the catalog."""
    with cluster.client(timeout=TIMEOUT_S) as client:
        client.ask(request_types.write(PROXY, timeout=TIMEOUT_S))
        catalog = client.read(NodeCatalog("n1")).value
    assert isinstance(catalog, Catalog)
    (entry,) = catalog.entries
    assert entry.services[0].service == PROXY.services[0]
    return entry.services[0].kind, entry.checks[0].definition


def test_catalog_details_are_stored_only_after_the_last_server_is_upgraded(tmp_path: Path) -> None:
    """Until then an upgraded leader accepts such registrations, but drops the details."""
    with ServerCluster(tmp_path, fails_nodes=True) as cluster:  # the oldest version has another name for the timeout
        for server in cluster.servers:
            start_released(server)
        with cluster.client(only=cluster.servers[0]) as client:
            client.request(BootstrapRequest(), timeout=TIMEOUT_S)
        cluster.leader()
        for server in cluster.servers:
            wait_for(lambda: set(levels(cluster)) == {1}, "the level of the released version everywhere")
            if server is not cluster.servers[0]:
                cluster.make_leader(cluster.servers[0])
                assert details(cluster) == ("", "")
            assert server.stop() == 0
            server.environment = {"COORDD_UPGRADE_HOLD": "false"}
            server.start()
        wait_for(lambda: set(levels(cluster)) == {features.SUPPORTED}, "the new level")
        assert details(cluster) == ("connect-proxy", '{"TCP":"10.0.0.1:20000"}')
        cluster.converged()
