"""Helpers for tests with two single-server datacenters."""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import psutil

from coordd.client import Client, request_types
from coordd.errors import NoPathError, OutcomeUnknownError
from coordd.testing import Cluster
from tests.support.agents import run_coordctl
from tests.support.cluster import ServerCluster
from tests.support.waiting import wait_for


def datacenter(name: str) -> Cluster:
    return Cluster(1, settings={"cluster_name": name})


def join(inviter: Cluster, joiner: Cluster, invitation: Path) -> None:
    run_coordctl(inviter, "datacenter", "invite", "--out", invitation)
    run_coordctl(joiner, "datacenter", "join", invitation)


def get_remote(client: Client, datacenter: str, key: str = "a") -> bytes | None:
    pair = client.ask(request_types.forward_to_datacenter(datacenter, request_types.kv_get(key, "default")))
    return None if pair is None else pair.value


def wait_for_remote(request: Callable[[], bytes | None], expected: bytes) -> None:
    """Repeat a request until the WAN link is up and the result is as expected."""

    def has_result() -> bool:
        with suppress(NoPathError, OutcomeUnknownError):
            return request() == expected
        return False

    wait_for(has_result, "the WAN link")


def child_pids(cluster: Cluster | ServerCluster) -> list[int]:
    """Return the live child processes of all servers: gateways, and the servers of Raft groups."""
    parents = {server.pid for server in cluster.servers}
    return [
        process.pid
        for process in psutil.process_iter(["ppid", "status"])
        if process.info["ppid"] in parents and process.info["status"] != psutil.STATUS_ZOMBIE
    ]
