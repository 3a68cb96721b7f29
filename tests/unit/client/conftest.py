"""What holds for all clients of these tests."""

import pytest

from coordd.client import Client
from coordd.client.aio import AsyncClient


@pytest.fixture(autouse=True)
def _patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy machine may take longer than the ten seconds that a client waits if nothing is said."""
    for kind in (Client, AsyncClient):
        for made in (kind.__init__, kind.from_environment):
            monkeypatch.setitem(made.__kwdefaults__, "timeout", 60.0)
