"""Cases in which discovery named a dead instance or dropped a live one, on simulated time."""

import asyncio
from collections.abc import Iterator
from functools import partial

import msgspec
import pytest

from coordd.messages.check import CheckSpec
from coordd.messages.command import CheckStatus, Deregister, ServiceDefinition
from coordd.messages.definition import worst_of
from coordd_agent.catalog.anti_entropy import STALL_S
from coordd_agent.catalog.batches import MAX_ITEMS
from coordd_agent.requests.local_requests import LocalRequests
from coordd_agent.services.persistence import RESULTS_FILE
from coordd_agent.services.registrar import REAP_INTERVAL_S
from coordd_agent.services.registrations import (
    FileContent,
    LocalCheck,
    ServiceWithChecks,
    add_check,
    register,
    remove_service,
)
from tests.correctness.sim.agents.loop import ITERATION_S
from tests.unit.agent.services.discovery_harness import DISK_S, SHOP, TTL, DiscoveryHarness, dead, put, started
from tests.unit.agent.support.registry import NODE

pytestmark = pytest.mark.slow


LOOP_S = 10 * ITERATION_S
"""The virtual time that a call takes if it waits for nothing."""
TCP = CheckSpec(id="tcp", tcp="h:1", interval_ms=2_000, deregister_critical_service_after_ms=60_000)


def reload(host: DiscoveryHarness, *services: ServiceWithChecks, checks: tuple[LocalCheck, ...] = ()) -> None:
    host.files["file"] = FileContent("file", services, checks)
    host.run(host.registrar.reload())
    host.wait(0.1)


def restart(host: DiscoveryHarness, down_s: float = 0.0) -> None:
    host.stop()
    host.wait(down_s)
    host.start()


def statuses(host: DiscoveryHarness) -> dict[str, str]:
    """Return the status of each instance in the catalog."""
    entry = host.entry()
    by_owner: dict[str, list[str]] = {}
    for info in entry.checks:
        by_owner.setdefault(info.check.service_id, []).append(info.check.status)
    ids = (info.service.id for info in entry.services)
    return {key: worst_of([*by_owner.get("", ()), *by_owner.get(key, ())]) for key in ids}


def record_statuses(host: DiscoveryHarness) -> list[dict[str, str]]:
    """Return a list that gets the statuses after each write."""
    history: list[dict[str, str]] = []
    host.after_write = lambda command: history.append(statuses(host))
    return history


# --- deregistration of critical services ------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["service", "service-alone", "check"])
def test_registering_again_restarts_the_deregistration_timer(host: DiscoveryHarness, how: str) -> None:
    put(host, TCP)
    host.wait(50)
    if how == "check":
        host.change(partial(add_check, spec=host.registry.checks["tcp"].spec, service_id="shop"))
    else:
        host.change(partial(register, definition=SHOP, specs=[TCP] * (how == "service"), keep_checks=True))
    host.wait(59)
    assert statuses(host) == {"shop": "critical"}
    host.wait(2 * REAP_INTERVAL_S)
    assert statuses(host) == {}


def test_reload_of_an_unchanged_file_restarts_the_deregistration_timer(host: DiscoveryHarness) -> None:
    for _ in range(2):
        reload(host, ServiceWithChecks(SHOP, (TCP,)))
        host.wait(50)
    assert statuses(host) == {"shop": "critical"}


def test_registration_that_is_being_saved_prevents_deregistration(host: DiscoveryHarness) -> None:
    put(host, TCP)
    host.wait(65 - host.now - DISK_S / 2)
    put(host, TCP, service=msgspec.structs.replace(SHOP, port=81))
    host.wait(1)
    assert statuses(host) == {"shop": "critical"}


def test_healthy_service_survives_the_loss_of_saved_results(host: DiscoveryHarness) -> None:
    host.health["tcp"] = "passing"
    put(host, TCP)
    host.wait(5)
    host.stop()
    del host.disk[RESULTS_FILE]
    host.start()
    host.wait(100)
    assert statuses(host) == {"shop": "passing"}


# --- results and restarts ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("report", [None, "passing", "critical"])
@pytest.mark.parametrize(("up_s", "down_s"), [(12, 0), (2, 10)])
def test_expired_ttl_check_stays_critical_after_restart(
    host: DiscoveryHarness, report: CheckStatus | None, up_s: int, down_s: int
) -> None:
    put(host, TTL)
    if report is not None:
        host.report("ttl", report)
    host.wait(up_s)
    history = record_statuses(host)
    restart(host, down_s)
    restart(host)
    assert {shown["shop"] for shown in history} == {"critical"}
    assert host.registry.checks["ttl"].output.startswith("TTL expired")
    host.report("ttl", "passing")
    host.wait(0.1)
    assert statuses(host) == {"shop": "passing"}


@pytest.mark.parametrize(
    ("after_s", "ttl_ms", "status"), [(6, 600_000, "passing"), (6, TTL.ttl_ms, "critical"), (12, 600_000, "critical")]
)
def test_only_a_longer_ttl_extends_an_unexpired_report(
    host: DiscoveryHarness, after_s: int, ttl_ms: int, status: str
) -> None:
    put(host, TTL)
    host.report("ttl", "passing")
    host.wait(after_s)
    put(host, msgspec.structs.replace(TTL, ttl_ms=ttl_ms))
    host.wait(6)
    assert statuses(host) == {"shop": status}
    restart(host)
    assert statuses(host) == {"shop": status}


def test_restart_does_not_extend_the_initial_ttl(host: DiscoveryHarness) -> None:
    put(host, TTL)
    host.wait(6)
    restart(host)
    assert statuses(host) == {"shop": "passing"}
    host.wait(5)
    assert statuses(host) == {"shop": "critical"}


def test_expired_ttl_check_stays_critical_without_saved_results(host: DiscoveryHarness) -> None:
    put(host, TTL)
    host.wait(12)
    host.stop()
    del host.disk[RESULTS_FILE]
    host.start()
    assert statuses(host) == {"shop": "critical"}


def test_thresholds_continue_from_the_catalog_without_saved_results(host: DiscoveryHarness) -> None:
    put(host, CheckSpec(id="tcp", tcp="h:1", interval_ms=2_000, status="passing", failures_before_critical=3))
    host.wait(10)
    host.stop()
    del host.disk[RESULTS_FILE]
    history = record_statuses(host)
    host.start()
    host.wait(10)
    assert {shown["shop"] for shown in history} == {"critical"}


def test_result_of_a_removed_check_is_not_restored(host: DiscoveryHarness) -> None:
    put(host, dead("ttl"))
    host.report("ttl", "passing")
    host.wait(2)
    host.change(partial(remove_service, service_id="shop"))
    put(host, dead("ttl"))
    restart(host)
    assert statuses(host) == {"shop": "critical"}


def test_report_at_the_moment_of_expiry_counts(host: DiscoveryHarness) -> None:
    put(host, TTL)

    async def report_twice() -> None:
        host.report("ttl", "passing")
        asyncio.get_running_loop().call_later(10, host.report, "ttl", "passing")
        await asyncio.sleep(11)

    host.run(report_twice())
    assert statuses(host) == {"shop": "passing"}


def test_saved_results_keep_the_format_of_the_previous_release(host: DiscoveryHarness) -> None:
    """That release drops expired reports, falls back to `results`, and ignores other fields."""
    put(host, TTL)
    host.report("ttl", "warning")
    host.stop()
    saved = msgspec.json.decode(host.disk[RESULTS_FILE])
    assert saved["version"] == 1
    assert saved["reports"]["ttl"].keys() == {"status", "output", "expires_at"}
    assert (saved["reports"]["ttl"]["status"], saved["results"]["ttl"]["status"]) == ("warning", "critical")
    host.disk[RESULTS_FILE] = msgspec.json.encode({"version": 1, "reports": saved["reports"], "results": {}})
    host.wait(12)
    host.start()
    assert statuses(host) == {"shop": "critical"}


# --- a service and its checks -----------------------------------------------------------------------------------------


def test_replacing_checks_never_shows_the_instance_as_passing() -> None:
    with started() as host:
        put(host, dead("a"), dead("b"))
        history = record_statuses(host)
        put(host, dead("c"))
        assert history == [{"shop": "critical"}]
        assert host.anti_entropy.unsynced == 0
        assert [info.check.id for info in host.entry().checks] == ["c", "serfHealth"]


@pytest.mark.parametrize(("services", "checks"), [(30, 2), (3, 64)])
def test_each_service_of_a_large_reload_comes_with_all_its_checks(
    host: DiscoveryHarness, services: int, checks: int
) -> None:
    def service(key: str) -> ServiceWithChecks:
        passing = (CheckSpec(id=f"{key}-{number}", ttl_ms=60_000, status="passing") for number in range(checks - 1))
        return ServiceWithChecks(ServiceDefinition(key, "api"), (*passing, dead(f"{key}-z")))

    history = record_statuses(host)
    reload(host, *(service(f"s{number:02}") for number in range(services)))
    assert len(history[-1]) == services
    assert {status for shown in history for status in shown.values()} == {"critical"}


def test_service_with_more_checks_than_fit_one_write_begins_with_the_worst(host: DiscoveryHarness) -> None:
    passing = [CheckSpec(id=f"c{number}", name="c", ttl_ms=60_000, status="passing") for number in range(MAX_ITEMS)]
    history = record_statuses(host)
    reload(host, ServiceWithChecks(SHOP), checks=tuple(LocalCheck(spec, "shop") for spec in [*passing, dead("z")]))
    assert history == [{"shop": "critical"}] * 2
    assert host.anti_entropy.unsynced == 0


@pytest.mark.parametrize("count", [40, MAX_ITEMS])
def test_checks_that_move_along_a_chain_of_services_leave_none_passing(host: DiscoveryHarness, count: int) -> None:
    def services(shift: int) -> Iterator[ServiceWithChecks]:
        for number in range(count):
            yield ServiceWithChecks(ServiceDefinition(f"s{number:03}", "api"), (dead(f"c{number + shift}"),))

    reload(host, *services(0))
    history = record_statuses(host)
    reload(host, *services(1))
    assert {status for shown in history for status in shown.values()} == {"critical"}
    assert (len(history) == 1) == (count < MAX_ITEMS)
    assert host.anti_entropy.unsynced == 0


def test_old_check_stays_while_its_replacement_is_denied(host: DiscoveryHarness) -> None:
    put(host, dead("a"))
    host.deny({"shop"})
    put(host, dead("b"))
    host.wait(5)
    assert statuses(host) == {"shop": "critical"}


def test_service_that_the_catalog_has_lost_returns_with_its_checks(host: DiscoveryHarness) -> None:
    put(host, dead("a"))
    host.cluster.state.done(Deregister(NODE.name, service_id="shop"))
    put(host, dead("a"), service=msgspec.structs.replace(SHOP, port=81))
    assert statuses(host) == {"shop": "critical"}


# --- reports while a server hangs -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("status", "output", "waits_s"), [("passing", "", 0.0), ("passing", "new", STALL_S), ("critical", "", 1.5)]
)
def test_report_waits_for_a_hung_server_only_briefly_and_once(
    host: DiscoveryHarness, status: CheckStatus, output: str, waits_s: float
) -> None:
    async def report(status: CheckStatus, output: str) -> None:
        await local.await_report(local.report("ttl", status, output))

    local = LocalRequests(host.registry, host.registrar, host.runner, host.anti_entropy, None, None)
    put(host, msgspec.structs.replace(TTL, ttl_ms=6_000))
    host.cluster.server.pause()
    host.change(partial(add_check, spec=dead("other")))
    began = host.now
    host.run(report(status, output))
    assert host.now - began == pytest.approx(waits_s, abs=LOOP_S)
    host.wait(1)
    began = host.now
    host.run(report("warning", "another"))
    assert host.now == pytest.approx(began, abs=LOOP_S)
