"""The limits on what a provider, a browser and standard input send to `coordctl login`."""

import socket
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import chain, repeat
from pathlib import Path
from typing import NamedTuple

import pytest

from coordd import limits
from coordd.errors import ConfigError, CoorddError
from coordd.limits.limit import Limit
from coordd_cli.access.sso import groups
from coordd_cli.access.sso.callback import Callback
from coordd_cli.access.sso.provider import fetch_json
from tests.support.costs import DEEP, ENDLESS, LARGE
from tests.support.identity_provider import identity_provider, response
from tests.support.waiting import TIMEOUT_S
from tests.unit.cli.sso.support import visit


class Case(NamedTuple):
    limit: Limit
    excess: str


CASES = (
    *(Case(limits.OIDC_RESPONSE, excess) for excess in (LARGE, DEEP, ENDLESS)),
    *(Case(limits.OIDC_CALLBACK, excess) for excess in (LARGE, ENDLESS)),
    Case(limits.SSO_GROUP, LARGE),
)


@pytest.mark.parametrize("excess", [case.excess for case in CASES if case.limit is limits.OIDC_RESPONSE])
def test_response_is_bounded(excess: str) -> None:
    limit = limits.OIDC_RESPONSE

    def endless() -> Iterator[bytes]:
        return chain([b"HTTP/1.1 200 OK\r\n\r\n"], repeat(b" " * 4096))

    with identity_provider() as provider:
        body = b"[" * 5000 if excess == DEEP else b"{}".ljust(limit.size + 1)
        provider.routes["/"] = endless if excess == ENDLESS else response(200, body)
        with pytest.raises(CoorddError, match=limit.too_deep if excess == DEEP else limit.too_large):
            fetch_json(provider.url, "", TIMEOUT_S)


@pytest.mark.parametrize("excess", [case.excess for case in CASES if case.limit is limits.OIDC_CALLBACK])
def test_excess_does_not_end_the_wait(excess: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    notes: list[str] = []
    refused = b"GET /coordctl/callback?state=s&code=" + b"a" * limits.OIDC_CALLBACK.size + b" HTTP/1.1\r\n\r\n"
    (tmp_path / "input").write_bytes(refused)

    def browse(port: int) -> None:
        with socket.create_connection(("127.0.0.1", port)) as connection, suppress(ConnectionError):
            for part in repeat(b"a" * 4096) if excess == ENDLESS else [refused]:
                connection.sendall(part)
            connection.recv(1)
        visit(f"http://127.0.0.1:{port}/coordctl/callback?state=s&code=b")

    with (Path("/dev/zero") if excess == ENDLESS else tmp_path / "input").open() as stdin:
        monkeypatch.setattr(sys, "stdin", stdin)
        with closing(Callback(0, "s", notes.append)) as callback:
            (thread := threading.Thread(target=browse, args=(callback.port,))).start()
            assert callback.wait(TIMEOUT_S)["code"] == "b"
    thread.join()
    assert [limits.OIDC_CALLBACK.too_large in note for note in notes] == [True]


def test_group_is_bounded() -> None:
    with pytest.raises(ConfigError, match=limits.SSO_GROUP.too_large):
        groups.validate("a" * (limits.SSO_GROUP.size + 1))
