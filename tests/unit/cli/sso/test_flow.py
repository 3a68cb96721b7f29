"""The parts of a login that need no cluster: pasted addresses, the browser's command, and slow or odd responses."""

import os
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from coordd.errors import CoorddError, TimedOutError
from coordd_cli.access.sso.browser import browser_commands
from coordd_cli.access.sso.callback import Callback
from coordd_cli.access.sso.oidc import id_token_in
from coordd_cli.access.sso.provider import fetch_json
from tests.support.identity_provider import identity_provider, response
from tests.support.waiting import TIMEOUT_S

URL = "https://id.example.com/authorize?a=1&b=%s"


@pytest.mark.parametrize("end", [b"\n", b"#_=_ \r\n", b""])
def test_pasted_address(end: bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    wrong = b"\n\xff\nhttps://id.example.com/authorize?state=s\nhttp://127.0.0.1/?code=a&state=other\n"
    (tmp_path / "input").write_bytes(wrong + b"http://127.0.0.1:1/coordctl/callback?code=b&state=s" + end)
    with (tmp_path / "input").open() as stdin:
        monkeypatch.setattr(sys, "stdin", stdin)
        with closing(Callback(0, "s", print)) as callback:
            assert callback.wait(TIMEOUT_S) == {"code": "b", "state": "s"}


def test_closed_or_unreadable_input_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    with Path(os.devnull).open("w") as write_only:
        for stdin in (None, write_only):
            monkeypatch.setattr(sys, "stdin", stdin)
            with closing(Callback(0, "s", pytest.fail)) as callback, pytest.raises(TimedOutError):
                callback.wait(0.01)


@pytest.mark.parametrize(
    ("environ", "platform", "commands"),
    [
        ({}, "linux", []),
        ({"WAYLAND_DISPLAY": "w"}, "linux", [["xdg-open", URL]]),
        ({}, "darwin", [["open", URL]]),
        ({"SSH_CONNECTION": "a"}, "darwin", []),
        (
            {"BROWSER": "/my browser::b --tab '%s':c '%s", "DISPLAY": "d"},
            "linux",
            [["/my browser", URL], ["b", "--tab", URL]],
        ),
    ],
)
def test_browser_commands(environ: dict[str, str], platform: str, commands: list[list[str]]) -> None:
    assert browser_commands(URL, environ, platform) == commands


def test_timeout_covers_a_dripping_response() -> None:
    with identity_provider() as provider:

        def drip() -> Iterator[bytes]:
            yield b"HTTP/1.1 200 OK\r\n\r\n"
            while not provider.closed.wait(0.01):
                yield b" "

        provider.routes["/"] = drip
        with pytest.raises(CoorddError, match=r"no response within 0\.1s"):
            fetch_json(provider.url, "", 0.1)


@pytest.mark.parametrize(
    "raw",
    [
        *(response(200, body) for body in (b"", b"[]", b"\xff", b'{"a": ' + b"9" * 5000 + b"}", b'{"id_token": 1}')),
        response(200, rb'{"id_token": "\ud800"}'),
        response(500, b"<html>"),
        b"no HTTP\r\n",
    ],
    ids=lambda raw: repr(raw[-20:]),
)
def test_odd_token_response_is_an_error(raw: bytes) -> None:
    with identity_provider() as provider:
        provider.routes["/"] = raw
        with pytest.raises(CoorddError, match="the provider"):
            id_token_in(fetch_json(provider.url, "", TIMEOUT_S))
