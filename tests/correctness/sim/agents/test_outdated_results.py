"""A check's result from before a maintenance, or before the agent's restart, keeps no dead instance in DNS."""

import asyncio
from typing import Any, cast

import pytest

from coordd.client import request_types
from coordd.messages.client import Body
from coordd.messages.command import CheckStatus, ServiceDefinition
from coordd.messages.local import CheckSpec, ListLocalChecks, LocalBody, PollChecks, RegisterService, SetMaintenance
from coordd_agent.checks.schedule import FIRST_RESULT_S, Outcome
from coordd_agent.services import runner
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost

pytestmark = pytest.mark.slow


class App:
    def __init__(self, host: SimulatedHost) -> None:
        self.host = host
        self.result: CheckStatus = "passing"
        self.probes = 0

    async def probe(self, *_: object) -> Outcome:
        self.probes += 1
        return Outcome(self.result, "")

    async def send(self, body: LocalBody, token: str = "") -> Any:
        return await self.host.client(token).ask(request_types.request(cast(Body, body), 5.0))

    async def register(self, result: CheckStatus, **settings: Any) -> None:
        """Register the service with one check, and wait until that has the status `result`."""
        self.result = result
        check = CheckSpec(tcp="127.0.0.1:80", interval_ms=20_000, **settings)
        await self.send(RegisterService(ServiceDefinition("web", "web"), (check,)))
        await asyncio.sleep(65)
        assert await self.status() == result

    async def status(self) -> str:
        checks = (await self.send(ListLocalChecks("web"))).value.checks
        return next(str(info.check.status) for info in checks if info.check.id == "service:web")

    async def settle(self, service_id: str = "web", token: str = "") -> float:
        """Poll as `maintenance off` does, and return the seconds that it took."""
        clock = asyncio.get_running_loop().time
        began_at = clock()
        async with asyncio.timeout(60):
            for refresh in (True, False):
                request = PollChecks(service_id, refresh, accepts_failure=True)
                while (await self.send(request, token)).value.state != "done":  # noqa: ASYNC110
                    await asyncio.sleep(0.5)
        return clock() - began_at


@pytest.fixture
async def app(cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch) -> App:
    await cluster.enable_acls()
    started = App(await cluster.start_agent("h1"))
    monkeypatch.setattr(runner, "probe_of", lambda kind: started.probe)
    return started


@pytest.mark.parametrize("loses_results", [False, True])
@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [("passing", "critical", "critical"), ("passing", "warning", "warning"), ("critical", "passing", "critical")],
)
async def test_first_result_after_a_restored_one_decides_if_it_is_worse(
    app: App, before: CheckStatus, after: CheckStatus, expected: str, loses_results: bool
) -> None:
    await app.register(before, failures_before_critical=3, success_before_passing=3)
    await app.host.kill()
    if loses_results:
        (app.host.settings.data_dir / "ttl-reports.json").unlink()
    app.result = after
    await app.host.start()
    await asyncio.sleep(FIRST_RESULT_S + 0.1)
    assert await app.status() == expected


async def test_threshold_applies_again_after_the_first_result(app: App) -> None:
    await app.register("passing", failures_before_critical=3)
    await app.host.kill()
    await app.host.start()
    await asyncio.sleep(FIRST_RESULT_S + 0.1)
    app.result, app.probes = "critical", 0
    await asyncio.sleep(25)
    assert (app.probes > 0, await app.status()) == (True, "passing")


@pytest.mark.parametrize("service_id", ["", "web"])
@pytest.mark.parametrize("before", ["passing", "warning"])
@pytest.mark.parametrize("after", ["passing", "warning", "critical"])
async def test_end_of_maintenance_waits_for_a_new_status(
    app: App, service_id: str, before: CheckStatus, after: CheckStatus
) -> None:
    await app.register(before, failures_before_critical=2)
    await app.send(SetMaintenance(service_id, "deploy"))
    app.result, app.probes = after, 0
    assert await app.settle(service_id) < 10
    assert (app.probes > 0, await app.status()) == (True, after)


async def test_end_of_maintenance_needs_only_the_permission_for_the_service(
    app: App, cluster: SimulatedCluster
) -> None:
    await cluster.put_token("web", {"service": {"web": "write"}})
    await app.register("passing")
    await app.send(SetMaintenance("web", "deploy"), "web")
    app.result = "critical"
    await app.settle(token="web")
    assert await app.status() == "critical"


async def test_end_of_maintenance_does_not_wait_for_a_ttl_check_or_without_maintenance(app: App) -> None:
    await app.register("passing")
    assert await app.settle() < 0.5
    await app.send(RegisterService(ServiceDefinition("job", "job"), (CheckSpec(ttl_ms=3_600_000, status="passing"),)))
    await app.send(SetMaintenance("job", "deploy"))
    assert await app.settle("job") < 0.5
