"""No malformed path, parameter or body causes an internal error in any HTTP endpoint."""

import asyncio
import random
from urllib.parse import quote, urlencode

import pytest
from hypothesis import HealthCheck, Phase, given, seed, settings
from hypothesis import strategies as st

from coordd_agent.consul.routes import ENDPOINTS
from coordd_agent.runtime.internal_errors import INTERNAL_ERRORS
from tests.support.edge_cases import STRINGS
from tests.unit.agent.consul.random_bodies import ENDLESS, body_for
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.socket_loop import SocketLoop

GENERAL = ("filter", "near", "node-meta", "dc", "pretty", "stale", "consistent", "cached", "index", "wait", "token")


@pytest.mark.slow
@seed(7)
@settings(
    max_examples=8, deadline=None, suppress_health_check=list(HealthCheck), database=None, phases=[Phase.generate]
)
@given(rng=st.randoms(use_true_random=False), strings=st.lists(STRINGS, min_size=8, max_size=8))
def test_random_requests_cause_no_internal_error(rng: random.Random, strings: list[str]) -> None:
    async def ask_all(consul: ConsulApi) -> None:
        for endpoint in rng.sample(ENDPOINTS, len(ENDPOINTS)):
            if endpoint.path in ENDLESS:
                continue
            path = "".join(
                quote(rng.choice([*strings, "a", "web", "here"]), safe="") if number % 2 else part
                for number, part in enumerate(endpoint.path.replace("}", "{").split("{"))
            )
            names = [*(parameter.name for parameter in endpoint.parameters), *GENERAL]
            given = {name: rng.choice(strings) for name in rng.sample(names, min(len(names), 2))}
            given["wait"] = "1ms"
            target = f"{path}?{urlencode(given, errors='replace')}"
            before = INTERNAL_ERRORS.count
            async with asyncio.timeout(60):
                response = await consul.ask(endpoint.method, target, body_for(endpoint, rng))
            assert INTERNAL_ERRORS.count == before, (endpoint.method, target[:300], response.text[:300])
        assert (await consul.get("/v1/agent/self")).status == 200

    async def main() -> None:
        async with UnitCluster() as cluster:
            await ask_all(ConsulApi(cluster))

    with asyncio.Runner(loop_factory=SocketLoop) as runner:
        runner.run(main())
