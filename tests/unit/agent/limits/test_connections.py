"""Limits on connections, and on the memory of HTTP requests."""

import asyncio
import contextlib
import socket
from pathlib import Path
from unittest.mock import Mock

import pytest

from coordd.messages.command import ServiceDefinition
from coordd.messages.local import CheckSpec, RegisterService
from coordd_agent.etcd.connection.stream import frame
from coordd_agent.httpserver import server as server_module
from coordd_agent.httpserver.protocol import BodyMemory, Connection
from coordd_agent.httpserver.reply import Reply
from coordd_agent.httpserver.request import Incoming
from coordd_agent.httpserver.server import for_etcd
from coordd_agent.runtime.limits import REFUSALS
from coordd_agent.settings import HttpSettings
from tests.support.ports import own_ports
from tests.support.waiting import eventually, wait_for
from tests.unit.agent.httpserver.echo import Echo, connect, request, serving, talk
from tests.unit.agent.limits.link import GREETING, PING
from tests.unit.agent.support.processes import HOST, AgentProcess


@pytest.mark.parametrize(
    ("settings", "expected"),
    [(HttpSettings(), 15_000), (HttpSettings(connections=100), 200), (HttpSettings(connections_per_address=5), 5)],
)
def test_default_limit_per_address_does_not_apply_to_etcd(settings: HttpSettings, expected: int) -> None:
    assert for_etcd(settings).connections_per_address == expected


async def test_refused_connection_is_recorded_once_with_its_setting(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(server_module, "other_host", lambda address: address)
    monkeypatch.setattr(server_module, "FIRST_REQUEST_TIMEOUT_S", 0.0)
    monkeypatch.setattr(server_module, "DEADLINE_CHECK_S", 0.01)
    monkeypatch.setattr(REFUSALS, "_next_log_at", {})
    refusals = REFUSALS.counts["connections_per_address"]
    async with serving(HttpSettings(connections_per_address=1)) as (server, _):
        _, writer = await connect(server)
        await eventually(lambda: len(server) == 1)
        assert (await talk(server)).startswith(b"HTTP/1.1 429 ")
        writer.close()
    assert REFUSALS.counts["connections_per_address"] == refusals + 1
    assert [vars(record)["facts"]["setting"] for record in caplog.records] == ["http.connections_per_address"]


async def test_pipelined_requests_count_against_the_memory_quota() -> None:
    async with serving() as (server, echo):
        server.memory.maximum = 20_000
        reader, writer = await connect(server)
        writer.write(request("/slow", close=False) + 100 * request("/a", close=False) + request("/a"))
        await eventually(lambda: len(server.memory) > 10_000)
        echo.go.set()
        assert b"HTTP/1.1 429 " in await asyncio.wait_for(reader.read(), 60)
        assert len(echo.seen) < 20
        assert not len(server.memory)
        writer.close()


async def test_disconnect_before_a_pipelined_request_starts_releases_its_memory() -> None:
    memory, echo = BodyMemory(), Echo()
    connection = Connection(echo, 60, memory=memory)
    connection.connection_made(Mock(asyncio.Transport, get_extra_info=lambda name: None))
    connection.data_received(request("/later", close=False) + 2 * request("/stream", close=False))
    echo.later.set_result(Reply(200))
    connection.connection_lost(BrokenPipeError())  # the reply could not be written
    await asyncio.sleep(0)
    assert not len(memory)


def test_unauthenticated_bodies_leave_memory_for_valid_tokens() -> None:
    memory = BodyMemory(maximum=1600, accepted={"valid"})

    def fits(token: str, address: str, size: int) -> bool:
        return memory.hold(Incoming("PUT", b"/", b"", {"x-consul-token": token}, address=address), size) is None

    assert fits("", "127.0.0.1", 1200)
    assert not fits("invented", "192.0.2.1", 100)
    assert fits("valid", "127.0.0.1", 300)


@pytest.mark.processes
def test_etcd_api_takes_250_connections_from_another_host(tmp_path: Path) -> None:
    port, dns_port, nobodys_port = own_ports(3)
    agent = AgentProcess(tmp_path, dns_port, nobodys_port)
    agent.first = "import coordd_agent.httpserver.server as server; server.other_host = str"
    agent.config.write_text(f'{agent.config.read_text()}[etcd]\naddress = "{HOST}:{port}"\n')
    with agent.running(), contextlib.ExitStack() as stack:
        for _ in range(250):
            client = stack.enter_context(socket.create_connection((HOST, port), timeout=60))
            client.sendall(GREETING + frame(PING, 0, 0, b"12345678"))
            received = b""
            while b"12345678" not in received:
                data = client.recv(1024)
                assert data, "the agent has closed the connection"
                received += data


@pytest.mark.processes
@pytest.mark.parametrize("api", ["http", "etcd"])
def test_agent_survives_more_connections_than_file_descriptors(tmp_path: Path, api: str) -> None:
    port, dns_port, nobodys_port = own_ports(3)
    agent = AgentProcess(tmp_path, dns_port, nobodys_port)
    agent.first = "import resource; resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))"
    text, listener = agent.config.read_text(), f'[{api}]\naddress = "{HOST}:{port}"\n'
    agent.config.write_text(text.replace('[http]\naddress = ""\n', listener) if api == "http" else text + listener)
    with agent.running() as process, socket.create_server((HOST, 0)) as target, contextlib.ExitStack() as stack:
        for _ in range(300):
            client = stack.enter_context(socket.create_connection((HOST, port), timeout=60))
            with contextlib.suppress(OSError):
                client.sendall(b"PUT /v1/kv/a HTTP/1.1\r\nContent-Length: 9\r\n\r\n")
        wait_for(lambda: agent.metrics().get("limit_refusals.file_descriptors", 0) >= 150)
        check = CheckSpec(id="tcp", tcp=f"{HOST}:{target.getsockname()[1]}", interval_ms=1000)
        agent.ask(RegisterService(ServiceDefinition("web", "web"), (check,)))
        wait_for(lambda: agent.checks()["tcp"] == "passing")
        assert process.poll() is None
