"""Programs of this version refuse real servers and agents of 0.9.0, and work with those of 0.10.0."""

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from coordd.client import AsyncHttpClient, Client, HttpClient
from coordd.errors import InvalidError, RequestError
from coordd.messages.reasons import PEER_TOO_OLD
from tests.support import released
from tests.support.agents import AgentProcess, coordctl
from tests.support.cluster import ServerCluster, retry
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = pytest.mark.needs("history")

REGISTER = ("services", "register", "web", "--port", "8500")
RELEASED_CLIENTS = """
import sys
from coordd.client import Client, HttpClient
from coordd.client import request_types
from coordd.messages.command import KvPut
server, key, agent, http = sys.argv[1:]
for client in (Client([(server, key)]), Client(agent=agent), HttpClient(http)):
    with client:
        for future in [client.start(request_types.write(KvPut(f"k{n}", b"v"))) for n in range(50)]:
            future.result()
        assert len(client.kv_list("k")) == 50
"""


@pytest.fixture(scope="module")
def sources(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    return {release: released.unpack(tmp_path_factory.mktemp("released"), release) for release in ("0.9.0", "0.10.0")}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ServerCluster]:
    with ServerCluster(tmp_path, 1) as cluster:
        yield cluster


def calls_through(agent: AgentProcess) -> list[Callable[[], object]]:
    """Return a write by a new client of each kind."""

    def put(client: Client | HttpClient) -> None:
        with closing(client):
            client.kv_put("a", "1")

    async def put_async() -> None:
        async with AsyncHttpClient(agent.http, timeout=TIMEOUT_S) as client:
            await client.kv_put("a", "1")

    return [
        lambda: put(Client(agent=f"ipc://{agent.socket}", timeout=TIMEOUT_S)),
        lambda: put(HttpClient(agent.http, timeout=TIMEOUT_S)),
        lambda: asyncio.run(put_async()),
    ]


def test_agent_of_0_9_is_refused_until_it_is_upgraded(cluster: ServerCluster, sources: dict[str, str]) -> None:
    cluster.bootstrap()
    with AgentProcess(cluster, "h1", source=sources["0.9.0"]) as agent, closing(HttpClient(agent.http)) as client:
        with released.accepting_old_peers():
            agent.start()
        for call in calls_through(agent):
            with pytest.raises(RequestError, match=r"before 0\.10"):
                call()
        for options in ((), ("--http", f"{agent.http}/v1/status/leader", "--reject-text", "127")):
            result = coordctl(cluster, *REGISTER, *options, agent=agent)
            assert (result.returncode > 0, "before 0.10" in result.stderr) == (True, True), result
        with pytest.raises(InvalidError, match=r"before 0\.10"):
            client.kv_get("b")

        agent.stop()
        agent.source = sources["0.10.0"]
        agent.start()
        assert client.kv_get("b") is None
        for call in calls_through(agent):
            call()
        cluster.servers[0].kill()
        assert coordctl(cluster, *REGISTER, agent=agent).returncode == 0, "an outage refuses nothing"
        with closing(HttpClient(agent.http, timeout=TIMEOUT_S)) as fresh:
            assert fresh.info().figures


def test_server_of_0_9_is_refused_until_it_is_upgraded(cluster: ServerCluster, sources: dict[str, str]) -> None:
    (server,) = cluster.servers
    server.environment["PYTHONPATH"] = sources["0.9.0"]
    with released.accepting_old_peers():
        cluster.bootstrap(wait_for_level=False)
    with cluster.client() as client, AgentProcess(cluster, "h1") as agent:
        agent.start(registers=False)
        for call in (lambda: client.kv_put("a", "1"), *calls_through(agent)):
            with pytest.raises(RequestError) as refusal:
                call()
            assert refusal.value.reason == PEER_TOO_OLD
        wait_for(lambda: "before 0.10" in agent.log, "the cause in the agent's log")
        agent.register("web", port=80)

        server.kill()
        server.environment["PYTHONPATH"] = sources["0.10.0"]
        server.start()
        retry(lambda: client.kv_put("a", "1"))
        wait_for(lambda: client.instances("web"), "the agent's registration", timeout_s=3 * TIMEOUT_S)


def test_library_of_0_10_works_over_each_link(cluster: ServerCluster, sources: dict[str, str]) -> None:
    cluster.bootstrap()
    with AgentProcess(cluster, "h1") as agent:
        agent.start()
        command = [sys.executable, "-P", "-c", RELEASED_CLIENTS, *cluster.seeds[0], f"ipc://{agent.socket}", agent.http]
        subprocess.run(command, env=os.environ | {"PYTHONPATH": sources["0.10.0"]}, check=True, timeout=3 * TIMEOUT_S)


def test_gateway_refuses_a_datacenter_of_0_9(cluster: ServerCluster, sources: dict[str, str], tmp_path: Path) -> None:
    old = {"PYTHONPATH": sources["0.9.0"]}
    with ServerCluster(tmp_path / "remote", 1) as remote:
        remote.name, invitation = "dc2", str(tmp_path / "invitation")
        remote.configure()
        remote.servers[0].environment |= old
        cluster.bootstrap()
        with released.accepting_old_peers():
            remote.bootstrap(wait_for_level=False)
        invite = [sys.executable, "-P", "-c", "from coordd_cli.main import main; main()", "datacenter", "invite"]
        subprocess.run([*invite, "--out", invitation], env=remote.environment | old, check=True, timeout=TIMEOUT_S)
        result = coordctl(cluster, "datacenter", "join", invitation)
        assert (result.returncode > 0, "before 0.10" in result.stderr) == (True, True), result
