"""The state of a server as etcd's Status reports it."""

import pytest

from coordd.messages.client import Servers, ServersRequest
from coordd.messages.command import KvDelete, KvPut
from coordd.server.runtime.metrics import ServerMetrics
from tests.unit.server.builders import expect
from tests.unit.server.support import RequestHarness


def test_bytes_in_use_exclude_free_pages(server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ServerMetrics, "values", lambda self: {"state_bytes": 1 << 30})
    in_use = []
    for command in (KvPut("large", bytes(500_000)), KvDelete("large")):
        server.write(command)
        state = expect(Servers, server.request(ServersRequest(state=True))).state
        assert state is not None
        in_use.append(state.bytes_in_use)
    assert in_use[0] - 400_000 > in_use[1] > 0
