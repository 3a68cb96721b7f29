"""Tests new clients with an agent that has not been upgraded yet.

The old agent is this code limited to the locks of feature level 1 or, with `COORDD_RELEASED=DIRECTORY`, the source
of 6a3db44 in that directory.
"""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordd.client import Client
from coordd.client.http_client import HttpClient
from coordd.errors import ConflictError
from tests.support.agents import AgentProcess, coordctl, run_coordctl
from tests.support.cluster import ServerCluster
from tests.support.waiting import TIMEOUT_S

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
