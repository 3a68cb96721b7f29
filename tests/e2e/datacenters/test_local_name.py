"""Tests clients that name their own datacenter."""

import queue
from collections.abc import Iterator
from contextlib import aclosing
from hashlib import sha256
from typing import Any, NamedTuple

import pytest

from coordd.client import AsyncHttpClient, Client, HttpClient
from coordd.client.cluster_connection import ClusterConnection
from coordd.errors import ConflictError, CoorddError, DeniedError, InvalidError, NoPathError
from coordd.messages.client import View
from coordd.messages.command import AclBootstrap, AclPutPolicy, AclPutToken
from coordd.messages.query import KvGet
from coordd.testing import Cluster
from coordd.testing.programs import LocalAgent
from tests.support.agents import coordctl_output
from tests.support.cluster import get_value
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = pytest.mark.xdist_group("local-datacenter")

ROOT, APP = "11111111-1111-4111-8111-111111111111", "22222222-2222-4222-8222-222222222222"
RULES = '{"key_prefix": {"app/": "write"}}'
ROUTES = pytest.mark.parametrize("route", ["servers", "socket", "http"])


class Site(NamedTuple):
    cluster: Cluster
    agent: LocalAgent

    def connect(self, route: str, token: str, datacenter: str = "east", *, is_async: bool = False) -> Any:
        options: dict[str, Any] = {"token": token, "datacenter": datacenter, "timeout": TIMEOUT_S}
        if route == "http":
            return (AsyncHttpClient if is_async else HttpClient)(self.agent.http, **options)
        options |= {"agent": str(self.agent.socket)} if route == "socket" else {"servers": self.cluster.addresses}
        return (ClusterConnection if is_async else Client)(**options)


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with Cluster(1, settings={"cluster_name": "east"}) as cluster:
        root = cluster.directory / "root"
        root.touch(0o600)
        root.write_text(ROOT)
        with cluster.client(timeout=TIMEOUT_S) as client:
            client.write(AclBootstrap("root", sha256(ROOT.encode()).digest()))
        with cluster.client(token=ROOT, timeout=TIMEOUT_S) as client:
            client.write(AclPutPolicy("app", RULES))
            client.write(AclPutToken("app", sha256(APP.encode()).digest(), policies=("app",)))
        settings = {"token_file": root, "audit": {"file": cluster.directory / "audit"}}
        with cluster.agent(settings=settings) as agent:
            yield Site(cluster, agent)


@ROUTES
def test_local_name_is_served_locally(site: Site, route: str) -> None:
    with site.connect(route, ROOT) as named, site.cluster.client(token=ROOT, timeout=TIMEOUT_S) as plain:
        named.kv_put(route, "1")
        assert get_value(plain, route) == get_value(named, route) == b"1"
        with named.lock(route, ttl=60), pytest.raises(ConflictError), plain.lock(route, wait=0):
            pass


@ROUTES
async def test_subscription_may_be_the_first_request(site: Site, route: str) -> None:
    key = f"app/watched-{route}"
    async with site.connect(route, APP, is_async=True) as client, aclosing(client.subscribe(KvGet(key))) as views:
        assert not (await anext(views)).value.pairs
        await client.kv_put(key, "1")
        assert (await anext(views)).value.pairs[0].value == b"1"


@ROUTES
def test_local_name_is_authorized_and_audited(site: Site, route: str) -> None:
    with site.connect(route, APP) as client, pytest.raises(DeniedError):
        client.kv_put(f"secret-{route}", "1")
    if route != "servers":
        wait_for(lambda: f"secret-{route}" in (site.cluster.directory / "audit").read_text(), "the audit line")


@ROUTES
def test_default_dns_label_is_not_a_local_name(site: Site, route: str) -> None:
    views: queue.Queue[View | CoorddError] = queue.Queue()
    with site.connect(route, ROOT, "dc1") as client:
        if route != "http":
            client.subscribe(KvGet("a"), views.put)
            assert "can't subscribe" in str(views.get(timeout=TIMEOUT_S))
        with pytest.raises(NoPathError):
            client.kv_put("a", "1")


def test_coordctl_explains_an_unknown_name(site: Site) -> None:
    output = coordctl_output(site.cluster, "kv", "get", "a", "--datacenter", "dc1", status=1)
    for phrase in ("No path to datacenter", "cluster_name", "coordctl datacenter list"):
        assert phrase in output


async def test_listen_in_a_remote_datacenter_raises_at_once(site: Site) -> None:
    async with site.connect("servers", ROOT, "west", is_async=True) as client:
        with pytest.raises(InvalidError, match="can't subscribe"):
            client.listen(KvGet("a"), lambda _: None, token=ROOT)
