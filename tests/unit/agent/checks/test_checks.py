"""Scheduling of health checks, their thresholds, and alias checks."""

import asyncio
import inspect
import os
import random
from collections.abc import Coroutine
from typing import cast, get_args

import pytest

from coordd.messages.check import CheckSpec
from coordd.messages.command import (
    CheckDefinition,
    CheckStatus,
    Deregister,
    NodeStatus,
    Register,
    ServiceDefinition,
    SetNodeStatus,
)
from coordd.services.check_kinds import SCRIPTS_OFF
from coordd_agent.checks.schedule import (
    FIRST_RESULT_S,
    MAX_OUTPUT_BYTES,
    Outcome,
    Thresholds,
    TtlTimer,
    run_check,
    shorten,
)
from coordd_agent.cluster_client import ClusterClient
from coordd_agent.services.file_definitions import apply_files
from coordd_agent.services.registrations import (
    FileContent,
    LocalCheck,
    ServiceWithChecks,
    add_check,
    deregister,
    set_maintenance,
)
from coordd_agent.services.registry import Registry
from coordd_agent.services.runner import CheckRunner
from coordd_agent.settings import CheckSettings
from tests.support.check_targets import answering, listening
from tests.support.waiting import eventually
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.registry import put_service
from tests.unit.agent.support.tasks import running

Reports = list[tuple[str, CheckStatus, str]]


def test_thresholds_match_a_reference_model() -> None:
    seed = int.from_bytes(os.urandom(4), "big")
    rng = random.Random(seed)
    statuses: list[CheckStatus] = ["passing", "warning", "critical"]
    for _ in range(500):
        needs = {True: rng.randrange(4), False: rng.randrange(4)}
        spec = CheckSpec(tcp="x:1", success_before_passing=needs[True], failures_before_critical=needs[False])
        thresholds = Thresholds(spec, "critical")
        status: CheckStatus = "critical"
        results: list[CheckStatus] = []
        for _ in range(20):
            results.append(rng.choice(statuses))
            kind = results[-1] != "critical"
            in_a_row = 0
            for result in reversed(results):
                if (result != "critical") != kind:
                    break
                in_a_row += 1
            if in_a_row >= needs[kind]:
                status = results[-1]
            assert thresholds.update(results[-1]) == status, f"seed {seed}"


def test_failures_warn_before_they_are_critical() -> None:
    thresholds = Thresholds(CheckSpec(tcp="x:1", failures_before_warning=2, failures_before_critical=4), "passing")
    results: list[CheckStatus] = ["critical", "critical", "critical", "critical", "critical", "passing", "critical"]
    seen = [thresholds.update(result) for result in results]
    assert seen == ["passing", "warning", "warning", "critical", "critical", "passing", "passing"]


def test_failure_never_improves_the_status() -> None:
    spec = CheckSpec(tcp="x:1", success_before_passing=2, failures_before_warning=1, failures_before_critical=3)
    thresholds = Thresholds(spec, "critical")
    assert [thresholds.update(result) for result in ("passing", "critical")] == ["critical", "critical"]


async def start_times(count: int, status: CheckStatus, *, soon: bool, within_s: float) -> list[float]:
    """Return the times at which `count` hourly checks run during the first `within_s` seconds."""
    begun: list[float] = []
    spec = CheckSpec(tcp="x:1", interval_ms=3_600_000)

    async def note() -> Outcome:
        begun.append(asyncio.get_running_loop().time())
        return Outcome("passing", "")

    async with running(*(run_check("c", spec, status, note, lambda *_: None, soon=soon) for _ in range(count))):
        await asyncio.sleep(within_s)
    return begun


async def test_checks_without_a_result_run_soon_with_jitter(virtual_time: None) -> None:
    begun = await start_times(200, "critical", soon=True, within_s=FIRST_RESULT_S + 0.1)
    assert len(begun) >= 200
    assert max(sum(begin <= start < begin + 0.1 for start in begun) for begin in begun) < 40


async def test_known_result_is_kept_until_the_next_run(virtual_time: None) -> None:
    assert len(await start_times(50, "passing", soon=False, within_s=0.2)) <= 1


async def test_runs_do_not_overlap_and_a_timeout_is_critical(virtual_time: None) -> None:
    reports: Reports = []
    at_once = maximum = 0

    async def slow() -> Outcome:
        nonlocal at_once, maximum
        at_once += 1
        maximum = max(maximum, at_once)
        try:
            await asyncio.sleep(10)
        finally:
            at_once -= 1
        raise AssertionError("not reached")

    spec = CheckSpec(tcp="x:1", interval_ms=10, timeout_ms=40)
    async with running(run_check("c", spec, "passing", slow, lambda *report: reports.append(report))):
        await eventually(lambda: len(reports) >= 3)
    assert maximum == 1
    assert reports[0] == ("c", "critical", "no answer within 40 ms")


async def test_probe_exception_is_critical(virtual_time: None) -> None:
    reports: Reports = []

    async def broken() -> Outcome:
        raise OSError("no route")

    async with running() as group:
        report = lambda *arguments: reports.append(arguments)  # noqa: E731
        group.create_task(run_check("c", CheckSpec(tcp="x:1", interval_ms=100), "passing", broken, report))
        await eventually(lambda: bool(reports))
    assert reports[0] == ("c", "critical", "no route")


def test_output_is_truncated_at_a_character_boundary() -> None:
    text = "é" * MAX_OUTPUT_BYTES
    assert len(shorten(text).encode()) == MAX_OUTPUT_BYTES
    assert shorten("x" + text).encode().decode() == "x" + "é" * ((MAX_OUTPUT_BYTES - 1) // 2)


async def test_ttl_expires_unless_renewed(virtual_time: None) -> None:
    reports: Reports = []
    timer = TtlTimer("c", CheckSpec(ttl_ms=300), lambda *report: reports.append(report), None, lambda: "fine")
    async with running(timer.run()):
        for _ in range(12):
            timer.renew()
            await asyncio.sleep(0.05)
        assert not reports
        await eventually(lambda: len(reports) == 1)
        timer.renew()
        await eventually(lambda: len(reports) == 2)
    assert reports[0] == ("c", "critical", "TTL expired (last output before timeout follows): fine")


# --- the check runner ---


WEB = ServiceDefinition("web", "web")
NO_CLIENT = cast(ClusterClient, None)
"""Only an alias of another node needs a client."""


@pytest.mark.parametrize(
    ("setting", "status_in_file", "status_by_request"),
    [("off", "critical", "critical"), ("files", "passing", "critical"), ("all", "passing", "passing")],
)
async def test_scripts_run_only_where_the_setting_allows(
    setting: str, status_in_file: str, status_by_request: str
) -> None:
    registry = Registry()
    spec = CheckSpec(id="own", script=("true",), interval_ms=100)
    put_service(registry, WEB, [spec])
    db = ServiceWithChecks(ServiceDefinition("db", "db"), (CheckSpec(script=("true",), interval_ms=100),))
    file = FileContent("x.toml", (db,), (LocalCheck(CheckSpec(id="of-host", script=("true",), interval_ms=100)),))
    registry.adopt(apply_files(registry.registered, [file])[0])
    async with running() as group:
        CheckRunner(registry, CheckSettings(scripts=setting), group.create_task, NO_CLIENT, "h1").reconcile(0.0)
        await eventually(lambda: all(state.has_result for state in registry.checks.values()))
    checks = registry.checks
    assert (checks["service:db"].status, checks["own"].status) == (status_in_file, status_by_request)
    assert (checks["own"].output == SCRIPTS_OFF) == (status_by_request == "critical")
    # A disabled node check must not remove all the node's services from DNS.
    assert checks["of-host"].status == "passing"
    assert (checks["of-host"].output == SCRIPTS_OFF) == (setting == "off")


async def test_changed_check_runs_soon() -> None:
    registry = Registry()
    async with listening(answering("200 OK")) as port, running() as group:
        hourly = CheckSpec(tcp=f"127.0.0.1:{port}", interval_ms=3_600_000)
        put_service(registry, WEB, [hourly])
        registry.report("service:web", "critical", "known")
        runner = CheckRunner(registry, CheckSettings(), group.create_task, NO_CLIENT, "h1")
        runner.reconcile(0.0)
        await asyncio.sleep(0)
        put_service(registry, WEB, [CheckSpec(http=f"http://127.0.0.1:{port}/", interval_ms=3_600_000)])
        assert registry.checks["service:web"].output == "known"
        runner.reconcile(0.0)
        await eventually(lambda: registry.checks["service:web"].status == "passing")


async def test_only_checks_registered_as_critical_run_early() -> None:
    registry = Registry()
    async with running() as group:
        started: list[bool] = []

        def start(work: Coroutine[None, None, None]) -> asyncio.Task[None]:
            started.append(inspect.getcoroutinelocals(work)["soon"])
            return group.create_task(work)

        runner = CheckRunner(registry, CheckSettings(), start, NO_CLIENT, "h1")
        for status in get_args(CheckStatus):
            spec = CheckSpec(id=status, tcp="127.0.0.1:1", interval_ms=3_600_000, status=status)
            put_service(registry, ServiceDefinition(status, status), [spec])
            runner.reconcile(0.0)
    assert dict(zip(get_args(CheckStatus), started, strict=True)) == {
        "passing": False,
        "warning": False,
        "critical": True,
    }


@pytest.mark.parametrize("status", get_args(CheckStatus))
async def test_check_with_a_saved_result_runs_soon_after_restart(status: CheckStatus) -> None:
    before = Registry()
    spec = CheckSpec(tcp="127.0.0.1:1", interval_ms=3_600_000)
    put_service(before, WEB, [spec])
    before.report("service:web", status, "before the reboot")
    registry = Registry()
    registry.restore_results(before.saved_results(), 0.0)
    put_service(registry, WEB, [spec])
    assert registry.checks["service:web"].status == status
    started: list[bool] = []
    async with running() as group:

        def start(work: Coroutine[None, None, None]) -> asyncio.Task[None]:
            started.append(inspect.getcoroutinelocals(work)["soon"])
            return group.create_task(work)

        CheckRunner(registry, CheckSettings(), start, NO_CLIENT, "h1").reconcile(0.0)
    assert started == [True]


# --- alias ------------------------------------------------------------------------------------------------------------


def alias(registry: Registry, check_id: str = "service:web") -> tuple[str, str]:
    state = registry.checks[check_id]
    return state.status, state.output


@pytest.mark.processes
async def test_alias_follows_the_worst_check_of_its_target() -> None:
    runner: CheckRunner | None = None
    registry = Registry(lambda checks: runner.checks_changed() if runner else None)
    ttl = CheckSpec(ttl_ms=60_000)
    put_service(registry, ServiceDefinition("db", "db"), [CheckSpec(id="src", name="src", ttl_ms=60_000), ttl])
    put_service(registry, WEB, [CheckSpec(alias="db")])
    registry.adopt(add_check(registry.registered, CheckSpec(id="self", name="self", alias_node="H1")))
    async with running() as group:
        runner = CheckRunner(registry, CheckSettings(), group.create_task, NO_CLIENT, "h1")
        runner.reconcile(0.0)
        # A node check that counted itself would stay critical.
        await eventually(lambda: alias(registry, "self") == ("passing", "No checks found."))
        registry.report("service:db:2", "passing", "")
        registry.report("src", "warning", "hm")
        await eventually(lambda: alias(registry) == ("warning", 'Aliased check "src" failing: hm'))
        registry.report("src", "critical", "down")
        await eventually(lambda: alias(registry) == ("critical", 'Aliased check "src" failing: down'))
        registry.report("src", "passing", "")
        await eventually(lambda: alias(registry) == ("passing", "All checks passing."))
        registry.adopt(set_maintenance(registry.registered, "db", "cleaning"))
        await eventually(lambda: alias(registry) == ("critical", 'Aliased check "Maintenance Mode" failing: '))
        registry.adopt(deregister(registry.registered, "db"))
        await eventually(lambda: alias(registry) == ("critical", "Service db could not be found on this node"))


async def test_alias_of_another_node_follows_the_catalog(cluster: UnitCluster) -> None:
    registry, state = Registry(), cluster.state
    other = CheckDefinition("c", "other", "critical", "other")
    own = CheckDefinition("d", "own", "warning", "db", "slow")
    put_service(
        registry,
        WEB,
        [CheckSpec(alias="db", alias_node="h2"), CheckSpec(alias_node="h2"), CheckSpec(alias="no", alias_node="h2")],
    )
    services = (ServiceDefinition("db", "db"), ServiceDefinition("other", "other"))
    state.done(Register("h2", "10.0.0.2", services=services, checks=(other, own)))
    state.done(SetNodeStatus(state.term, (NodeStatus("h2", "passing"),)))
    async with running() as group:
        CheckRunner(registry, CheckSettings(), group.create_task, cluster.agent_client, "h1").reconcile(0.0)
        await eventually(lambda: alias(registry) == ("warning", 'Aliased check "own" failing: slow'))
        await eventually(lambda: alias(registry, "service:web:2") == ("passing", "All checks passing."))
        await eventually(lambda: alias(registry, "service:web:3")[1] == "Service no could not be found on node h2")
        state.done(SetNodeStatus(state.term, (NodeStatus("h2", "critical", "Agent not live or unreachable"),)))
        for check_id in ("service:web", "service:web:2"):
            text = 'Aliased check "Serf Health Status" failing: Agent not live or unreachable'
            await eventually(lambda check_id=check_id, text=text: alias(registry, check_id) == ("critical", text))
        state.done(Deregister("h2"))
        await eventually(lambda: alias(registry, "service:web:2") == ("critical", "There is no node h2"))
