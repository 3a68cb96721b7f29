"""Requests to Consul's API that fail during an outage are freed without the garbage collector."""

import asyncio

import pytest

from coordd.errors import InvalidError
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.cluster import SETTLE_S
from tests.unit.agent.support.cycles import no_frames_in_cycles


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "target"),
    [
        ("PUT", "/v1/kv/a"),
        ("PUT", "/v1/kv/a?flags=1"),
        ("PUT", "/v1/session/create"),
        ("PUT", "/v1/agent/check/pass/web"),
        ("GET", "/v1/kv/a"),
        ("GET", "/v1/kv/a?index=1&wait=10ms"),
        ("GET", "/v1/health/service/web?cached"),
        ("GET", "/v1/kv/a?dc=other"),
    ],
)
async def test_failed_request_leaves_no_cycle(consul: ConsulApi, method: str, target: str) -> None:
    consul.cluster.proxy.error = InvalidError("injected")
    with no_frames_in_cycles():
        assert (await consul.ask(method, target)).status >= 400
        await asyncio.sleep(SETTLE_S)
