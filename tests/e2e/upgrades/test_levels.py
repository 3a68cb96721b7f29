"""A rolling upgrade of real servers: the cluster's feature level rises after the last, and no older version comes back.

The "next version" is today's code that supports one level more, at which prefixes can be deleted. The "released version" is
today's code that supports level 1 only; with `COORDD_RELEASED=DIRECTORY` it is the source of 7b237d0 in that folder.
"""

import os
import subprocess
from pathlib import Path
from typing import Any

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
from tests.e2e.cluster import FOR_NOW, ServerCluster, ServerProcess, Straight
from tests.e2e.members.test_servers import lead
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
    wait_for(lambda: metrics(cluster, server).get("feature_level_supported") == NEW, f"{server.name} is up")


def metrics(cluster: ServerCluster, server: ServerProcess) -> dict[str, Any]:
    return wait_for(lambda: cluster.info(server), f"figures of {server.name}")


def levels(cluster: ServerCluster) -> list[int]:
    return [metrics(cluster, server).get("feature_level", 0) for server in cluster.servers]


def delete_tree(cluster: ServerCluster, prefix: str) -> str:
    """How it ended: "" or the reason."""

    def attempt() -> str | None:
        with cluster.client() as client:
            try:
                client.ask(request_types.write(KvDeleteTree(prefix)))
            except ConflictError as error:
                return error.text if "is not reached" not in error.text else None
            except FOR_NOW:
                return None
        return "done"

    return wait_for(attempt, "an answer to the deletion")


def refusal_of(cluster: ServerCluster, server: ServerProcess, prefix: str) -> str:
    """Why this server, as leader, does not delete the tree. No other one is asked: one of the old version would do it."""
    lead(cluster, server)
    with Straight(server) as straight:
        answer = straight.ask(Write(Raw(encode(KvDeleteTree(prefix)))))
    return answer.text if isinstance(answer, Error) else ""


def test_rule_95_a_rolling_upgrade(cluster: ServerCluster) -> None:
    first, second, third = cluster.servers
    with cluster.client(timeout=60) as client:
        for number in range(3):
            client.kv_put(f"tree/{number}", b"x")
    upgrade(cluster, first)
    upgrade(cluster, second)
    reason = f"not until every server has been upgraded: s3 supports level {OLD} only"
    wait_for(lambda: reason in refusal_of(cluster, first, "tree/"), "a refusal")
    wait_for(lambda: levels(cluster) == [OLD] * 3, "the level of the old version")
    with cluster.client(timeout=60) as client:
        assert len(client.kv_list("tree/")) == 3
    upgrade(cluster, third)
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
    """What the catalog has of them after the same registration once more."""
    with cluster.client(timeout=60) as client:
        client.ask(request_types.write(PROXY, timeout=60))
        found = client.read(NodeCatalog("n1")).value
    assert isinstance(found, Catalog)
    (entry,) = found.entries
    assert entry.services[0].service == PROXY.services[0]
    return entry.services[0].kind, entry.checks[0].definition


def test_details_of_the_catalog_wait_for_the_last_released_server(tmp_path: Path) -> None:
    """Meanwhile a server of the new version takes registrations that have some, without them."""
    with ServerCluster(tmp_path) as cluster:
        for server in cluster.servers:
            start_released(server)
        with cluster.client(only=cluster.servers[0]) as client:
            client.request(BootstrapRequest(), timeout=60)
        cluster.leader()
        for server in cluster.servers:
            wait_for(lambda: set(levels(cluster)) == {1}, "the level of the released version everywhere")
            if server is not cluster.servers[0]:
                lead(cluster, cluster.servers[0])
                assert details(cluster) == ("", "")
            assert server.stop() == 0
            server.environment = {}
            server.start()
        wait_for(lambda: set(levels(cluster)) == {features.SUPPORTED}, "the new level")
        assert details(cluster) == ("connect-proxy", '{"TCP":"10.0.0.1:20000"}')
        cluster.converged()
