"""Keys and services that exist for as long as their process."""

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordd.client import AsyncClient, AsyncEphemeralKey, Client, EphemeralKey, Service
from coordd.client.http_client import HttpClient
from coordd.errors import ConfigError, ConflictError, InvalidError
from coordd.testing import Cluster
from tests.e2e.agents import AgentProcess
from tests.support.waiting import TIMEOUT_S, eventually, wait_for
from tests.unit.testing.programs import patient

PAGE = Path(__file__).parents[3] / "docs" / "recipes.md"
TTL = 600.0
PROGRAM = """
from coordd.client import *
with Client.from_environment(timeout=60) as client, {kept}:
    print("begun", flush=True)
    input()
"""


@pytest.fixture
def agent(coordd_server: Cluster) -> Iterator[AgentProcess]:
    before = len([*coordd_server.directory.glob("agent-*")])  # tests share the server, and its folder
    agent = AgentProcess(coordd_server, f"kept{before}")
    agent.start()
    yield agent
    agent.kill()


def begin(kept: str, environment: dict[str, str]) -> "subprocess.Popen[str]":
    command = [sys.executable, "-c", PROGRAM.format(kept=kept)]
    process = subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    assert process.stdout.readline() == "begun\n"
    return process


def value(client: Client, key: str) -> bytes | None:
    found = client.kv_get(key)
    return found and found.value


def test_a_key_lives_as_long_as_its_block(client: Client) -> None:
    with EphemeralKey(client, "workers/1", "10.0.0.1", ttl=TTL):
        assert value(client, "workers/1") == b"10.0.0.1"
    assert value(client, "workers/1") is None


def test_a_key_that_stays_is_not_taken(client: Client) -> None:
    client.kv_put("config", "precious")
    with pytest.raises(ConflictError, match="config"), EphemeralKey(client, "config", ttl=TTL):
        pass
    assert value(client, "config") == b"precious"


@pytest.mark.parametrize("deleted", [False, True])
def test_a_key_whose_session_has_ended_or_that_was_deleted_comes_back(client: Client, deleted: bool) -> None:
    with EphemeralKey(client, "workers/1", "here", ttl=1):
        found = client.kv_get("workers/1")
        assert found is not None
        client.kv_delete("workers/1") if deleted else client.destroy_session(found.session)
        wait_for(lambda: value(client, "workers/1") == b"here", "the key")
    assert value(client, "workers/1") is None


def test_a_key_of_a_process_that_was_killed(client: Client, coordd_server: Cluster) -> None:
    """Its next process has the key at once, and keeps it when the old session ends."""
    kept = 'EphemeralKey(client, "workers/1", "{}", ttl={})'
    first = begin(kept.format("first", 2), coordd_server.environment)
    session = client.kv_get("workers/1")
    assert session is not None
    first.kill()
    first.communicate()
    second = begin(kept.format("second", TTL), coordd_server.environment)
    assert value(client, "workers/1") == b"second"
    client.destroy_session(session.session)
    assert value(client, "workers/1") == b"second"
    second.communicate("\n")
    assert value(client, "workers/1") is None
    third = begin(kept.format("third", 2), coordd_server.environment)
    third.kill()
    third.communicate()
    wait_for(lambda: value(client, "workers/1") is None, "the end of the key")


@pytest.mark.asyncio
async def test_a_key_of_a_coroutine(coordd_server: Cluster) -> None:
    async with AsyncClient(coordd_server.addresses, timeout=TIMEOUT_S) as client:
        async with AsyncEphemeralKey(client, "workers/1", ttl=1):
            found = await client.kv_get("workers/1")
            assert found is not None
            await client.destroy_session(found.session)
            await eventually(lambda: client.kv_get("workers/1"))
        assert await client.kv_get("workers/1") is None


def test_the_program_in_the_docs_registers_a_service(agent: AgentProcess) -> None:
    program = re.search(r"```python\n([^`]*Service\(.*?)```", PAGE.read_text(encoding="utf-8"), re.S)
    assert program
    environment = agent.cluster.environment | {"COORD_SERVERS": "", "COORD_AGENT": f"ipc://{agent.socket}"}
    command = [sys.executable, "-c", patient(program[1], ttl=600)]
    assert subprocess.check_output(command, env=environment, text=True) == "serving\n"
    assert "web-8080" in agent.log


def test_a_service_lives_as_long_as_its_process(client: Client, agent: AgentProcess) -> None:
    def found() -> list[tuple[str, int]]:
        return sorted((one.service.service.id, one.port) for one in client.instances("web"))

    for through in (Client(agent=str(agent.socket), timeout=TIMEOUT_S), HttpClient(agent.http, timeout=TIMEOUT_S)):
        with through:
            with (
                Service(through, "web", port=80, tags=["v1"], meta={"a": "b"}, ttl=TTL),
                Service(through, "web", port=81, ttl=TTL),
            ):
                wait_for(lambda: found() == [("web-80", 80), ("web-81", 81)], "both")
            wait_for(lambda: found() == [], "the end of both")
    environment = agent.cluster.environment | {"COORD_SERVERS": "", "COORD_AGENT": f"ipc://{agent.socket}"}
    process = begin('Service(client, "web", port=80, ttl=3)', environment)
    wait_for(lambda: found() == [("web-80", 80)], "the service")
    with Client(agent=str(agent.socket), timeout=TIMEOUT_S) as other:
        Service(other, "web", port=80)._end()
    wait_for(lambda: found() == [("web-80", 80)], "the service, registered anew")
    process.kill()
    process.communicate()
    wait_for(lambda: found() == [], "the end of the service")


def test_what_can_not_be_kept_is_refused(client: Client) -> None:
    with pytest.raises(ConfigError, match="agent"):
        Service(client, "web")
    for ttl in (0.5, float("nan"), 1e9):
        with pytest.raises(InvalidError, match="TTL"):
            EphemeralKey(client, "a", ttl=ttl)
