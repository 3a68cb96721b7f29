"""The permission matrix is up to date, and denied requests neither change nor reveal anything."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from datetime import datetime, tzinfo
from itertools import count
from typing import Self, get_args

import pytest

from coordd.messages.client import InfoRequest
from coordd.messages.command import KvDelete
from coordd.messages.local import LocalBody
from coordd_agent.consul.routes import ENDPOINTS
from coordd_agent.etcd.audit import READ_ONLY_METHODS
from coordd_agent.etcd.connection.server import METHODS
from coordd_agent.etcd.errors import EtcdError
from tests.unit.access import etcd_api, permission_matrix
from tests.unit.agent.consul.served import ConsulApi, Response
from tests.unit.agent.support.cluster import UnitCluster

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("real_io")]


@pytest.fixture
async def api() -> AsyncIterator[ConsulApi]:
    async with permission_matrix.served() as served:
        yield served


@pytest.mark.timeout(900)  # thousands of requests
async def test_permissions_match_the_docs() -> None:
    """After an intended change of permissions, run `python -m tests.unit.access.permission_matrix`."""
    now, then = await permission_matrix.page(), permission_matrix.PAGE.read_text(encoding="utf-8")
    assert permission_matrix.permissions(now) ^ permission_matrix.permissions(then) == set()
    assert now == then


@pytest.mark.parametrize("path", ["/v1/agent/metrics", "/v1/operator/autopilot/health", "/v1/operator/autopilot/state"])
async def test_verdict_ignores_wall_clock(api: ConsulApi, monkeypatch: pytest.MonkeyPatch, path: str) -> None:
    class Ticking(datetime):
        seconds = count()

        @classmethod
        def now(cls, tz: tzinfo | None = None) -> Self:
            return cls.fromtimestamp(next(cls.seconds), tz)

    monkeypatch.setattr("coordd_agent.consul.metrics.datetime", Ticking)
    monkeypatch.setattr("coordd_agent.consul.members.operator.datetime", Ticking)
    endpoint = next(endpoint for endpoint in ENDPOINTS if (endpoint.method, endpoint.path) == ("GET", path))
    first, second = [await permission_matrix.request(api, endpoint, "", "root") for _ in range(2)]
    assert first.body != second.body
    assert permission_matrix.verdict(endpoint, first, second) == "yes"


async def test_verdict_ignores_time_between_requests(api: ConsulApi) -> None:
    reads = [one for one in ENDPOINTS if one.method == "GET" and ("GET", one.path) not in permission_matrix.NOT_TRIED]
    reads = [one for one in reads if one.path != "/v1/snapshot"]  # it is recorded, which raises the index
    before = [await permission_matrix.request(api, endpoint, "", "root") for endpoint in reads]
    await asyncio.sleep(60)
    changed = []
    for endpoint, first in zip(reads, before, strict=True):
        second = await permission_matrix.request(api, endpoint, "", "root")
        if permission_matrix.verdict(endpoint, second, first) != "yes":
            changed.append(endpoint.path)
    assert changed == []


async def test_verdict_compares_snapshots_by_content(api: ConsulApi) -> None:
    endpoint = next(one for one in ENDPOINTS if (one.method, one.path) == ("GET", "/v1/snapshot"))
    first = await permission_matrix.request(api, endpoint, "", "root")
    for command, expected in ((KvDelete("missing"), "yes"), (KvDelete("other/a"), "some")):
        await api.cluster.apply(command)
        later = await permission_matrix.request(api, endpoint, "", "root")
        assert later.body != first.body
        assert permission_matrix.verdict(endpoint, later, first) == expected


def test_matrix_covers_every_agent_request() -> None:
    assert {type(body) for body in permission_matrix.AGENT_REQUESTS} == {*get_args(LocalBody), InfoRequest}


async def test_anonymous_http_requests_change_nothing(api: ConsulApi) -> None:
    before = api.cluster.state.content(), api.agent.registry.registered
    for endpoint in permission_matrix.ENDPOINTS:
        if endpoint.method != "GET" and (endpoint.method, endpoint.path) not in permission_matrix.NOT_TRIED:
            body = permission_matrix.BODIES.get((endpoint.method, endpoint.path), b"")
            await api.ask(endpoint.method, permission_matrix.target(endpoint), body)
            assert (api.cluster.state.content(), api.agent.registry.registered) == before, endpoint.path
    assert not api.agent.control.calls


MISSING_NAMES = {
    "n1": "n7",
    "web": "wob",
    "other/a": "other/b",
    permission_matrix.QUERY: permission_matrix.QUERY.replace("4", "7"),
    permission_matrix.SESSION: permission_matrix.SESSION.replace("5", "7"),
}
"""For each existing name, a missing name of the same length."""
KNOWN_BY_NAME = ("/v1/query/{id}/execute", "/v1/query/{id}/explain")
"""As in Consul, any client that knows the name of a prepared query may execute it."""


@pytest.mark.parametrize("name", ["none", "operator", "service web", "keys other/"])
async def test_hidden_object_looks_like_a_missing_object(api: ConsulApi, name: str) -> None:
    """Status, headers and body must be equal. `test_filtered_index.py` checks the index."""
    headers = permission_matrix.headers_of(name)
    compared = 0
    for endpoint in permission_matrix.ENDPOINTS:
        path = permission_matrix.target(endpoint)
        names = [existing for existing in MISSING_NAMES if path.endswith(f"/{existing}")]
        tried = endpoint.method == "GET" and (endpoint.method, endpoint.path) not in permission_matrix.NOT_TRIED
        if not names or not tried or endpoint.path in KNOWN_BY_NAME:
            continue
        full = await api.ask("GET", path, headers={"X-Consul-Token": "management"})
        shown = await api.ask("GET", path, headers=headers)
        if shown.body == full.body:
            continue  # The token may read this object.
        other = await api.ask("GET", path.removesuffix(names[0]) + MISSING_NAMES[names[0]], headers=headers)
        responses = [_normalized(shown, names[0]), _normalized(other, MISSING_NAMES[names[0]])]
        assert responses[0] == responses[1], path
        compared += 1
    assert compared >= 4


def _normalized(answer: Response, name: str) -> str:
    headers = {name: value for name, value in answer.headers.items() if name != "x-consul-index"}
    return repr((answer.status, headers, answer.body)).replace(name, "")


async def test_anonymous_etcd_calls_change_nothing(cluster: UnitCluster) -> None:
    etcd = await etcd_api.populated(cluster, permission_matrix._tokens)
    before = cluster.state.content()
    for method in METHODS:
        if method.name not in READ_ONLY_METHODS:
            with suppress(EtcdError):
                await etcd.call(method.name.partition("/")[2], **etcd_api.fields_of(etcd, method.name))
            assert cluster.state.content() == before, method.name
