"""Tests that a lock is handed over to a waiter behind an agent, whose blocking read waits at the leader."""

import json
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from coordd.client import Client
from coordd.client.request_types import expect
from coordd.messages.command import AclBootstrap, AclPutPolicy, AclPutToken
from coordd.messages.query import ListLocks, Locks
from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster
from tests.support.state.harness import hashed
from tests.support.waiting import TIMEOUT_S, wait_for

RULES = json.dumps({"lock": {"job": "write"}, "session_prefix": {"": "write"}})
TTL = 3600.0


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "paused"])
def test_release_reaches_a_restricted_waiter_after_the_leader_is_lost(
    cluster: ServerCluster, monkeypatch: pytest.MonkeyPatch, fault: signal.Signals
) -> None:
    monkeypatch.setattr("coordd.client.recipes.lock_steps._MAX_WAIT_S", TTL)  # or the next read would hide a lost one
    with AgentProcess(cluster, "a") as agent, ThreadPoolExecutor(1) as pool:
        agent.start()
        with cluster.client() as client:
            client.write(AclBootstrap("root", hashed("root")))
        with (
            cluster.client(token="root") as root,
            Client(agent=str(agent.socket), timeout=TIMEOUT_S, token="job") as restricted,
        ):
            root.write(AclPutPolicy("job", RULES))
            root.write(AclPutToken("job", hashed("job"), ("job",)))
            holder, waiter = root.lock("job", ttl=TTL), restricted.lock("job", ttl=TTL)
            holder.acquire()
            first_token, acquired = holder.token, pool.submit(waiter.acquire)

            def waits_at_leader() -> bool:
                was_sent = agent.metrics().get("waiting_reads") == 1
                restricted.read(ListLocks("job"))  # it follows the blocking read on the same connection
                return was_sent and agent.metrics().get("waiting_reads") == 1

            wait_for(waits_at_leader, "the blocking read")
            leader = cluster.leader("root")
            leader.signal(fault)
            holder.release()
            acquired.result(TIMEOUT_S)
            (lock,) = expect(root.read(ListLocks("job")).value, Locks).locks
            assert lock.token == waiter.token > first_token
            waiter.release()
            leader.kill()
