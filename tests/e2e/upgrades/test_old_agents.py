"""Tests new clients with an agent that has not been upgraded yet.

The old agent is this code limited to the locks of feature level 1 or, with `COORDD_RELEASED=DIRECTORY`, the source
of 6a3db44 in that directory. The test of keys with a TTL runs the agent of 0.8.0, the last release without them.
"""

import json
import os
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

from coordd.client import Client
from coordd.client.http_client import HttpClient
from coordd.errors import ConflictError
from coordd.messages.command import KvPut
from coordd.messages.query import KvList
from coordd_agent.etcd.connection import wire
from tests.e2e.etcd_agent import EtcdAgent
from tests.e2e.expiring_keys import HOUR_MS, expiry_date
from tests.support.agents import AgentProcess, coordctl, run_coordctl
from tests.support.cluster import ServerCluster
from tests.support.released import unpack
from tests.support.waiting import TIMEOUT_S, wait_for

RELEASED = """
from coordd.client.protocol import core
from coordd.client import http_client
from coordd.errors import TransportError
from coordd.messages.client import Info, Read, Written
from coordd.messages.command import AcquiredLocks
from coordd.messages.lock import ListSessionLocks
from coordd_agent.consul import native_protocol
from coordd_agent.info import Metrics
from coordd_agent.requests import local

def without(decode, too_new):
    def decode_older(frame):
        message = decode(frame)
        if too_new(message.body):
            raise TransportError("unreadable request: of a later version")
        return message
    return decode_older

core.decode_reply = without(core.decode_reply, lambda body: isinstance(getattr(body, "result", None), AcquiredLocks))
for module in (local, native_protocol):
    asks = lambda body: isinstance(body, Read) and isinstance(body.query, ListSessionLocks)
    module.decode_local_request = without(module.decode_local_request, asks)
tell = Metrics.info
Metrics.info = lambda self: Info({name: value for name, value in tell(self).figures.items() if name != "version"})
"""
RELEASED_SOURCE = os.environ.get("COORDD_RELEASED", "")
PUT, DELETE = 0, 1
"""The types of etcd's events."""
RANGE = wire.RangeRequest(key=b"app/", range_end=b"app0")


@pytest.fixture
def agent(cluster: ServerCluster) -> Iterator[AgentProcess]:
    agent = AgentProcess(cluster, "old")
    if RELEASED_SOURCE:
        directories = ":".join(str(Path(RELEASED_SOURCE) / part) for part in ("coordd", "agent", "cli"))
        agent.wrapper = ["env", f"PYTHONPATH={directories}"]
    agent.start(first="" if RELEASED_SOURCE else RELEASED)
    yield agent
    agent.kill()


def test_exclusive_locks_work_through_an_old_agent(agent: AgentProcess) -> None:
    done = coordctl(agent.cluster, "lock", "nightly", "--ttl", "1h", "--", "echo", "worked", agent=agent)
    assert (done.returncode, done.stdout) == (0, "worked\n"), done.stderr
    for client in (Client(agent=str(agent.socket), timeout=TIMEOUT_S), HttpClient(agent.http, timeout=TIMEOUT_S)):
        with client:
            with client.lock("nightly", ttl=3600, wait=TIMEOUT_S) as lock:
                client.kv_put("report", "x", fence=lock.fence)
            with pytest.raises(ConflictError, match="restart coordd-agent"), client.lock("nightly", shared=True):
                pass
            with pytest.raises(ConflictError, match="restart coordd-agent"):
                next(client.changes())


def test_fields_that_an_old_agent_would_drop_are_refused(agent: AgentProcess) -> None:
    refused = coordctl(agent.cluster, "services", "register", "web", "--zone", "a", agent=agent)
    assert (refused.returncode, "restart coordd-agent" in refused.stderr) == (1, True)
    run_coordctl(agent.cluster, "services", "register", "web", "--port", "80", agent=agent)


def consul_keys(agent: AgentProcess, query: str = "") -> tuple[list[str], str]:
    """Return the keys under app/ from Consul's API, and the index of the response."""
    with urllib.request.urlopen(f"{agent.http}/v1/kv/app/?recurse&{query}", timeout=2 * TIMEOUT_S) as response:
        return [pair["Key"] for pair in json.load(response)], response.headers["X-Consul-Index"]


@pytest.mark.needs("history")
def test_agent_without_key_ttls_relays_the_put_and_shows_the_expiry(cluster: ServerCluster, tmp_path: Path) -> None:
    (old := tmp_path / "old").mkdir()
    with ExitStack() as stack:
        pool = stack.enter_context(ThreadPoolExecutor())
        etcd = stack.enter_context(closing(EtcdAgent(cluster, source=unpack(old, "0.8.0"))))
        etcd.wait_until_serving()
        agent, direct = etcd.agent, stack.enter_context(cluster.client())
        assert str(old) in Path(f"/proc/{agent.pid}/environ").read_text(), "the wrong version runs"
        on_socket = stack.enter_context(Client(agent=str(agent.socket), timeout=TIMEOUT_S))
        over_http = stack.enter_context(HttpClient(agent.http, timeout=TIMEOUT_S))
        clients = {"app/http": over_http, "app/socket": on_socket}
        start = etcd.put("app/permanent", "x").header.revision + 1
        events = stack.enter_context(closing(etcd.watch("app/", start)))
        for key, client in clients.items():
            client.write(KvPut(key, b"x", ttl_ms=HOUR_MS))
            assert expiry_date(direct, key)
        all_keys = sorted([*clients, "app/permanent"])
        assert [(event.type, event.kv.key.decode()) for event in islice(events, 2)] == [(PUT, key) for key in clients]

        def replica_has(keys: list[str]) -> bool:
            before = agent.metrics()["key_replica_reads"]
            for _ in range(20):
                pairs = etcd.method("KV/Range", "RangeResponse")(RANGE, timeout=TIMEOUT_S).kvs
                assert [pair.key.decode() for pair in pairs] == keys
            return bool(agent.metrics()["key_replica_reads"] - before == 20)

        def subscribed_keys() -> list[str]:
            return [pair.key for pair in views[-1].value.pairs] if views else []

        views: list[Any] = []
        on_socket.subscribe(KvList("app/"), views.append)
        wait_for(lambda: subscribed_keys() == all_keys, "the subscription's first view")
        wait_for(lambda: consul_keys(agent, "cached")[0] == all_keys, "the cache to have the keys")
        wait_for(lambda: replica_has(all_keys), "reads from a replica")
        blocking = pool.submit(consul_keys, agent, f"index={consul_keys(agent)[1]}&wait=10m")

        for key, client in clients.items():  # a renewal wakes no watcher, so each must see a deletion next
            client.write(KvPut(key, b"x", ttl_ms=1_000))
        assert {(event.type, event.kv.key.decode()) for event in islice(events, 2)} == {
            (DELETE, key) for key in clients
        }
        assert set(blocking.result()[0]) < set(all_keys)
        wait_for(lambda: replica_has(["app/permanent"]), "reads from a replica")
        wait_for(lambda: consul_keys(agent, "cached")[0] == ["app/permanent"], "the cache to drop the keys")
        wait_for(lambda: subscribed_keys() == ["app/permanent"], "the subscription to drop the keys")
