"""A blocking read of a list outlasts an outage for its `timeout` plus its `wait`."""

import asyncio
import time
from contextlib import closing, suppress

import pytest

from coordd.client import AsyncClient, AsyncHttpClient, HttpClient
from coordd.errors import RequestError
from coordd.messages.query import KvList, ListLocks, Query
from coordd.state import pages
from tests.correctness.sim.agents.applications.processes import Process, virtual_processes
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost

pytestmark = pytest.mark.slow

TIMEOUT_S, WAIT_S = 3.0, 30.0


@pytest.fixture
async def cluster(cluster_of_three: SimulatedCluster, monkeypatch: pytest.MonkeyPatch) -> SimulatedCluster:
    """Return a cluster whose token `app` sees only `app/`, where keys and locks fill two pages each."""
    monkeypatch.setattr(pages, "MAX_ROWS", 2)
    monkeypatch.setattr(pages, "MAX_LOCKS", 2)
    await cluster_of_three.enable_acls()
    await cluster_of_three.put_token("app", {"key_prefix": {"app/": "read"}, "lock_prefix": {"app/": "read"}})
    admin, names = cluster_of_three.client(), ["app/a", "app/b", "app/c"]
    for name in names:
        await admin.kv_put(name, "")
    await admin.locks(names, ttl=3600).acquire()
    return cluster_of_three


async def read(cluster: SimulatedCluster, host: SimulatedHost, route: str, query: Query, index: int) -> int | None:
    """Return the index of a blocking read's result, or None if the read fails."""
    process, indexes = Process(cluster, host, "reader"), list[int]()

    async def read_async(client: AsyncClient | AsyncHttpClient) -> None:
        with closing(client), suppress(RequestError):
            indexes.append((await client.read(query, index=index, wait=WAIT_S)).index)

    def read_sync() -> None:
        with HttpClient(process.url, token="app", timeout=TIMEOUT_S) as client, suppress(RequestError):
            indexes.append(client.read(query, index=index, wait=WAIT_S).index)

    if route == "sync http":
        await process.run_threads(read_sync)
    elif route == "http":
        await process.run_task(read_async(AsyncHttpClient(process.url, token="app", timeout=TIMEOUT_S)))
    else:
        await read_async((host if route == "socket" else cluster).client("app", timeout=TIMEOUT_S))
    return indexes[0] if indexes else None


@pytest.mark.parametrize("route", ["servers", "socket", "http", "sync http"])
@pytest.mark.parametrize("query", [KvList("app/"), KvList(""), ListLocks()], ids=["plain", "filtered", "polled"])
@pytest.mark.parametrize(("begin_s", "end_s"), [(0, 15), (0, 100), (5, 100)])
async def test_blocking_list_has_one_deadline(
    cluster: SimulatedCluster, route: str, query: Query, begin_s: float, end_s: float
) -> None:
    host, client = await cluster.start_agent(), cluster.client("app")
    index = 0
    while (latest := (await client.read(query, index=index, wait=0.1)).index) != index:
        index = latest
    loop, began = asyncio.get_running_loop(), time.monotonic()
    for server in cluster.servers.values():
        loop.call_later(begin_s, server.pause)
        loop.call_later(end_s, server.resume)
    await asyncio.sleep(0.01)
    with virtual_processes():
        result = await read(cluster, host, route, query, index)
    took_s = time.monotonic() - began
    if result is None:
        assert end_s > WAIT_S
        assert took_s == pytest.approx(TIMEOUT_S + WAIT_S, abs=1.5)
    else:  # an agent may answer from its own view when the wait is over
        assert result > index or took_s > WAIT_S - 1
        assert took_s < WAIT_S + 1
