"""An agent of the last release passes on whole lists from another datacenter."""

from pathlib import Path

import pytest

from coordd.client import Client
from coordd.client.http_client import HttpClient
from coordd.messages.command import Register
from coordd.messages.query import ListNodes
from tests.e2e.datacenters.support import get_remote, join, wait_for_remote
from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster
from tests.support.released import unpack
from tests.support.waiting import TIMEOUT_S

pytestmark = pytest.mark.needs("history")


def test_remote_list_through_an_old_agent_is_not_truncated(tmp_path: Path) -> None:
    for name in ("dc1", "dc2", "old"):
        (tmp_path / name).mkdir()
    with ServerCluster(tmp_path / "dc1", 1) as dc1, ServerCluster(tmp_path / "dc2", 1) as dc2:
        dc2.name = "dc2"
        dc2.configure()
        dc1.bootstrap()
        dc2.bootstrap(preload=["from coordd.state import pages; pages.MAX_RESPONSE_BYTES = 1"])
        join(dc1, dc2, tmp_path / "invitation")
        with dc1.client() as here, dc2.client() as remote:
            for name in "abc":
                remote.write(Register(name, "10.0.0.1"))
            remote.kv_put("a", "1")
            wait_for_remote(lambda: get_remote(here, "dc2"), b"1")
        with AgentProcess(dc1, "h1", source=unpack(tmp_path / "old")) as agent:
            agent.start()
            options = {"datacenter": "dc2", "timeout": TIMEOUT_S}
            for client in (Client(agent=str(agent.socket), **options), HttpClient(agent.http, **options)):
                with client:
                    assert [node.node for node in client.read(ListNodes()).value.nodes] == ["a", "b", "c"]
