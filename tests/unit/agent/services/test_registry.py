"""The registry's check results across restarts and changes, and the registrar's logging and reaping."""

import asyncio
import logging
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from coordd import limits
from coordd.errors import BusyError, InvalidError, NotFoundError, StorageError
from coordd.messages.check import CheckSpec
from coordd.messages.command import ServiceDefinition
from coordd_agent.services import check_log
from coordd_agent.services import registrar as registrar_module
from coordd_agent.services.file_definitions import apply_files
from coordd_agent.services.persistence import Persistence
from coordd_agent.services.registrar import MAX_LINES, Change, CriticalServices, Registrar
from coordd_agent.services.registrations import (
    FileContent,
    Registrations,
    ServiceWithChecks,
    deregister,
    from_bytes,
    register,
    set_maintenance,
)
from coordd_agent.services.registry import CheckState, Registry, catalog_check
from coordd_agent.services.services_files import Files
from tests.support.waiting import eventually
from tests.unit.agent.support.registry import MemoryRegistrar, put_service
from tests.unit.agent.support.tasks import running

WEB = ServiceDefinition("web", "web", port=80)
TCP = CheckSpec(tcp="127.0.0.1:80")
TTL = CheckSpec(ttl_ms=60_000)


def test_result_survives_a_change_of_its_check() -> None:
    """A healthy service must not leave DNS because its check's interval was edited."""
    registry = Registry()
    put_service(registry, WEB, [TCP, TTL])
    registry.report("service:web", "passing", "fine")
    put_service(registry, WEB, [CheckSpec(http="http://127.0.0.1/"), TTL])
    assert registry.checks["service:web"].status == "passing"
    assert registry.checks["service:web"].spec.http
    assert registry.checks["service:web:2"].status == "critical"
    put_service(registry, WEB, [TCP, CheckSpec(ttl_ms=1_000, status="warning")])
    assert registry.checks["service:web:2"].status == "warning"


async def test_flapping_check_is_logged_at_a_limited_rate(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level(logging.INFO, check_log.log.name)
    monkeypatch.setattr(check_log, "WINDOW_S", 0.0)
    registry = Registry(on_status=check_log.CheckLog().changed)
    put_service(registry, WEB, [TCP, TTL])
    registry.report("service:web", "passing", "first")
    registry.report("service:web", "passing", "other output")
    assert not caplog.messages
    for _ in range(50):
        registry.report("service:web", "passing", "")
        registry.report("service:web", "critical", "two\nlines")
    registry.expire_ttl("service:web:2", "TTL expired")
    assert caplog.messages[check_log.MAX_LINES :] == ["check service:web:2 is now critical: 'TTL expired'"]
    await eventually(lambda: "is now critical, after 99 changes in 0 s: 'two\\nlines'" in caplog.text)
    registry.report("service:web", "passing", "fine")
    assert caplog.messages[-1] == "check service:web is now passing: 'fine'"


def test_changes_are_reported_once() -> None:
    notified: list[frozenset[str]] = []
    saved: list[bool] = []
    registry = Registry(notified.append, saved.append)
    put_service(registry, WEB, [TCP])
    registry.report("service:web", "passing", "fine")
    registry.report("service:web", "passing", "fine")
    registry.report("service:web", "passing", "another text")
    registry.report("gone", "passing", "fine")
    assert notified == [frozenset(), frozenset({"service:web"}), frozenset({"service:web"})]
    assert saved == [True], "outputs change at each run, and only the status matters after a restart"
    registry.report("service:web", "critical", "")
    assert saved == [True, False], "the first result is saved at once"


def test_first_result_is_saved_even_if_it_equals_the_initial_status() -> None:
    saved: list[bool] = []
    registry = Registry(on_result=saved.append)
    put_service(registry, WEB, [TCP])
    registry.report("service:web", "critical", "")
    assert saved == [True]
    assert registry.checks["service:web"].has_result


def test_results_outlive_a_restart() -> None:
    registry = Registry()
    put_service(registry, WEB, [TCP, TTL])
    registry.report("service:web", "passing", "fine")
    registry.report_ttl("service:web:2", "warning", "so so", wall_now=1000.0)
    saved = registry.saved_results()

    soon = Registry()
    soon.restore_results(saved, wall_now=1059.0)
    soon.adopt(registry.registered)
    assert (soon.checks["service:web"].status, soon.checks["service:web"].has_result) == ("passing", True)
    assert (soon.checks["service:web:2"].status, soon.checks["service:web:2"].output) == ("warning", "so so")

    late = Registry()
    late.restore_results(saved, wall_now=1061.0)
    late.adopt(registry.registered)
    assert late.checks["service:web:2"].status == "critical"


def test_ttl_reports_of_version_0_1_are_read() -> None:
    registry = Registry()
    saved = b'{"version": 1, "reports": {"service:web": {"status": "passing", "output": "", "expires_at": 9.0}}}'
    registry.restore_results(saved, wall_now=1.0)
    put_service(registry, WEB, [TTL])
    assert registry.checks["service:web"].status == "passing"


def test_ttl_report_requires_a_ttl_check() -> None:
    registry = Registry()
    put_service(registry, WEB, [TCP])
    with pytest.raises(InvalidError, match="not a TTL check"):
        registry.report_ttl("service:web", "passing", "", 0.0)
    with pytest.raises(NotFoundError, match="no check with id x"):
        registry.report_ttl("x", "passing", "", 0.0)


@pytest.mark.parametrize(
    ("spec", "shown"),
    [
        (TCP, ("tcp", "10000ms", "10000ms")),
        (TTL, ("ttl", "", "")),
        (CheckSpec(script=("docker", "exec", "c1", "true")), ("docker", "10000ms", "10000ms")),
        (CheckSpec(script=("docker", "ps")), ("script", "10000ms", "10000ms")),
    ],
)
def test_catalog_check_has_consuls_type_and_durations(spec: CheckSpec, shown: tuple[str, str, str]) -> None:
    check = catalog_check("c", CheckState(spec, "", "passing"))
    assert (check.type, check.interval, check.timeout) == shown


def test_maintenance_is_a_critical_check_in_the_catalog() -> None:
    registry = Registry()
    known = register(registry.registered, WEB)
    registry.adopt(set_maintenance(set_maintenance(known, "web", "moving"), "", "rebuilt"))
    checks = registry.catalog_checks()
    assert {(check.id, check.service_id, check.status, check.notes) for check in checks.values()} == {
        ("_service_maintenance:web", "web", "critical", "moving"),
        ("_node_maintenance", "", "critical", "rebuilt"),
    }
    registry.adopt(known)
    assert not registry.catalog_checks()


def test_unreadable_or_newer_results_are_refused() -> None:
    with pytest.raises(StorageError, match="can't be read"):
        Registry().restore_results(b"{", 0.0)
    with pytest.raises(StorageError, match="newer version"):
        Registry().restore_results(b'{"version": 99}', 0.0)


# --- log messages ---


def many(known: Registrations) -> Registrations:
    for number in range(MAX_LINES + 5):
        known = register(known, ServiceDefinition(f"s{number}", "s"))
    return known


async def test_each_change_of_a_service_is_logged_in_one_line(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    registrar = Registrar(Registry(), Persistence(tmp_path), None, Files([], {}))
    web = partial(register, definition=ServiceDefinition("web", "web"))
    async with running(registrar.run()):
        async with asyncio.timeout(60):
            for change in (web, web, partial(deregister, service_id="web"), many):
                await registrar.change(change)
    messages = [record.getMessage() for record in caplog.records]
    assert messages[:3] == ["service web registered", "service web deregistered", "service s0 registered"]
    assert messages[-1] == "5 more services registered or deregistered"
    assert len(messages) == 2 + MAX_LINES + 1


async def test_invalid_file_is_logged_at_each_reload(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "web.toml").touch()
    registrar = Registrar(Registry(), Persistence(tmp_path / "data"), tmp_path, Files([], {}))
    async with running(registrar.run()):
        for _ in range(2):
            await registrar.reload()
    messages = [record.getMessage() for record in caplog.records]
    assert len(messages) == 2
    assert all(f"{tmp_path / 'web.toml'}: is empty" in line for line in messages)


# --- the size of the saved registrations ---


async def test_change_that_exceeds_the_file_limit_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "AGENT_STATE_FILE", limits.AGENT_STATE_FILE._replace(size=8000))
    registry, persistence = Registry(), Persistence(tmp_path)
    registrar = Registrar(registry, persistence, None, Files([], {}))

    def put(key: str, size: int) -> Change:
        return partial(register, definition=ServiceDefinition(key, key), specs=[CheckSpec(udp="h:1", body="x" * size)])

    async with running(registrar.run()):
        changes = map(registrar.change, (put("a", 4000), put("b", 4000), put("c", 1)))
        results = await asyncio.gather(*changes, return_exceptions=True)
    assert [type(result) for result in results] == [type(None), BusyError, type(None)]
    assert from_bytes(persistence.registrations or b"").services.keys() == registry.services.keys() == {"a", "c"}


# --- deregistration of critical services ---


MINUTE = 60_000


def watched(*limits_ms: int) -> tuple[Registry, CriticalServices]:
    """Register a passing service s0, s1, … for each deregistration timeout."""
    registry = Registry()
    services = CriticalServices(registry, MemoryRegistrar(registry))
    for number, limit in enumerate(limits_ms):
        check = CheckSpec(tcp="h:1", deregister_critical_service_after_ms=limit, status="passing")
        put_service(registry, ServiceDefinition(f"s{number}", "s"), [check])
    return registry, services


def report(registry: Registry, services: CriticalServices, name: str, status: Any, now: float) -> None:
    registry.report(f"service:{name}", status, "")
    services.changed({f"service:{name}"}, now)


def test_service_is_due_after_its_critical_timeout() -> None:
    registry, services = watched(2 * MINUTE, 0, 1)
    for name in ("s0", "s1", "s2"):
        report(registry, services, name, "critical", 1000.0)
    assert services.due(1059.9) == {}
    assert services.due(1060.0) == {"s2": "service:s2"}, "the minimum is one minute"
    assert services.due(1120.0) == {"s0": "service:s0", "s2": "service:s2"}


def test_success_restarts_the_timer() -> None:
    registry, services = watched(MINUTE)
    report(registry, services, "s0", "critical", 1000.0)
    report(registry, services, "s0", "passing", 1050.0)
    report(registry, services, "s0", "critical", 1051.0)
    report(registry, services, "s0", "critical", 1100.0)
    assert services.due(1110.9) == {}
    assert services.due(1111.0)


async def test_service_is_deregistered_even_if_a_file_defines_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registrar_module, "MIN_CRITICAL_S", 0.05)
    monkeypatch.setattr(registrar_module, "REAP_INTERVAL_S", 0.01)
    registry, services = watched(1, 0)
    check = CheckSpec(tcp="h:1", deregister_critical_service_after_ms=1)
    file = FileContent("x.toml", (ServiceWithChecks(ServiceDefinition("db", "db"), (check,)),))
    registry.adopt(apply_files(registry.registered, [file])[0])
    registry.adopt(set_maintenance(registry.registered, "db", "new disk"))
    async with running(services.run()):
        await eventually(lambda: registry.services.keys() == {"s0", "s1"})
    registry.adopt(apply_files(registry.registered, [file])[0])
    assert "db" in registry.services, "the next reload defines it again"
    assert registry.registered.maintenance == {"db": "new disk"}


async def test_critical_service_registers_again_in_maintenance(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registrar_module, "MIN_CRITICAL_S", 0.05)
    monkeypatch.setattr(registrar_module, "REAP_INTERVAL_S", 0.01)
    registry, services = watched()
    put_service(registry, WEB, [CheckSpec(tcp="h:1", deregister_critical_service_after_ms=1)])
    registry.adopt(set_maintenance(registry.registered, "web", "new disk"))
    async with running(services.run()):
        await eventually(lambda: not registry.services)
    assert register(registry.registered, WEB).maintenance == {"web": "new disk"}
