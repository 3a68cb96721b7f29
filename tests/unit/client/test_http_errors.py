"""Errors in the middle of an HTTP request that are not the network's, against a scripted peer."""

import asyncio
import errno
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Any

import pytest

from coordd.client import AsyncHttpClient, HttpClient, KvGet, Tls, request_types
from coordd.errors import ConfigError, TransportError
from tests.support.waiting import TIMEOUT_S


@contextmanager
def peer(react: Callable[[socket.socket], object]) -> Iterator[str]:
    """Yield the address of a server that calls `react` after the first byte of one connection."""

    def serve() -> None:
        with listener.accept()[0] as connection:
            connection.recv(1)
            react(connection)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        yield f"127.0.0.1:{listener.getsockname()[1]}"


@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize("error", [TimeoutError("timed out"), OSError(errno.ETIME, "deadline")], ids=repr)
def test_error_of_a_signal_handler_propagates(scheme: str, error: OSError) -> None:
    raised = threading.Event()

    def handler(error: OSError, *_: object) -> None:
        if not raised.is_set():
            raised.set()
            raise error

    def interrupt(_: socket.socket) -> None:
        while not raised.wait(0.01):  # a signal just before a system call does not interrupt it
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGURG)

    previous = signal.signal(signal.SIGURG, partial(handler, error))
    try:
        with (
            peer(interrupt) as address,
            HttpClient(f"{scheme}://{address}", tls=Tls(verify=False), timeout=TIMEOUT_S) as client,
            pytest.raises(type(error)) as caught,
        ):
            client.kv_get("a")
        assert caught.value is error
    finally:
        signal.signal(signal.SIGURG, previous)


@pytest.mark.parametrize("kind", [HttpClient, AsyncHttpClient])
def test_early_response_to_an_upload_is_reported(kind: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def connect(sock: socket.socket, address: Any) -> None:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        super(socket.socket, sock).connect(address)

    monkeypatch.setattr(socket.socket, "connect", connect)
    with (
        peer(lambda sock: sock.sendall(b"HTTP/1.1 413 No\r\nContent-Length: 9\r\n\r\ntoo large")) as address,
        closing(kind(address, timeout=TIMEOUT_S)) as client,
        pytest.raises(TransportError, match="413 too large"),
    ):
        asyncio.run(client.kv_put("a", bytes(500_000)))


def test_closed_client_still_starts_requests() -> None:
    with peer(lambda sock: sock.sendall(b"HTTP/1.1 404 No\r\nContent-Length: 0\r\n\r\n")) as address:
        (client := HttpClient(address, timeout=TIMEOUT_S)).close()
        with closing(client), pytest.raises(TransportError, match="404"):
            client.start(request_types.read(KvGet("a"))).result()


@pytest.mark.parametrize("unset", [None, ""])
def test_unset_value_does_not_disable_the_check_of_certificates(unset: Any) -> None:
    with pytest.raises(ConfigError, match="verify must be True or False"):
        Tls(verify=unset)
