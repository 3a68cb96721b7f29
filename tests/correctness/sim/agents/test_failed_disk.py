"""With a full or failed disk, an agent still withdraws instances."""

import asyncio
from pathlib import Path

import pytest

from coordd.errors import DiskFullError, StorageError
from coordd_agent.services import persistence
from coordd_agent.services.store import write_durably, write_to_spare
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost

pytestmark = pytest.mark.slow


class Disk:
    error: type[StorageError] | None = None
    frees_reserve = False
    """Whether the spare files can be written, and deleting the reserve makes room."""

    def write(self, path: Path, content: bytes) -> None:
        if self.error is not None and (not self.frees_reserve or path.with_name("disk-reserve").exists()):
            raise self.error(f"{path} can't be written")
        write_durably(path, content)

    def write_to_spare(self, path: Path, content: bytes) -> None:
        if not self.frees_reserve:
            raise DiskFullError(f"{path} can't be written")
        write_to_spare(path, content)


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Disk:
    disk = Disk()
    monkeypatch.setattr(persistence, "write_durably", disk.write)
    monkeypatch.setattr(persistence, "write_to_spare", disk.write_to_spare)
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
    disk.error, disk.frees_reserve = error, error is DiskFullError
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


async def test_deregistrations_on_a_full_disk_are_saved_in_the_reserve(cluster: SimulatedCluster, disk: Disk) -> None:
    host = await cluster.start_agent()
    for name in ("web", "db", "stays"):
        await put(host, "register", {"Name": name})
    disk.error, disk.frees_reserve = DiskFullError, True
    for name in ("web", "db"):
        assert await put(host, f"deregister/{name}") == 200
        assert await put(host, "register", {"Name": "new"}) == 500
        await host.kill()
        await host.start()
    assert await services(host) == {"stays"}


@pytest.mark.parametrize("has_reserve", [True, False])
async def test_agent_that_started_on_a_full_disk_keeps_its_sessions(
    cluster: SimulatedCluster, disk: Disk, has_reserve: bool
) -> None:
    host = await cluster.start_agent()
    session = (await host.http("PUT", "/v1/session/create", {})).json["ID"]
    assert (host.settings.data_dir / "disk-reserve").stat().st_size > 0
    disk.error, disk.frees_reserve = DiskFullError, has_reserve
    for _ in range(2):
        await host.kill()
        await host.start()
        await asyncio.sleep(2)
        disk.error = DiskFullError if has_reserve else None
        await asyncio.sleep(15)
    assert (await host.http("GET", f"/v1/session/info/{session}")).json
