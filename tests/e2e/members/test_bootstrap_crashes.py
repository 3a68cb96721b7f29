"""Tests that a bootstrap completes, closed and at the newest level, although a server dies between two steps."""

import contextlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import pytest

from coordd.messages import levels
from coordd.messages.client import Body, BootstrapRequest, Error, Read, Subscribe
from coordd.messages.command import AclBootstrap, Failure, KvPut
from coordd.messages.query import KvGet
from tests.e2e.members.shared_secret import TOKEN, bootstrapped_ids, initial_acl, share_secret
from tests.support.cluster import ServerCluster, put, request_once, retry
from tests.support.server.builders import write
from tests.support.waiting import wait_for

_DIE_AT_WRITE = [
    "import os, coordd.server.bootstrap.driver as driver",
    "write, writes = driver.write_bootstrap, iter(range(1, 100))",
    "driver.write_bootstrap = lambda *given: (write(*given), next(writes) == {number} and os._exit(9))",
]
_DIE_AFTER = [
    "import os; from coordd.server.consensus.node import Node",
    "step = Node._step",
    "Node._step = lambda node, *given: (step(node, *given), {condition} and os._exit(9))[0]",
]
STEPS = {
    "promise": [line.format(number=1) for line in _DIE_AT_WRITE],
    "commit": [line.format(number=2) for line in _DIE_AT_WRITE],
    "log": [line.format(condition="node.raft.replica.log.durable") for line in _DIE_AFTER],
    "election": [line.format(condition="node.raft.replica.leader") for line in _DIE_AFTER],
    "first entries": [line.format(condition="node.machine.applied") for line in _DIE_AFTER],
}
ANONYMOUS: tuple[Body, ...] = (
    Read(KvGet("a"), "stale"),
    Read(KvGet("a")),
    Subscribe(1, KvGet("a")),
    write(KvPut("a", b"anonymous")),
    write(AclBootstrap("intruder", bytes(32))),
)


def count_refusals(cluster: ServerCluster, stop: Event) -> int:
    """Send anonymous requests to all servers until `stop` is set, and require that none is served."""
    count = 0
    while not stop.wait(0.02):
        for server in cluster.servers:
            reply = request_once(server, ANONYMOUS[count % len(ANONYMOUS)], "", 0.1)
            assert reply is None or isinstance(reply, Error) or isinstance(getattr(reply, "result", 0), Failure), reply
            count += reply is not None
    return count


@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize("name", ["s1", "s2", "s3"])
def test_rule_77_server_dies_at_a_step_of_the_bootstrap(tmp_path: Path, name: str, step: str) -> None:
    """The server dies before its peers hear of the step. It is restarted only if no other server has committed."""
    with ServerCluster(tmp_path) as cluster, ThreadPoolExecutor(1) as pool, contextlib.ExitStack() as stack:
        share_secret(cluster, auto_bootstrap=False, initial_acl=initial_acl(tmp_path))
        dying, asked, stop = cluster.named(name), cluster.named("s2" if name == "s3" else "s3"), Event()
        for server in cluster.servers:
            server.start(STEPS[step] if server is dying else None)
        stack.callback(stop.set)
        refusals = pool.submit(count_refusals, cluster, stop)
        wait_for(lambda: request_once(asked, BootstrapRequest(), TOKEN, 1.0), "the request to arrive")
        wait_for(lambda: not dying.running, f"{name} to die")
        if step == "promise" or (name, step) == ("s1", "commit"):
            dying.start()
        with cluster.client(token=TOKEN) as client:
            put(client, "b", b"1")
            assert retry(lambda: client.kv_get("a")) is None
        metrics = cluster.metrics(cluster.leader(TOKEN), TOKEN)
        assert (metrics["feature_level"], metrics["acl_enabled"]) == (levels.SUPPORTED, True)
        stop.set()
        assert refusals.result()
        assert len(bootstrapped_ids(cluster)) == 1
        assert not any("access control is off" in server.log for server in cluster.servers)
