"""Tests ephemeral keys and services, which exist as long as their process."""

import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from coordd.client import Client, EphemeralKey, Service
from coordd.client.http_client import HttpClient
from coordd.errors import ConfigError, ConflictError, InvalidError
from coordd.messages.local import DeregisterService, SetMaintenance
from coordd.testing import Cluster
from tests.e2e.clients.programs import with_long_timeouts
from tests.support.agents import AgentProcess
from tests.support.waiting import TIMEOUT_S, wait_for

PAGE = Path(__file__).parents[3] / "docs" / "python.md"
TTL = 3600.0
PROGRAM = """
from coordd.client import *
with Client.from_environment(timeout=60) as client, {kept}:
    print("begun", flush=True)
    input()
"""
FORKING = """
import os
from coordd.client import *
with Client.from_environment(timeout=60) as client, Service(client, "forking", ttl=3600):
    if os.fork():
        print("child exited with", os.wait()[1], flush=True)
        input()
"""


@pytest.fixture
def agent(coordd_server: Cluster) -> Iterator[AgentProcess]:
    before = len([*coordd_server.directory.glob("agent-*")])  # the tests share the cluster's directory
    agent = AgentProcess(coordd_server, f"kept{before}")
    agent.start()
    yield agent
    agent.kill()


def start_holder(expression: str, environment: dict[str, str]) -> subprocess.Popen[str]:
    command = [sys.executable, "-c", PROGRAM.format(kept=expression)]
    process = subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    assert process.stdout.readline() == "begun\n"
    return process


def value(client: Client, key: str) -> bytes | None:
    pair = client.kv_get(key)
    return pair and pair.value


def test_ephemeral_key_is_deleted_after_its_block(client: Client) -> None:
    with EphemeralKey(client, "workers/1", "10.0.0.1", ttl=TTL):
        assert value(client, "workers/1") == b"10.0.0.1"
    assert value(client, "workers/1") is None


def test_ephemeral_key_does_not_replace_a_permanent_key(client: Client) -> None:
    client.kv_put("config", "precious")
    with pytest.raises(ConflictError, match="config"), EphemeralKey(client, "config", ttl=TTL):
        pass
    assert value(client, "config") == b"precious"


@pytest.mark.parametrize("deleted", [False, True])
def test_ephemeral_key_is_recreated_after_session_loss_or_deletion(
    client: Client, deleted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test triggers the first renewal, so that the TTL can be long."""
    is_gone, has_renewed = threading.Event(), threading.Event()
    module, intervals = sys.modules[EphemeralKey.__module__], list[float]()
    wait = module.wait

    def wait_for_renewal(ended: object, seconds: float) -> None:
        intervals.append(seconds)
        if len(intervals) == 1:
            is_gone.wait(TIMEOUT_S)
        else:
            has_renewed.set()
            wait(ended, seconds)

    monkeypatch.setattr(module, "wait", wait_for_renewal)
    with EphemeralKey(client, "workers/1", "here", ttl=TTL):
        pair = client.kv_get("workers/1")
        assert pair is not None
        client.kv_delete("workers/1") if deleted else client.destroy_session(pair.session)
        is_gone.set()
        assert has_renewed.wait(TIMEOUT_S)
        assert value(client, "workers/1") == b"here"
        assert intervals == [TTL / 3] * 2
    assert value(client, "workers/1") is None


def test_ephemeral_key_of_a_killed_process_is_taken_over_or_expires(client: Client, coordd_server: Cluster) -> None:
    """The next process gets the key at once, and keeps it when the old session ends."""
    expression = 'EphemeralKey(client, "workers/1", "{}", ttl={})'
    first = start_holder(expression.format("first", TTL), coordd_server.environment)
    session = client.kv_get("workers/1")
    assert session is not None
    first.kill()
    first.communicate()
    second = start_holder(expression.format("second", TTL), coordd_server.environment)
    assert value(client, "workers/1") == b"second"
    client.destroy_session(session.session)
    assert value(client, "workers/1") == b"second"
    second.communicate("\n")
    assert value(client, "workers/1") is None
    third = start_holder(expression.format("third", 2), coordd_server.environment)
    third.kill()
    third.communicate()
    wait_for(lambda: value(client, "workers/1") is None, "the end of the key")


def test_documented_program_registers_a_service(agent: AgentProcess) -> None:
    program = re.search(r"```python\n([^`]*Service\(.*?)```", PAGE.read_text(encoding="utf-8"), re.S)
    assert program
    environment = agent.cluster.environment | {"COORD_SERVERS": "", "COORD_AGENT": f"ipc://{agent.socket}"}
    command = [sys.executable, "-c", with_long_timeouts(program[1], ttl=3600)]
    assert subprocess.check_output(command, env=environment, text=True) == "serving\n"
    assert "web-8080" in agent.log


def test_documented_program_calls_a_service(agent: AgentProcess, tmp_path: Path) -> None:
    (program,) = re.findall(r"```python\n(import httpx.*?)```", PAGE.read_text(encoding="utf-8"), re.S)
    environment = agent.cluster.environment | {"COORD_SERVERS": "", "COORD_HTTP": agent.http}
    with (
        ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server,
        HttpClient(agent.http, timeout=TIMEOUT_S) as own,
        Service(own, "web", port=server.server_port, ttl=TTL),
    ):
        threading.Thread(target=server.handle_request, daemon=True).start()
        wait_for(lambda: own.instances("web"), "the registration")
        command = [sys.executable, "-c", with_long_timeouts(program, ttl=3600)]
        assert subprocess.check_output(command, env=environment, text=True) == "200\n"


def test_service_lives_as_long_as_its_process(client: Client, agent: AgentProcess) -> None:
    def instances() -> list[tuple[str, int]]:
        return sorted((instance.service.service.id, instance.port) for instance in client.instances("web"))

    for through in (Client(agent=str(agent.socket), timeout=TIMEOUT_S), HttpClient(agent.http, timeout=TIMEOUT_S)):
        with through:
            with (
                Service(through, "web", port=80, tags=["v1"], meta={"a": "b"}, ttl=TTL),
                Service(through, "web", port=81, ttl=TTL),
            ):
                wait_for(lambda: instances() == [("web-80", 80), ("web-81", 81)], "both")
            wait_for(lambda: instances() == [], "the end of both")
    environment = agent.cluster.environment | {"COORD_SERVERS": "", "COORD_AGENT": f"ipc://{agent.socket}"}
    process = start_holder('Service(client, "web", port=80, ttl=3)', environment)
    wait_for(lambda: instances() == [("web-80", 80)], "the service")
    agent.ask(DeregisterService("web-80"))
    wait_for(lambda: instances() == [("web-80", 80)], "the service to be registered again")
    process.kill()
    process.communicate()
    wait_for(lambda: instances() == [], "the end of the service")


def test_workers_share_an_instance_over_http_and_the_socket(client: Client, agent: AgentProcess) -> None:
    with HttpClient(agent.http, timeout=TIMEOUT_S) as http, Client(agent=str(agent.socket), timeout=TIMEOUT_S) as local:
        with Service(http, "shared", ttl=TTL):
            agent.ask(SetMaintenance("shared", "drained"))
            for through in (http, local):
                with Service(through, "shared", ttl=TTL):
                    pass
                assert agent.services()["shared"].maintenance == "drained"
        assert agent.services() == {}


def test_forked_child_does_not_end_the_block_of_its_parent(agent: AgentProcess) -> None:
    environment = agent.cluster.environment | {"COORD_SERVERS": "", "COORD_AGENT": f"ipc://{agent.socket}"}
    process = subprocess.Popen(
        [sys.executable, "-c", FORKING], env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    assert process.stdout is not None
    line, services = process.stdout.readline(), agent.services()
    process.communicate("\n")
    assert (line, list(services), agent.services()) == ("child exited with 0\n", ["forking"], {})


@pytest.mark.parametrize(
    "given",
    [{"port": "80"}, {"tags": "blue"}, {"meta": {"a": 1}}, {"ttl": "15"}, {"address": 1}, {"wait_for_agent": "no"}],
    ids=lambda given: next(iter(given)),
)
def test_service_names_an_argument_of_the_wrong_type(given: dict[str, Any]) -> None:
    with HttpClient("http://127.0.0.1:1") as unused, pytest.raises(TypeError, match=f"^{next(iter(given))}.* must be"):
        Service(unused, "web", **given)


def test_service_without_an_agent_and_invalid_ttls_are_refused(client: Client) -> None:
    with pytest.raises(ConfigError, match="agent"):
        Service(client, "web")
    for ttl in (0.5, float("nan"), 1e9):
        with pytest.raises(InvalidError, match="TTL"):
            EphemeralKey(client, "a", ttl=ttl)
