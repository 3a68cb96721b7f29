"""The check before a large document is decoded refuses no caller whom the servers allow."""

import json

import pytest

from coordd_agent.access.authorizers import Authorizers
from tests.support.costly.requests import Http
from tests.unit.agent.limits.probe import TENANT, probe

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("virtual_time")]

_SET = {"Verb": "set", "Key": "b", "Value": "", "Flags": 0, "Index": 0, "Session": ""}
TRANSACTION = Http(
    "PUT", "/v1/txn", json.dumps([{"KV": _SET, "Node": None, "Service": None, "Check": None}] * 128).encode()
)
"""The longest transaction, as Consul's Go client sends it."""
WRITER = {"key": {"b": "write"}}


@pytest.mark.parametrize("exists", [True, False], ids=["widened", "created"])
async def test_permission_counts_before_the_agent_learns_of_it(exists: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    async with probe() as agent:
        if exists:
            await agent.cluster.put_token("late", {"event": {"b": "read"}})
        assert (await agent.send(TRANSACTION, "late")).status == "403"
        monkeypatch.setattr(Authorizers, "forget", lambda *_: False)
        monkeypatch.setattr(Authorizers, "forget_unknown", lambda *_: None)
        await agent.cluster.put_token("late", WRITER)
        assert (await agent.send(TRANSACTION, "late")).status == "200"


async def test_unnamed_query_needs_any_write_permission() -> None:
    async with probe() as agent:
        await agent.cluster.put_token("writer", WRITER | {"service": {"a": "read"}})
        session = await agent.send(Http("PUT", "/v1/session/create", b'{"NodeChecks": []}'), TENANT)
        query = json.dumps({"Session": json.loads(session.text)["ID"], "Service": {"Service": "a"}}).encode()
        for padding in (b"", b'"Name": "",' * 1024):
            request = Http("POST", "/v1/query", b"{" + padding + query[1:])
            assert (await agent.send(request, "writer")).status == "200"
            assert (await agent.send(request)).status == "403"
