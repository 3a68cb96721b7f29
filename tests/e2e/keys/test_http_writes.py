"""Tests that HTTP writes sent to a paused leader reach the next leader, and take effect once."""

import json
import signal
import urllib.request
from contextlib import closing
from functools import partial

from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster, retry
from tests.support.waiting import TIMEOUT_S, wait_for


def test_write_to_a_paused_leader_is_retried_exactly_once(cluster: ServerCluster) -> None:
    agent = AgentProcess(cluster, "h1")

    def put(path: str, body: bytes) -> object:
        request = urllib.request.Request(f"{agent.http}{path}", body, method="PUT")
        with closing(urllib.request.urlopen(request, timeout=TIMEOUT_S)) as reply:
            return json.load(reply)

    with agent:
        agent.start()
        assert put("/v1/kv/a", b"1") is True
        for number, (path, body) in enumerate(
            (
                ("/v1/kv/a", b"2"),
                ("/v1/txn", json.dumps([{"KV": {"Verb": "set", "Key": "a", "Value": "Mw=="}}]).encode()),
            ),
            start=2,
        ):
            leader = cluster.leader()
            leader.signal(signal.SIGSTOP)
            try:
                assert put(path, body)
            finally:
                leader.signal(signal.SIGCONT)
            with cluster.client() as client:
                pair = wait_for(partial(retry, partial(client.kv_get, "a")), "the key")
            assert (pair.value, pair.version) == (b"%d" % number, number), "it was written twice"
