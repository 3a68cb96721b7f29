"""Real servers and agents answer a request that they can't decode."""

from contextlib import closing
from pathlib import Path

import pytest

from coordd.client import Client, HttpClient
from coordd.errors import ConflictError, InvalidError
from coordd.messages.client import Read
from coordd.messages.reasons import UNREADABLE_REQUEST
from coordd.messages.shapes import Wire
from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster
from tests.support.waiting import TIMEOUT_S


class LaterQuery(Wire, frozen=True, tag="qzz"):
    """A query of a later version."""


def test_unknown_query_gets_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd.client.connections.http_base.require_decodable", lambda body: None)
    with ServerCluster(tmp_path, 1) as cluster, AgentProcess(cluster, "h1") as agent:
        cluster.bootstrap()
        agent.start()
        for receiver, client in (
            ("server", cluster.client()),
            ("agent", Client(agent=f"ipc://{agent.socket}", timeout=TIMEOUT_S)),
        ):
            with closing(client), pytest.raises(InvalidError, match=f"if the {receiver} is older") as refusal:
                client.request(Read(LaterQuery()))
            assert refusal.value.reason == UNREADABLE_REQUEST
        with closing(HttpClient(agent.http, timeout=TIMEOUT_S)) as client, pytest.raises(ConflictError, match="older"):
            client.request(Read(LaterQuery()))
