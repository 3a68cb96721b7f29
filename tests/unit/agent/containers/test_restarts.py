"""`services restart` and `maintenance off` wait for a container's HEALTHCHECK, even if the engine is slow."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any, cast

import pytest

from coordd.client import request_types
from coordd.errors import ConflictError
from coordd.messages.client import Body
from coordd.messages.local import ListLocalChecks, LocalBody, PollChecks, SetMaintenance
from coordd.messages.results import RestartProgress
from coordd_agent.settings import ContainerSettings
from coordd_cli.services import rolling_restart
from coordd_cli.services.rolling_restart import Options, RestartError
from tests.compat.engines.replay import Replay, state_of
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost

pytestmark = pytest.mark.slow

INSPECTION_S = 1.5


class Caller:
    """coordctl, whose command restarts the container `db1`. The container is then starting."""

    def __init__(self, engine: Replay, host: SimulatedHost) -> None:
        self.engine, self.host = engine, host
        self.warnings: list[str] = []
        self.boot_s = 1e6
        self.id = ""
        self._client = host.client()

    async def run_container(self, title: str) -> None:
        self.engine.settle([])
        self.engine.put(state_of(self.engine.recording, title, "db1"))
        await asyncio.sleep(15)
        (self.id,) = self.host.agent._registry.services

    async def restart(self, observe_s: float) -> None:
        options = Options(self.id, "run", drain_s=0, within_s=10, min_healthy=0, observe_s=observe_s)
        await rolling_restart.restart(self, self, options)

    async def send(self, body: LocalBody) -> Any:
        return await self._client.ask(request_types.request(cast(Body, body), 5.0))

    async def ask(self, request: LocalBody) -> RestartProgress:
        return cast(RestartProgress, (await self.send(request)).value)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def show(self, text: str) -> None: ...

    def count_down(self, label: str, seconds: float) -> None: ...

    def warn(self, text: str) -> None:
        self.warnings.append(text)

    def start(self) -> None:
        self.engine.delay_s = lambda path: INSPECTION_S
        self.engine.put(state_of(self.engine.recording, "not yet healthy", "db1"))
        healthy = state_of(self.engine.recording, "healthy", "db1")
        asyncio.get_running_loop().call_later(self.boot_s, self.engine.put, healthy)

    async def wait(self, seconds: float) -> int:
        return 0


@pytest.fixture
async def caller(virtual_time: None, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Caller]:
    engine = Replay("podman")
    monkeypatch.setattr(asyncio, "open_unix_connection", engine.connect)
    async with SimulatedCluster(1) as cluster:
        started = Caller(
            engine, await cluster.start_agent("h1", containers=ContainerSettings(socket="/run/engine.sock"))
        )
        await started.run_container("healthy")
        yield started


@pytest.mark.parametrize("observe_s", [0, 5])
async def test_restart_fails_if_the_container_does_not_become_healthy(caller: Caller, observe_s: float) -> None:
    with pytest.raises(RestartError, match="healthcheck to pass") as failure:
        await caller.restart(observe_s)
    assert failure.value.status == 124


@pytest.mark.parametrize("observe_s", [0, 5])
async def test_restart_succeeds_once_the_container_is_healthy(caller: Caller, observe_s: float) -> None:
    clock, caller.boot_s = asyncio.get_running_loop().time, 4
    began_at = clock()
    await caller.restart(observe_s)
    assert (clock() - began_at >= 4 + observe_s, caller.warnings) == (True, [])


async def test_container_without_a_healthcheck_is_refused(caller: Caller) -> None:
    await caller.run_container("replaced by one without checks")
    with pytest.raises(ConflictError, match="has no check"):
        await caller.restart(5)


async def test_end_of_maintenance_waits_for_an_inspection(caller: Caller) -> None:
    await caller.send(SetMaintenance(caller.id, "deploy"))
    caller.start()
    for refresh in (True, False):
        await rolling_restart.repeat(caller, PollChecks(caller.id, refresh, accepts_failure=True), float("inf"))
    checks = (await caller.send(ListLocalChecks(caller.id))).value.checks
    assert [info.check.status for info in checks if info.check.id.endswith("healthcheck")] == ["critical"]


async def test_end_of_maintenance_does_not_wait_for_an_engine_that_is_down(caller: Caller) -> None:
    await caller.send(SetMaintenance(caller.id, "deploy"))
    caller.engine.is_up = False
    await asyncio.sleep(15)
    for refresh in (True, False):
        assert (await caller.ask(PollChecks(caller.id, refresh, accepts_failure=True))).state == "done"
