"""The contract of `Service` in several processes, with real agents on virtual time."""

import asyncio
import contextlib
import dataclasses
import logging
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, cast

import pytest

from coordd.client import AsyncService, request_types
from coordd.errors import DeniedError, DiskFullError, InvalidError, NotFoundError, OutcomeUnknownError
from coordd.messages.client import Body
from coordd.messages.command import ServiceDefinition
from coordd.messages.local import (
    CheckSpec,
    DeregisterService,
    LocalBody,
    RegisterService,
    SetMaintenance,
    UpdateTtlCheck,
)
from coordd.messages.query import Health, ServiceHealth
from coordd_agent.checks import http as http_check
from coordd_agent.checks.schedule import Outcome
from coordd_agent.services import persistence, registrations
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost

pytestmark = pytest.mark.slow

TTL = 6.0
ID, CHECK = "web-80", "service:web-80"
WEB = ServiceDefinition(ID, "web", port=80)
OLD_LIBRARY = RegisterService(WEB, (CheckSpec(id=CHECK, ttl_ms=int(TTL * 1000), status="passing"),))


class Process:
    def __init__(self, host: SimulatedHost, token: str, options: dict[str, Any]) -> None:
        self.client = host.client(token)
        self.service = AsyncService(self.client, "web", **{"port": 80, "ttl": TTL, **options})

    async def leave(self) -> None:
        await self.service.__aexit__(None, None, None)

    async def kill(self) -> None:
        self.client.close()
        await self.leave()


class Application:
    def __init__(self, cluster: SimulatedCluster, host: SimulatedHost) -> None:
        self.cluster, self.host = cluster, host
        self.processes: list[Process] = []
        self._reader, self._operator = cluster.client(), host.client()

    async def start(self, token: str = "", **options: Any) -> Process:
        process = Process(self.host, token, options)
        self.processes.append(process)
        await process.service.__aenter__()
        return process

    async def send(self, body: LocalBody, token: str = "") -> None:
        client = self.host.client(token) if token else self._operator
        await client.ask(request_types.request(cast(Body, body)))

    async def _read(self) -> tuple[int, Health]:
        self._reader.token = self.cluster.token
        result = await self._reader.read(ServiceHealth("web"))
        assert isinstance(result.value, Health)
        return result.index, result.value

    async def status(self) -> str:
        """Return the instance's status in the catalog, or "gone"."""
        return next((entry.status for entry in (await self._read())[1].entries), "gone")

    async def tags(self) -> tuple[str, ...]:
        return (await self._read())[1].entries[0].service.service.tags

    @contextlib.asynccontextmanager
    async def unchanged(self) -> AsyncIterator[None]:
        """Require that the instance does not change in the catalog, however briefly."""
        before = await self._read()
        yield
        assert await self._read() == before


@pytest.fixture
async def app(cluster: SimulatedCluster) -> AsyncIterator[Application]:
    application = Application(cluster, await cluster.start_agent())
    yield application
    for process in application.processes:
        await process.kill()


async def test_instance_stays_until_its_last_process_leaves(app: Application) -> None:
    first = await app.start()
    async with app.unchanged():
        second, third = await asyncio.gather(app.start(), app.start())
        await first.leave()
        await asyncio.sleep(2 * TTL)
        await third.leave()
    assert await app.host.resolve("web.service.consul")
    await second.leave()
    assert await app.status() == "gone"


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_failed_start_leaves_no_holder(
    app: Application, monkeypatch: pytest.MonkeyPatch, is_cancelled: bool, is_shared: bool
) -> None:
    first = await app.start() if is_shared else None
    client = app.host.client()
    ask = client.ask

    async def lose_reply(request: Any) -> Any:
        reply = await ask(request)
        if isinstance(request.body, RegisterService):
            await asyncio.sleep(TTL / 3 if is_cancelled else 0)
            raise OutcomeUnknownError("the reply was lost")
        return reply

    monkeypatch.setattr(client, "ask", lose_reply)
    with pytest.raises(TimeoutError if is_cancelled else OutcomeUnknownError):
        await asyncio.wait_for(AsyncService(client, "web", port=80, ttl=600).start(), 1)
    if first is not None:
        assert await app.status() == "passing"
        await first.leave()
    assert await app.status() == "gone"


async def test_second_address_for_one_instance_is_reported(app: Application, caplog: pytest.LogCaptureFixture) -> None:
    await app.start(address="10.0.0.1")
    await app.start(address="10.0.0.1", tags=["new"])
    other = await app.start(address="10.0.0.2")
    await other.leave()
    await asyncio.sleep(TTL)  # the first address is registered again
    (warning,) = (message for message in caplog.messages if "its own id" in message)
    assert "'10.0.0.1'" in warning


async def test_instance_fails_when_its_last_process_is_killed(app: Application) -> None:
    first, second = await app.start(), await app.start()
    async with app.unchanged():
        await first.kill()
        await asyncio.sleep(2 * TTL)
    await second.kill()
    await asyncio.sleep(TTL + 0.1)
    assert await app.status() == "critical"
    await app.start()
    assert await app.status() == "passing"


@pytest.mark.parametrize("restart", [False, True])
async def test_process_that_was_killed_long_ago_does_not_keep_the_instance(app: Application, restart: bool) -> None:
    first, second = await app.start(), await app.start()
    await first.kill()
    await asyncio.sleep(2 * TTL)
    if restart:
        await app.host.stop()
        await app.host.start()
    await second.leave()
    assert await app.status() == "gone"


async def test_instance_fails_by_the_ttl_of_the_killed_process_after_the_other_has_left(app: Application) -> None:
    first, second = await app.start(), await app.start(ttl=600)
    await first.kill()
    await second.leave()
    await asyncio.sleep(TTL + 0.1)
    assert await app.status() == "critical"


async def test_renewals_write_neither_the_log_nor_the_registrations(app: Application) -> None:
    await asyncio.gather(app.start(), app.start())
    saved = app.host.settings.data_dir / "services.json"
    written_at, applied = saved.stat().st_mtime_ns, app.cluster.leader.machine.applied
    await asyncio.sleep(2 * TTL)  # twelve renewals
    assert saved.stat().st_mtime_ns == written_at
    assert app.cluster.leader.machine.applied - applied <= 2  # the leader's periodic entries


@pytest.mark.parametrize("end", ["overlap", "leave", "leave and restart the agent", "kill"])
async def test_maintenance_survives_a_restart_of_the_application(
    app: Application, end: str, caplog: pytest.LogCaptureFixture
) -> None:
    old = await app.start()
    await app.send(SetMaintenance(ID, "drained"))
    if end == "kill":
        await old.kill()
        await asyncio.sleep(TTL + 70)
    elif end != "overlap":
        await old.leave()
    if end.endswith("agent"):
        await app.host.kill()
        await app.host.start()
    assert await app.status() == ("critical" if end == "overlap" else "gone")
    assert "maintenance off" not in caplog.text
    await app.start(tags=["v2"])
    assert caplog.text.count(f"`coordctl services maintenance off {ID}`") == 1
    await old.leave()
    assert await app.status() == "critical"
    await app.send(SetMaintenance(ID))
    assert await app.status() == "passing"


@pytest.mark.parametrize("request_", [SetMaintenance(ID), DeregisterService(ID, force=True)])
async def test_kept_maintenance_is_ended_only_with_permission(app: Application, request_: LocalBody) -> None:
    old = await app.start()
    await app.send(SetMaintenance(ID, "drained"))
    await old.leave()
    await app.cluster.enable_acls()
    await app.cluster.put_token("web", {"service": {"web": "write"}})
    await app.cluster.put_token("other", {"service": {"other": "write"}, "node_prefix": {"": "write"}})
    await asyncio.sleep(1)
    with pytest.raises(NotFoundError):
        await app.send(request_, "other")
    with pytest.raises(DeniedError):  # its own maintenance would replace the kept one
        await app.send(RegisterService(ServiceDefinition(ID, "other")), "other")
    await app.send(request_, "web")
    await app.start("web")
    assert app.host.agent._registry.registered.maintenance == {}


async def test_holders_are_authorized_like_the_registration(app: Application) -> None:
    await app.cluster.enable_acls()
    await app.cluster.put_token("reader", {"service": {"web": "read"}})
    await asyncio.sleep(1)
    await app.start()
    (holder,) = app.host.agent._registry.services[ID].holders
    for body in (UpdateTtlCheck(CHECK, "passing", holder=holder), DeregisterService(ID, holder)):
        with pytest.raises(DeniedError):
            await app.send(body, "reader")
    with pytest.raises(DeniedError):
        await app.start("reader", wait_for_agent=False)


async def test_newest_living_process_defines_the_instance(app: Application) -> None:
    await app.start(tags=["v1"], ttl=4 * TTL)
    new = await app.start(tags=["v2"], ttl=1)
    assert await app.tags() == ("v2",)
    async with app.unchanged():
        await asyncio.sleep(2 * TTL)
    await new.kill()
    for _ in range(20):
        await asyncio.sleep(0.5)
        assert await app.status() == "passing"
    assert await app.tags() == ("v1",)


async def test_old_process_that_registers_again_keeps_the_newer_definition(app: Application) -> None:
    await app.start(tags=["v1"])
    await asyncio.sleep(0.1)
    await app.send(DeregisterService(ID, force=True))
    assert await app.status() == "gone"
    new = await app.start(tags=["v2"])
    async with app.unchanged():
        await asyncio.sleep(TTL)
    await new.leave()
    assert await app.status() == "passing"


async def test_holders_survive_a_restart_of_the_agent(app: Application) -> None:
    first, second = await app.start(ttl=600), await app.start(ttl=600)
    await app.host.kill()
    await app.host.start()
    await first.leave()
    assert await app.status() == "passing"
    await second.leave()
    assert await app.status() == "gone"


async def test_instance_returns_soon_after_an_outage_longer_than_the_ttl(
    app: Application, caplog: pytest.LogCaptureFixture
) -> None:
    old, new = await app.start(tags=["v1"], ttl=30), await app.start(tags=["v2"], ttl=30)
    await asyncio.sleep(2)
    await app.host.kill()
    with caplog.at_level(logging.WARNING, "coordd.client"):
        await asyncio.sleep(41)
    assert old.service.error is not None
    assert "service 'web-80' failed" in caplog.text
    await app.host.start()
    await asyncio.sleep(2)
    assert (await app.status(), await app.tags(), new.service.error) == ("passing", ("v2",), None)


async def test_process_that_has_not_renewed_since_an_outage_keeps_its_definition(app: Application) -> None:
    old, new = await app.start(tags=["v1"]), await app.start(tags=["v2"])
    await asyncio.sleep(2)
    await app.host.kill()
    await new.kill()
    await asyncio.sleep(2 * TTL)
    await app.host.start()
    await asyncio.sleep(3)
    assert (await app.status(), await app.tags()) == ("passing", ("v2",))
    await old.leave()
    await asyncio.sleep(0.1)
    assert await app.status() == "critical"


async def test_instance_fails_if_its_last_process_left_while_the_agent_was_down(app: Application) -> None:
    process = await app.start(ttl=30)
    await asyncio.sleep(2)
    await app.host.kill()
    await process.leave()
    assert process.service.error is not None
    await app.host.start()
    await asyncio.sleep(19)
    assert await app.status() == "critical"


async def test_block_is_entered_while_the_agent_is_down(app: Application) -> None:
    await app.host.stop()
    began = time.monotonic()
    process, brief = await app.start(wait_for_agent=False, ttl=600), await app.start(wait_for_agent=False)
    await brief.leave()
    assert time.monotonic() - began < 3  # virtual time
    assert process.service.error is not None
    await asyncio.sleep(20)
    await app.host.start()
    await asyncio.sleep(2)
    assert (await app.status(), process.service.error) == ("passing", None)
    await process.leave()
    assert await app.status() == "gone"


async def test_invalid_service_raises_without_waiting_for_the_agent(app: Application) -> None:
    with pytest.raises(InvalidError, match="port"):
        await app.start(wait_for_agent=False, port=70_000)


async def test_workers_of_an_older_library_leave_without_removing_the_instance(app: Application) -> None:
    await app.send(OLD_LIBRARY)
    new = await app.start()
    async with app.unchanged():
        for _ in range(3):
            await app.send(DeregisterService(ID))
    await new.leave()
    assert await app.status() == "gone"


async def test_older_library_keeps_the_instance_after_the_last_holder(app: Application) -> None:
    new = await app.start()
    await app.send(OLD_LIBRARY)
    async with app.unchanged():
        for _ in range(4):
            await asyncio.sleep(TTL / 3)
            await app.send(UpdateTtlCheck(CHECK, "passing"))
        await new.leave()
        await asyncio.sleep(TTL / 3)
    await app.send(DeregisterService(ID))
    assert await app.status() == "gone"


async def test_operator_deregisters_a_held_instance_until_the_next_renewal(app: Application) -> None:
    await app.start()
    for body in (DeregisterService(ID), DeregisterService(ID, force=True)):
        await app.send(body)
        assert await app.status() == "gone"
        await asyncio.sleep(TTL / 3 + 0.1)
        assert await app.status() == "passing"


async def test_leaving_spares_a_registration_that_has_replaced_the_instance(app: Application) -> None:
    process = await app.start()
    await app.send(RegisterService(WEB))
    await process.leave()
    assert await app.status() == "passing"


async def test_registration_in_flight_does_not_outlive_the_block(app: Application) -> None:
    process = await app.start()
    ask, is_sending = process.client.ask, asyncio.Event()

    async def delayed(wanted: Any) -> Any:
        if isinstance(wanted.body, RegisterService):
            is_sending.set()
            await asyncio.sleep(0.5)
        return await ask(wanted)

    process.client.ask = delayed
    await app.send(DeregisterService(ID, force=True))
    await is_sending.wait()
    await process.leave()
    process.client.ask = ask
    assert not [task for task in asyncio.all_tasks() if task.get_name() == "coordd-kept"]
    await asyncio.sleep(1)
    assert await app.status() == "gone"


async def test_each_block_of_one_object_is_a_holder(app: Application) -> None:
    process = await app.start()
    async with process.service:
        pass
    assert await app.status() == "passing"
    await process.leave()
    async with process.service:
        await asyncio.sleep(2 * TTL)
        assert await app.status() == "passing"
    assert await app.status() == "gone"


async def test_workers_are_replaced_while_the_disk_is_full(app: Application, monkeypatch: pytest.MonkeyPatch) -> None:
    def write(path: Path, content: bytes) -> None:
        raise DiskFullError(f"{path} can't be written")

    old = await app.start()
    monkeypatch.setattr(persistence, "write_durably", write)
    async with app.unchanged():
        new = await app.start()
        await old.leave()
    await new.leave()
    assert await app.status() == "gone"


async def test_kept_maintenance_is_not_evicted_by_another_service(
    app: Application, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registrations, "MAX_SERVICES", 3)
    for name, service_id in [("web", ID), *(("job", f"job-{number}") for number in range(4))]:
        async with AsyncService(app.host.client(), name, id=service_id):
            await app.send(SetMaintenance(service_id, "drained"))
    assert list(app.host.agent._registry.registered.kept_maintenance) == [ID, "job-2", "job-3"]


async def test_refused_renewal_does_not_make_the_instance_pass(app: Application) -> None:
    await (await app.start()).kill()
    await asyncio.sleep(TTL + 0.1)
    with pytest.raises(NotFoundError):
        await app.send(UpdateTtlCheck(CHECK, "passing", holder="has-left"))
    await asyncio.sleep(1)
    assert await app.status() == "critical"


async def test_killed_process_does_not_keep_an_instance_whose_check_was_removed(app: Application) -> None:
    first, second = await app.start(), await app.start()
    await first.kill()
    await asyncio.sleep(2 * TTL)
    await app.host.agent._registrar.change(lambda known: registrations.remove_check(known, CHECK))
    await second.leave()
    assert await app.status() == "gone"


async def test_killed_process_does_not_pass_a_check_that_is_registered_again(app: Application) -> None:
    await (await app.start()).kill()
    await asyncio.sleep(2 * TTL)
    await app.host.agent._registrar.change(lambda known: registrations.remove_check(known, CHECK))
    await app.send(RegisterService(WEB, (CheckSpec(id=CHECK, ttl_ms=60_000, status="critical"),)))
    assert await app.status() == "critical"


# --- with an HTTP check -----------------------------------------------------------------------------------------------

HEALTH = "http://198.51.100.1:80/health"
SOON_S = 3.0


@pytest.fixture
def serving(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Return the URLs whose HTTP checks pass."""
    urls: set[str] = set()

    async def probe(spec: CheckSpec, _: object) -> Outcome:
        return Outcome("passing" if spec.http in urls else "critical", "")

    monkeypatch.setattr(http_check, "http", probe)
    return urls


async def test_http_check_decides_about_dns_and_never_deregisters(app: Application, serving: set[str]) -> None:
    serving.add("http://127.0.0.1:80/health")
    await app.start(http="/health")
    for _ in range(2):
        await asyncio.sleep(SOON_S)
        async with app.unchanged():
            await asyncio.sleep(200)
        assert (await app.status(), await app.host.resolve("web.service.coord")) == ("critical", [])
        serving.add(HEALTH)
        await asyncio.sleep(SOON_S)
        assert await app.host.resolve("web.service.coord") == ["198.51.100.1"]
        serving.remove(HEALTH)


@pytest.mark.parametrize("status", ["passing", "critical"])
async def test_http_check_keeps_its_status_for_new_workers_and_a_restarted_agent(
    app: Application, serving: set[str], status: str
) -> None:
    serving.update([HEALTH] if status == "passing" else [])
    first = await app.start(http="/health")
    await asyncio.sleep(SOON_S)
    async with app.unchanged():
        await app.start(http="/health")
        await first.leave()
        await asyncio.sleep(TTL)
    await app.start(http="/health", tags=["v2"])
    assert (await app.status(), await app.tags()) == (status, ("v2",))
    await app.host.kill()
    await app.host.start()
    for _ in range(20):
        assert await app.status() == status
        await asyncio.sleep(0.5)
    serving ^= {HEALTH}
    await asyncio.sleep(SOON_S)
    assert await app.status() != status


@pytest.mark.parametrize(("address", "host"), [("10.0.0.9",) * 2, ("fd00::9", "[fd00::9]"), ("web.example",) * 2])
async def test_http_check_uses_the_address_of_the_instance(
    app: Application, serving: set[str], address: str, host: str
) -> None:
    serving.add(f"http://{host}:80/health?full=1")
    await app.start(http="/health?full=1", address=address)
    await asyncio.sleep(SOON_S)
    assert await app.status() == "passing"


async def test_http_check_follows_the_address_of_the_node(app: Application, serving: set[str]) -> None:
    await app.start(http="/health")
    await app.host.stop()
    app.host.settings = dataclasses.replace(app.host.settings, address="198.51.100.77")
    await app.host.start()
    serving.add("http://198.51.100.77:80/health")
    await asyncio.sleep(30 + TTL + SOON_S)
    assert await app.status() == "passing"
