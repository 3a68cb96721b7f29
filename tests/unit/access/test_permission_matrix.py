"""Every endpoint and every native request lets through whom the table says, and nobody without an entry."""

from collections.abc import AsyncIterator
from contextlib import suppress
from datetime import datetime, tzinfo
from itertools import count
from typing import Self, get_args

import pytest

from coordd.messages.client import InfoRequest
from coordd.messages.local import LocalBody
from coordd_agent.consul.routes import ENDPOINTS
from coordd_agent.etcd.audit import READ_ONLY_METHODS
from coordd_agent.etcd.connection.server import METHODS
from coordd_agent.etcd.errors import EtcdError
from tests.unit.access import etcd_api, permission_matrix
from tests.unit.agent.consul.served import Got, Served
from tests.unit.agent.support.cluster import UnitCluster

pytestmark = pytest.mark.usefixtures("real_io")


@pytest.fixture
async def made() -> AsyncIterator[Served]:
    async with permission_matrix.served() as served:
        yield served


@pytest.mark.timeout(900)  # thousands of requests
async def test_permissions_match_the_docs() -> None:
    """A difference is a right that somebody has won or lost. If that was meant: python -m tests.unit.access.permission_matrix"""
    now, then = await permission_matrix.page(), permission_matrix.PAGE.read_text(encoding="utf-8")
    assert permission_matrix.permissions(now) ^ permission_matrix.permissions(then) == set()
    assert now == then


@pytest.mark.parametrize("path", ["/v1/agent/metrics", "/v1/operator/autopilot/health", "/v1/operator/autopilot/state"])
async def test_verdict_ignores_wall_clock(made: Served, monkeypatch: pytest.MonkeyPatch, path: str) -> None:
    class Ticking(datetime):
        seconds = count()

        @classmethod
        def now(cls, tz: tzinfo | None = None) -> Self:
            return cls.fromtimestamp(next(cls.seconds), tz)

    monkeypatch.setattr("coordd_agent.consul.metrics.datetime", Ticking)
    monkeypatch.setattr("coordd_agent.consul.members.operator.datetime", Ticking)
    endpoint = next(one for one in ENDPOINTS if (one.method, one.path) == ("GET", path))
    first, second = [await permission_matrix.request(made, endpoint, "", "root") for _ in range(2)]
    assert first.body != second.body
    assert permission_matrix.verdict(endpoint, first, second) == "yes"


def test_every_request_that_an_agent_answers_itself_is_asked() -> None:
    assert {type(one) for one in permission_matrix.OF_AGENT} == {*get_args(LocalBody), InfoRequest}


async def test_nothing_changes_without_permission(made: Served) -> None:
    """Whoever is told no has changed nothing either."""
    before = made.cluster.world.content(), made.agent.registry.registered
    for endpoint in permission_matrix.ENDPOINTS:
        if endpoint.method != "GET" and (endpoint.method, endpoint.path) not in permission_matrix.NOT_TRIED:
            body = permission_matrix.BODIES.get((endpoint.method, endpoint.path), b"")
            await made.ask(endpoint.method, permission_matrix.target(endpoint), body)
            assert (made.cluster.world.content(), made.agent.registry.registered) == before, endpoint.path
    assert not made.agent.told.told


UNLIKE = {
    "n1": "n7",
    "web": "wob",
    "other/a": "other/b",
    permission_matrix.QUERY: permission_matrix.QUERY.replace("4", "7"),
    permission_matrix.SESSION: permission_matrix.SESSION.replace("5", "7"),
}
"""What exists, and what doesn't, but is as long."""
KNOWN_BY_NAME = ("/v1/query/{id}/execute", "/v1/query/{id}/explain")
"""Whoever knows a prepared query's name may execute it, as at Consul."""


@pytest.mark.parametrize("name", ["none", "operator", "service web", "keys other/"])
async def test_what_is_hidden_is_answered_as_what_does_not_exist(made: Served, name: str) -> None:
    """Status, headers and body, for each endpoint that shows one thing. Indexes are the servers': see `filtered_index.py`."""
    headers = {"X-Consul-Token": name} if permission_matrix.TOKENS[name] is not None else {}
    compared = 0
    for endpoint in permission_matrix.ENDPOINTS:
        there = permission_matrix.target(endpoint)
        found = [one for one in UNLIKE if there.endswith(f"/{one}")]
        tried = endpoint.method == "GET" and (endpoint.method, endpoint.path) not in permission_matrix.NOT_TRIED
        if not found or not tried or endpoint.path in KNOWN_BY_NAME:
            continue
        whole = await made.ask("GET", there, headers={"X-Consul-Token": "management"})
        shown = await made.ask("GET", there, headers=headers)
        if shown.body == whole.body:
            continue  # it may see that
        other = await made.ask("GET", there.removesuffix(found[0]) + UNLIKE[found[0]], headers=headers)
        told = [_told(shown, found[0]), _told(other, UNLIKE[found[0]])]
        assert told[0] == told[1], there
        compared += 1
    assert compared >= 4


def _told(answer: Got, name: str) -> str:
    headers = {name: value for name, value in answer.headers.items() if name != "x-consul-index"}
    return repr((answer.status, headers, answer.body)).replace(name, "")


async def test_without_a_token_nothing_changes_through_etcds_api(cluster: UnitCluster) -> None:
    etcd = await etcd_api.populated(cluster, permission_matrix._tokens)
    before = cluster.world.content()
    for method in METHODS:
        if method.name not in READ_ONLY_METHODS:
            with suppress(EtcdError):
                await etcd.call(method.name.partition("/")[2], **etcd_api.fields_of(etcd, method.name))
            assert cluster.world.content() == before, method.name
