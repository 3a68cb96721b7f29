"""A blocking list wakes for a change after its first page, even if the token sees only a part of the list."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from unittest import mock
from uuid import uuid4

import pytest

from coordd.client import AsyncClient, AsyncHttpClient, Client
from coordd.messages.client import Consistency
from coordd.messages.command import CheckDefinition, Register
from coordd.messages.query import KvList, ListChecks, ListLocks, Query
from tests.e2e.clients.deployment import PREFIX, Deployment, deploy
from tests.support.waiting import TIMEOUT_S

pytestmark = pytest.mark.xdist_group("long-lists")


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    with deploy(tmp_path_factory.mktemp("long-lists")) as deployed:
        checks = tuple(CheckDefinition(f"c{number}", "check") for number in range(60))
        for batch in range(18):
            deployed.admin.kv_put(f"{PREFIX}{batch}", b"x" * 70_000)
            deployed.admin.write(Register(f"{PREFIX}{batch}", "127.0.0.1", checks=checks))
            deployed.admin.locks([f"{PREFIX}{batch}-{number}" for number in range(15)], ttl=3600).acquire()
        yield deployed


def change_last_page(admin: Client, query: Query, name: str) -> None:
    if isinstance(query, KvList):
        admin.kv_put(name, "")
    elif isinstance(query, ListChecks):
        admin.write(Register(f"{PREFIX}9", "127.0.0.1", checks=(CheckDefinition("c9", name),)))
    else:
        admin.lock(name, ttl=3600).acquire()


@pytest.mark.parametrize("route", ["servers", "socket", "http"])
@pytest.mark.parametrize(
    ("query", "consistency"),
    [(KvList(""), "default"), (KvList(""), "stale"), (ListChecks(), "default"), (ListLocks(), "default")],
)
async def test_filtered_list_wakes_for_its_last_page(
    deployment: Deployment, query: Query, consistency: Consistency, route: str
) -> None:
    token, agent = deployment.token_file.read_text(), deployment.agent
    client: AsyncClient | AsyncHttpClient
    if route == "http":
        client = AsyncHttpClient(agent.http, token=token, timeout=TIMEOUT_S)
    elif route == "socket":
        client = AsyncClient(agent=str(agent.socket), token=token, timeout=TIMEOUT_S)
    else:
        client = AsyncClient.from_environment(
            deployment.cluster.environment | {"COORD_TOKEN": token}, timeout=TIMEOUT_S
        )
    with closing(client):
        async with asyncio.timeout(TIMEOUT_S):
            index, name = 0, f"{PREFIX}z{uuid4()}"
            while (result := await client.read(query, consistency=consistency, index=index, wait=0.05)).index != index:
                index = result.index
            assert result.filtered
            asyncio.get_running_loop().call_later(0.1, change_last_page, deployment.admin, query, name)
            while name not in repr(result.value):
                result = await client.read(query, consistency=consistency, index=result.index, wait=600)
            assert result.index > index


def test_hidden_locks_do_not_make_a_filtered_list_skip_its_wait(deployment: Deployment) -> None:
    with deployment.cluster.client(token=deployment.token_file.read_text()) as client:
        index = client.read(ListLocks()).index
        with deployment.admin.lock("hidden", ttl=3600):
            pass
        with mock.patch.object(client, "ask", wraps=client.ask) as ask:
            client.read(ListLocks(), index=index, wait=0.05)
        assert any(call.args[0].wait for call in ask.call_args_list)
