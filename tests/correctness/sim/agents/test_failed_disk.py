"""With a full or failed disk, an agent still withdraws instances."""

import asyncio
from pathlib import Path

import pytest

from coordd.errors import DiskFullError, StorageError
from coordd_agent.services import persistence
from coordd_agent.services.store import write_durably
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost

pytestmark = pytest.mark.slow


class Disk:
    error: type[StorageError] | None = None

    def write(self, path: Path, content: bytes) -> None:
        if self.error is not None:
            raise self.error(f"{path} can't be written")
        write_durably(path, content)


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Disk:
    disk = Disk()
    monkeypatch.setattr(persistence, "write_durably", disk.write)
    return disk


async def put(host: SimulatedHost, target: str, body: object = b"") -> int:
    return (await host.http("PUT", f"/v1/agent/service/{target}", body)).status


async def services(host: SimulatedHost) -> set[str]:
    return set((await host.http("GET", "/v1/agent/services")).json)


@pytest.mark.parametrize("error", [DiskFullError, StorageError])
async def test_only_withdrawals_take_effect(cluster: SimulatedCluster, disk: Disk, error: type[StorageError]) -> None:
    host, other = await cluster.start_agent("h1"), await cluster.start_agent("h2")
    for name in ("web", "db"):
        await put(host, "register", {"Name": name})
        assert await other.resolve(f"{name}.service.consul")
    disk.error = error
    together = put(host, "register", {"Name": "new"}), put(host, "deregister/web"), put(host, "maintenance/db?enable=1")
    assert await asyncio.gather(*together) == [500, 200, 200]
    assert await put(host, "maintenance/db?enable=0") == 500
    await asyncio.sleep(1)
    assert [await other.resolve(f"{name}.service.consul") for name in ("web", "db", "new")] == [[], [], []]


@pytest.mark.parametrize(("recovers", "left"), [(True, set()), (False, {"web"})])
async def test_deregistration_survives_a_restart_once_saved(
    cluster: SimulatedCluster, disk: Disk, recovers: bool, left: set[str]
) -> None:
    host = await cluster.start_agent()
    await put(host, "register", {"Name": "web"})
    disk.error = DiskFullError
    assert await put(host, "deregister/web") == 200
    await asyncio.sleep(6)
    disk.error = None if recovers else DiskFullError
    await asyncio.sleep(6)
    await host.kill()
    await host.start()
    assert await services(host) == left
