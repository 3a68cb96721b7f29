"""A rejected file keeps its last accepted definitions when the agent restarts."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest

from coordd import limits
from coordd.errors import DiskFullError
from coordd.messages.check import CheckSpec
from coordd.messages.command import ServiceDefinition
from coordd_agent.services import persistence as persistence_module
from coordd_agent.services.persistence import Persistence
from coordd_agent.services.registrar import Change, Registrar
from coordd_agent.services.registrations import Registrations, register, set_maintenance
from coordd_agent.services.registry import Registry
from coordd_agent.services.services_files import read_files
from tests.unit.agent.support.tasks import running

WEB = 'service { name = "web", port = 80, token = "secret", check { id = "own", ttl = "10s" } }'
CHECK = 'check { id = "alive", service_id = "web", ttl = "10s" }'
BROKEN = "check {"


class Host:
    def __init__(self, directory: Path) -> None:
        self.services, self.data = directory / "services.d", directory / "data"
        self.saved = self.data / "accepted-files.json"
        self.services.mkdir()

    def write(self, **texts: str | None) -> None:
        """Write these files, or delete those whose text is None."""
        for name, text in texts.items():
            if text is None:
                (self.services / f"{name}.hcl").unlink()
            else:
                (self.services / f"{name}.hcl").write_text(text)

    @contextlib.asynccontextmanager
    async def started(self) -> AsyncIterator[Registrar]:
        with contextlib.closing(Persistence(self.data)) as persistence:
            run, self.registry = persistence.new_run(), Registry()
            registrar = Registrar(self.registry, persistence, self.services, read_files(self.services))
            persistence.begin_run(run)
            async with running(registrar.run()), asyncio.timeout(60):
                await registrar.change(lambda known: known)
                await persistence.save_run(run)
                yield registrar

    async def run(self, *changes: Change, **texts: str | None) -> Registrations:
        """Edit the files, start the agent, apply the changes, and stop it."""
        self.write(**texts)
        async with self.started() as registrar:
            for change in changes:
                await registrar.change(change)
        return self.registry.registered


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


@pytest.mark.parametrize("name", ["web", "check"])
@pytest.mark.parametrize("text", [BROKEN, "", 'service { name = "x", address = "0.0.0.0" }'])
async def test_rejected_file_keeps_its_definitions_across_restarts(host: Host, name: str, text: str) -> None:
    before = await host.run(partial(set_maintenance, service_id="web", reason="why"), web=WEB, check=CHECK)
    for _ in range(2):
        after = await host.run(**{name: text})
        assert (after, after.files.rejected) == (before, (str(host.services / f"{name}.hcl"),))


async def test_definitions_of_the_last_reload_are_kept(host: Host) -> None:
    await host.run(web=WEB)
    async with host.started() as registrar:
        host.write(web=WEB.replace("80", "81"))
        await registrar.reload()
    assert (await host.run(web=BROKEN)).services["web"].definition.port == 81


async def test_id_stays_with_its_file_across_a_restart(host: Host) -> None:
    before = await host.run(web=WEB)
    assert await host.run(a=WEB.replace("80", "81")) == before


async def test_kept_check_applies_to_a_service_that_registers_later(host: Host) -> None:
    await host.run(check=CHECK)
    web = partial(register, definition=ServiceDefinition("web", "web"))
    assert list((await host.run(web, check=BROKEN)).checks) == ["alive"]
    assert list((await host.run()).checks) == ["alive"]


@pytest.mark.parametrize("text", [BROKEN, None, 'service { name = "db" }'])
async def test_saved_definitions_do_not_replace_a_requests_service(host: Host, text: str | None) -> None:
    await host.run(partial(register, definition=ServiceDefinition("web", "web", port=81), as_consul=True), web=WEB)
    after = await host.run(web=text)
    assert (after.services["web"].definition.port, after.checks) == (81, {})


async def test_kept_standalone_check_applies_to_a_requests_service(host: Host) -> None:
    await host.run(partial(register, definition=ServiceDefinition("web", "web"), as_consul=True), web=f"{WEB}\n{CHECK}")
    assert list((await host.run(web=BROKEN)).checks) == ["alive"]


async def test_file_name_that_is_not_utf_8_does_not_affect_other_files(host: Host) -> None:
    await host.run(**{"web": WEB, "\udcff": CHECK})
    assert list((await host.run(web=BROKEN)).services) == ["web"]


async def test_deleted_file_does_not_return(host: Host) -> None:
    await host.run(web=WEB, check=CHECK)
    after = await host.run(web=None, check=BROKEN)
    assert (after.services, after.checks) == ({}, {})
    assert b"secret" not in host.saved.read_bytes()
    assert not (await host.run(web=BROKEN)).services


async def test_saved_definitions_are_ignored_after_a_run_of_an_earlier_release(host: Host) -> None:
    await host.run(web=WEB)
    with contextlib.closing(Persistence(host.data)) as earlier:
        await earlier.save_run(earlier.new_run())
    assert not (await host.run(web=BROKEN)).services


async def test_saved_definitions_are_private_and_bounded(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "AGENT_STATE_FILE", limits.AGENT_STATE_FILE._replace(size=1500))
    await host.run(a=f'check {{ id = "large", ttl = "10s", notes = "{"x" * 1500}" }}', web=WEB)
    assert (host.saved.stat().st_mode & 0o777, host.saved.stat().st_size <= 1500) == (0o600, True)
    assert list((await host.run(a=BROKEN, web=BROKEN)).checks) == ["own"]


@pytest.mark.parametrize("content", [b"", b"{", b"\xff", b'{"runs": [], "contents": [1]}'])
async def test_agent_starts_with_damaged_saved_definitions(host: Host, content: bytes) -> None:
    before = await host.run(web=WEB)
    host.saved.write_bytes(content)
    assert await host.run() == await host.run(web=BROKEN) == before


async def test_reload_succeeds_on_a_full_disk(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(path: Path, content: bytes) -> None:
        raise DiskFullError("full")

    async with host.started() as registrar:
        monkeypatch.setattr(persistence_module, "write_durably", fail)
        host.write(web=WEB)
        await registrar.reload()
        assert list(host.registry.services) == ["web"]
        assert (host.data / "disk-reserve").exists()


API = partial(register, definition=ServiceDefinition("api", "api"), specs=[CheckSpec(id="own", ttl_ms=10_000)])


async def test_file_that_adds_the_check_id_of_a_request_is_rejected(host: Host) -> None:
    before = await host.run(API, web=WEB.replace('"own"', '"other"'))
    expected = {str(host.services / "web.hcl"): "check id own is in use by service api too"}
    async with host.started() as registrar:
        host.write(web=WEB)
        await registrar.reload()
        assert (registrar.file_errors, host.registry.registered) == (expected, before)
    assert await host.run() == before


async def test_check_id_of_a_request_rejects_no_file_after_an_upgrade(host: Host) -> None:
    await host.run(API)
    assert (await host.run(web=WEB)).services.keys() == {"api", "web"}
