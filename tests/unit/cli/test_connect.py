"""How coordctl connects if the default agent's socket belongs to another user."""

import os
import socket
from collections.abc import Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from typing import ClassVar

import pytest

from coordd.errors import ConfigError, TransportError
from coordd.messages.client import Error, InfoRequest, ReadResult, Reply
from coordd.messages.codec import decode_request, encode_reply
from coordd.messages.query import ListNodes, Nodes
from coordd_cli.core import connect
from coordd_cli.core.connect import Link
from coordd_cli.core.settings import resolve

NOWHERE = Path("/nonexistent/coordctl.toml")


class FakeAgentHandler(BaseHTTPRequestHandler):
    """Denies `InfoRequest`, and returns an empty list of nodes for other requests."""

    tokens: ClassVar[list[tuple[type, str | None]]] = []

    def do_POST(self) -> None:
        request = decode_request(self.rfile.read(int(self.headers["Content-Length"])))
        self.tokens.append((type(request.body), self.headers["X-Consul-Token"]))
        denied = isinstance(request.body, InfoRequest)
        body = encode_reply(Reply(request.id, Error("denied", "") if denied else ReadResult(1, Nodes(()))))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None: ...


class OtherServiceHandler(BaseHTTPRequestHandler):
    """Stands for another program on the agent's port. It answers 501 to every request."""

    def log_message(self, *_: object) -> None: ...


def link(monkeypatch: pytest.MonkeyPatch, address: str, environ: dict[str, str], *, lasting: bool = False) -> Link:
    """Connect while the default socket is inaccessible, with `address` as the default HTTP address."""
    monkeypatch.setattr(connect, "default_agent_socket", lambda environ: Path("/default.sock"))
    monkeypatch.setattr(connect, "_socket_fault", lambda path: PermissionError(13, os.strerror(13)))
    monkeypatch.setattr(connect, "DEFAULT_HTTP", f"http://{address}")
    monkeypatch.setattr(connect, "SERVER_TIMEOUT_S", 60.0)
    return connect.Link(resolve({"timeout_s": 60.0}, environ, NOWHERE, NOWHERE), lasting=lasting)


@pytest.fixture
def listening(request: pytest.FixtureRequest) -> Iterator[str]:
    with HTTPServer(("127.0.0.1", 0), request.param) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.processes
@pytest.mark.parametrize("listening", [FakeAgentHandler], indirect=True)
@pytest.mark.parametrize("lasting", [False, True])
def test_cli_falls_back_to_http(listening: str, monkeypatch: pytest.MonkeyPatch, lasting: bool) -> None:
    FakeAgentHandler.tokens.clear()
    with closing(link(monkeypatch, listening, {"COORD_TOKEN": "secret"}, lasting=lasting)) as connection:
        assert connection.read(ListNodes(), Nodes) == Nodes(())
        assert connection.peer_description == f"the agent at http://{listening}"
    assert [token for body, token in FakeAgentHandler.tokens if body is InfoRequest] == [None] * (not lasting)
    assert FakeAgentHandler.tokens[-1][1] == "secret"


@pytest.mark.processes
@pytest.mark.parametrize("listening", [OtherServiceHandler], indirect=True)
def test_missing_agent_error_names_both_ways_to_connect(listening: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))  # bound but not listening
        closed = f"127.0.0.1:{unused.getsockname()[1]}"
        for address, reason in ((closed, "Connection refused"), (listening, "answered 501")):
            both = rf"use /default.sock. .* http\.address, .* COORD_HTTP=.*{address}.*{reason}"
            with pytest.raises(TransportError, match=both):
                link(monkeypatch, address, {})


def test_missing_socket_error_names_http(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connect, "default_agent_socket", lambda environ: tmp_path / "agent.sock")
    with pytest.raises(TransportError, match="COORD_HTTP=http://"):
        Link(resolve({}, {}, NOWHERE, NOWHERE))


@pytest.mark.processes
@pytest.mark.parametrize("listening", [FakeAgentHandler], indirect=True)
def test_new_connection_has_the_last_token_of_the_file(listening: str, tmp_path: Path) -> None:
    environ = {"COORD_HTTP": listening, "COORD_TOKEN_FILE": str(tmp_path / "token")}
    resolved = resolve({"timeout_s": 60.0}, environ, NOWHERE, NOWHERE)
    for content, token in (("one", "one"), ("", "one"), ("two", "two")):
        (tmp_path / "token").write_text(content)
        with closing(Link(resolved)) as connection:
            connection.read(ListNodes(), Nodes)
        assert FakeAgentHandler.tokens[-1][1] == token


def test_explicit_agent_has_no_fallback(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(TransportError, match=r"at /a.sock \(COORD_AGENT\): Permission denied; .* without COORD_AGENT"):
        link(monkeypatch, "", {"COORD_AGENT": "/a.sock"})


def test_unresolvable_server_names_fail_without_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    def look_up(address: str) -> tuple[str, ...]:
        if address != "10.0.0.1:1":
            raise ConfigError(f"the name in {address} can't be resolved")
        return (address,)

    monkeypatch.setattr(connect, "look_up", look_up)
    key = "k" * 40
    with pytest.raises(
        ConfigError, match=r"^COORD_SERVERS: the name in s1:1 can't be resolved; the name in s2:1 can't"
    ):
        link(monkeypatch, "", {"COORD_SERVERS": f"s1:1@{key},s2:1@{key}"})
    link(monkeypatch, "", {"COORD_SERVERS": f"s1:1@{key},10.0.0.1:1@{key}"}).close()
