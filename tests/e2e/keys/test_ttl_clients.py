"""Keys with a TTL in each client of the library, and in `coordctl` across Raft groups."""

import asyncio
import inspect
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from coordd.client import AsyncClient, AsyncHttpClient, Client, HttpClient
from coordd.errors import ConflictError, InvalidError
from coordd.messages.command import KvPut, Step
from coordd.testing import Cluster
from tests.support.agents import coordctl, run_coordctl
from tests.support.group_cluster import GroupCluster
from tests.support.waiting import TIMEOUT_S


@pytest.fixture(scope="module")
def agent() -> Iterator[Any]:
    with Cluster(1) as cluster, cluster.agent() as started:
        yield started


async def call(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


@pytest.mark.parametrize("kind", [Client, AsyncClient, HttpClient, AsyncHttpClient])
async def test_key_expires_unless_it_is_written_again(agent: Any, kind: Any) -> None:
    where = {"agent": str(agent.socket)} if kind in (Client, AsyncClient) else {"address": agent.http}
    client, key = kind(**where, timeout=TIMEOUT_S), kind.__name__
    try:
        for ttl in (0, -1, 0.5, 367 * 86_400):
            with pytest.raises(InvalidError, match="from 1 second to 366 days"):
                await call(client.kv_put(key, "v", ttl=ttl))
        with pytest.raises(ConflictError, match="both a TTL and a session"):
            await call(client.kv_put(key, "v", ttl=60, acquire=await call(client.create_session(ttl=600))))
        assert await call(client.kv_ttl(key)) is None

        await call(client.kv_put(key, "v", ttl=3600))
        assert 1800 < await call(client.kv_ttl(key)) < 7200
        await call(client.transact((Step(change=KvPut(key, b"v", ttl_ms=86_400_000)),)))
        assert await call(client.kv_ttl(key)) > 7200
        await call(client.kv_put(key, "v"))
        assert await call(client.kv_ttl(key)) is None

        await call(client.kv_put(key, "v", ttl=1))
        async with asyncio.timeout(TIMEOUT_S):
            while await call(client.kv_get(key)):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
    finally:
        await call(client.close())


def test_export_and_copy_find_the_ttls_in_a_raft_group(tmp_path: Path) -> None:
    with GroupCluster(tmp_path) as cluster:
        cluster.bootstrap()
        run_coordctl(cluster, "group", "add", "metrics", "--prefix", "a/m/")
        with cluster.client() as client:
            for key, ttl in (("a/kept", None), ("a/ttl", 3600), ("a/m/kept", None), ("a/m/ttl", 3600)):
                client.kv_put(key, "v", ttl=ttl)
        assert "expires_at" in run_coordctl(cluster, "kv", "get", "a/m/ttl", "-o", "json")
        exported = coordctl(cluster, "kv", "export", "a/")
        assert [pair["key"] for pair in json.loads(exported.stdout)] == ["a/kept", "a/m/kept"]
        assert "omitted (2): a/m/ttl, a/ttl" in exported.stderr
        assert "skipped (2): a/m/ttl, a/ttl" in coordctl(cluster, "kv", "copy", "a/", "b/", "--apply").stderr
