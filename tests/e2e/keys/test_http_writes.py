"""Writes over an agent's HTTP API while a leader is frozen: they reach the next one, and take effect once."""

import json
import signal
import urllib.request
from contextlib import closing
from functools import partial

from coordd.client import Client, KvPair
from tests.e2e.agents import AgentProcess
from tests.e2e.cluster import FOR_NOW, ServerCluster
from tests.support.waiting import TIMEOUT_S, wait_for


def read(client: Client) -> KvPair | None:
    """Key a, or None while nobody leads."""
    try:
        return client.kv_get("a")
    except FOR_NOW:
        return None


def test_a_write_that_meets_a_frozen_leader_is_sent_again(cluster: ServerCluster) -> None:
    agent = AgentProcess(cluster, "h1")

    def put(path: str, body: bytes) -> object:
        request = urllib.request.Request(f"{agent.http}{path}", body, method="PUT")
        with closing(urllib.request.urlopen(request, timeout=TIMEOUT_S)) as reply:
            return json.load(reply)

    try:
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
                pair = wait_for(partial(read, client), "an answer")
            assert (pair.value, pair.version) == (b"%d" % number, number), "it was written twice"
    finally:
        agent.kill()
