"""Gives every client in these tests the shared timeout, since ten seconds may be too short on a busy machine."""

import pytest

from coordd.client import Client
from coordd.client.aio import AsyncClient
from tests.support.waiting import TIMEOUT_S


@pytest.fixture(autouse=True)
def _long_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    for kind in (Client, AsyncClient):
        for constructor in (kind.__init__, kind.from_environment):
            monkeypatch.setitem(constructor.__kwdefaults__, "timeout", TIMEOUT_S)
