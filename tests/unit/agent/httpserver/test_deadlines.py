"""Deadlines that pass while a connection is being set up, as after a stall of the event loop."""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest
import uvloop

from coordd_agent.httpserver import server as server_module
from coordd_agent.httpserver.server import HttpServer
from coordd_agent.runtime.internal_errors import INTERNAL_ERRORS
from coordd_agent.settings import HttpSettings
from tests.support.waiting import eventually
from tests.unit.agent.httpserver.echo import Echo, serving

SETUP_ITERATIONS = 10
"""More loop iterations than a connection needs from `accept` until its protocol takes over."""


async def expire_during_setup(iterations: int, certificate: Path | None, is_surplus: bool) -> None:
    """Let a connection's deadline pass this many loop iterations after `accept`."""
    errors: list[object] = []
    logged = INTERNAL_ERRORS.count
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    tls = None
    if certificate:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(certificate, certificate.with_name("key.pem"))
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setblocking(False)
    async with HttpServer(Echo(), HttpSettings(connections=0 if is_surplus else 1), listener, tls) as server:
        client = socket.create_connection(listener.getsockname())
        client.setblocking(False)
        if certificate:
            context = ssl.create_default_context(cafile=certificate)
            client = context.wrap_socket(client, server_hostname="web.example", do_handshake_on_connect=False)
        with client:
            while not len(server):
                server._accept()
            for _ in range(iterations):
                if isinstance(client, ssl.SSLSocket):
                    with contextlib.suppress(OSError):  # incomplete, or the real deadline has passed
                        client.do_handshake()
                await asyncio.sleep(0)
            for connection in list(server._connections):
                connection.expire()
            if is_surplus and not certificate:
                async with asyncio.timeout(60):
                    assert (await asyncio.get_running_loop().sock_recv(client, 1000)).startswith(b"HTTP/1.1 429 ")
        await eventually(lambda: not len(server), f"a free slot, with an expiry after {iterations} iterations")
    assert not errors
    assert INTERNAL_ERRORS.count == logged


@pytest.mark.slow
@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])
@pytest.mark.parametrize("is_surplus", [False, True], ids=["ordinary", "surplus"])
def test_connection_that_expires_during_setup_frees_its_slot(
    monkeypatch: pytest.MonkeyPatch,
    certificate: Path,
    new_loop: Callable[[], asyncio.AbstractEventLoop],
    has_tls: bool,
    is_surplus: bool,
) -> None:
    monkeypatch.setattr(server_module, "DEADLINE_CHECK_S", 0.01)
    monkeypatch.setattr(server_module, "FIRST_REQUEST_TIMEOUT_S", 0.05)
    for iterations in range(SETUP_ITERATIONS):
        with asyncio.Runner(loop_factory=new_loop) as runner:
            runner.run(expire_during_setup(iterations, certificate if has_tls else None, is_surplus))


async def test_error_in_one_expiry_does_not_stop_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_module, "DEADLINE_CHECK_S", 0.01)
    logged = INTERNAL_ERRORS.count
    async with serving() as (server, _):
        for _ in range(2):
            broken = Mock(address="127.0.0.1", deadline=0.0, expire=Mock(side_effect=RuntimeError("a bug")))
            server._register(broken)
            await eventually(lambda: not len(server), "a free slot")
            broken.abort.assert_called_once()
    assert INTERNAL_ERRORS.count == logged + 2
