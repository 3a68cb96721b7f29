"""Rolling restarts with real agents and the real logic of `coordctl services restart`, on virtual time."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Callable
from typing import Any, cast

import pytest

from coordd.client import request_types
from coordd.errors import BusyError, ConflictError, CoorddError, DeniedError, NotFoundError, TransportError
from coordd.messages.client import Body
from coordd.messages.command import Deregister, ServiceDefinition, SetDrain
from coordd.messages.local import (
    ChangeRestart,
    CheckSpec,
    DeregisterService,
    LocalBody,
    PollChecks,
    RegisterService,
    SetMaintenance,
    UpdateTtlCheck,
)
from coordd.messages.query import ListChecks, RestartProgress, ServiceHealth
from coordd_agent.checks.schedule import Outcome
from coordd_agent.requests.restarts import Restarts
from coordd_agent.services import runner
from coordd_agent.services.registrations import Registrations, ServiceWithChecks, apply_containers, with_named_checks
from coordd_agent.services.registry import Registry
from coordd_cli.services import rolling_restart
from coordd_cli.services.rolling_restart import Options, Request, RestartError
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost
from tests.support.seeds import seeds
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

STEPS = ("begin", "turn", "drain", "command", "refresh", "checks", "finish")
VICTIMS = ("coordctl", "agent", "leader")
DEFAULT = object()
"""Selects the product's default for an option of `Run`."""


class App:
    """An instance whose TTL outlasts a restart, so that its check passes while it is down."""

    def __init__(self, fleet: Fleet, host: SimulatedHost) -> None:
        self.fleet, self.host, self.id = fleet, host, f"web-{host.name}"
        self.is_up = True
        self.commands = 0
        self._client = host.client()

    async def send(self, body: LocalBody) -> Any:
        return await self._client.ask(request_types.request(cast(Body, body), 5.0))

    async def register(self, service_id: str) -> None:
        check = CheckSpec(ttl_ms=3_600_000, status="passing")
        await self.send(RegisterService(ServiceDefinition(service_id, "web", port=80), (check,)))
        self.id = service_id

    async def use_probe(self, monkeypatch: pytest.MonkeyPatch, **settings: Any) -> None:
        """Replace the TTL check with a passing one that the agent runs."""

        async def probe(*_: object) -> Outcome:
            return Outcome("passing" if self.is_up else "critical", "")

        monkeypatch.setattr(runner, "probe_of", lambda kind: probe)
        await self.send(
            RegisterService(ServiceDefinition(self.id, "web"), (CheckSpec(tcp="127.0.0.1:80", **settings),))
        )

    async def report(self) -> None:
        while True:
            await asyncio.sleep(1)
            if self.is_up:
                with contextlib.suppress(CoorddError):
                    await self.send(UpdateTtlCheck(f"service:{self.id}", "passing"))


class Run:
    """One `coordctl services restart`, with its command. `on_step` is called before each request."""

    def __init__(self, app: App, *, code: int = 0, boot_s: float = 3.0, token: str = "", **options: Any) -> None:
        self.app, self.code, self.boot_s = app, code, boot_s
        self.on_step: Callable[[str], None] = lambda step: None
        self.error = self.shown = ""
        self.warnings: list[str] = []
        self.countdowns: dict[tuple[str, str], list[int]] = {}
        self.is_killed = False
        self._client = app.host.client(token)
        app.fleet.runs += 1
        options = {"service_id": app.id, "drain_s": 1.0, "within_s": 20.0, "observe_s": 0.0, **options}
        options = {name: value for name, value in options.items() if value is not DEFAULT}
        self.task = asyncio.create_task(self._main(Options(run=f"run{app.fleet.runs}", **options)))

    async def _main(self, options: Options) -> int:
        try:
            await rolling_restart.restart(self, self, options)
        except RestartError as error:
            self.error = f"{error.text}; {error.advice}"
            return error.status
        except asyncio.CancelledError:
            return -9
        return 0

    def kill(self) -> None:
        self.is_killed = True
        self.task.cancel()

    async def ask(self, request: Request) -> RestartProgress:
        step = getattr(request, "action", "") or getattr(request, "step", "")
        self.on_step("drain" if step == "turn" and self.shown.startswith("draining") else step)
        if self.is_killed and step == "stop":
            raise TransportError("killed")
        reply: Any = await self._client.ask(request_types.request(cast(Body, request), 5.0))
        return cast(RestartProgress, reply.value)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def show(self, text: str) -> None:
        self.shown = text

    def count_down(self, label: str, seconds: float) -> None:
        self.countdowns.setdefault((self.shown.split()[0], label), []).append(round(seconds))

    def warn(self, text: str) -> None:
        self.warnings.append(text)

    def start(self) -> None:
        self.app.commands += 1
        self.app.is_up = False
        loop = asyncio.get_running_loop()
        self._exits_at = loop.time() + 2
        loop.call_later(2 + self.boot_s, setattr, self.app, "is_up", True)

    async def wait(self, seconds: float) -> int | None:
        await asyncio.sleep(seconds)
        return self.code if asyncio.get_running_loop().time() >= self._exits_at else None


class Fleet:
    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.apps: list[App] = []
        self.runs = 0
        self.violations: list[str] = []
        self.max_drained = 1
        self._drained: dict[str, bool] = {}
        self._reader = cluster.client()

    def adopted(self, known: Registrations) -> None:
        """Check the invariant whenever an agent's registrations change."""
        for service_id in [*known.services, *(row.instance_id for row in known.restarts.values())][:1]:
            self._drained[service_id[:6]] = any(row.is_drained for row in known.restarts.values())
        if sum(self._drained.values()) > self.max_drained:
            self.violations.append(f"drained at once: {self._drained}")

    async def watch(self) -> None:
        async for view in self._reader.subscribe(ServiceHealth("web")):
            checks = [info.check for row in cast(Any, view.value).entries for info in row.checks]
            if len(drained := [row.id for row in checks if row.id.startswith("_service_m")]) > self.max_drained:
                self.violations.append(f"drained at once in the catalog: {drained}")

    async def serving(self) -> set[str]:
        health: Any = (await self._reader.read(ServiceHealth("web"))).value
        return {row.service.service.id for row in health.entries if row.status != "critical"}

    async def tickets(self) -> dict[str, str]:
        listed: Any = (await self._reader.read(ListChecks(ids=("_restart:web",)))).value
        return {info.node: info.check.notes.split()[0] for info in listed.checks}


@contextlib.asynccontextmanager
async def fleet_of(cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Fleet]:
    await cluster.enable_acls()
    fleet, adopt = Fleet(cluster), Registry.adopt
    monkeypatch.setattr(Registry, "adopt", lambda self, known: (adopt(self, known), fleet.adopted(known)))
    for name in ("h1", "h2", "h3"):
        fleet.apps.append(app := App(fleet, await cluster.start_agent(name)))
        await app.register(app.id)
    tasks = [asyncio.create_task(work) for work in (fleet.watch(), *(app.report() for app in fleet.apps))]
    try:
        yield fleet
        assert not any(task.done() for task in tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    assert not fleet.violations


@pytest.fixture
async def fleet(cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Fleet]:
    async with fleet_of(cluster, monkeypatch) as started:
        yield started


async def kill(victim: str, run: Run, down_s: float) -> None:
    cluster = run.app.fleet.cluster
    if victim == "agent":
        await run.app.host.kill()
        await asyncio.sleep(down_s)
        await run.app.host.start()
    elif victim == "leader":
        (leader := cluster.leader).crash()
        await asyncio.sleep(down_s)
        leader.start()


async def rollout_with_kill(fleet: Fleet, victim: str, step: str, rng: random.Random) -> None:
    """Restart all hosts, kill one process at a step, check what is left, and then repair it."""
    runs, faults = [Run(app) for app in rng.sample(fleet.apps, 3)], []
    target = rng.choice(runs)

    async def fault() -> None:
        await asyncio.sleep(rng.choice((0, 0.001, 0.003, 0.01, 0.3)))
        if victim == "coordctl":
            target.kill()
        await kill(victim, target, rng.choice((0.1, 2.0, 8.0)))

    target.on_step = lambda now: faults.append(asyncio.create_task(fault())) if now == step and not faults else None
    for run in runs:
        run.task.add_done_callback(
            lambda task, app=run.app: task.result() == 0 and not app.is_up and fleet.violations.append("still down")
        )
    codes = [await run.task for run in runs]
    await faults[0]
    if victim != "coordctl":
        assert all(code == 0 or "could have missed" in run.error for code, run in zip(codes, runs, strict=True))
        assert 0 in codes
    if victim == "coordctl" or any(codes):
        await asyncio.sleep(17)
    if tickets := await fleet.tickets():
        assert (victim, tickets) == ("coordctl", {target.app.host.name: "failed"})
        assert target.app.id not in await fleet.serving()
        other = next(app for app in fleet.apps if app is not target.app)
        before = other.commands
        assert (await Run(other, within_s=1.0).task, other.commands) == (9, before)
        assert await Run(target.app).task == 0
    else:
        assert (victim, step) not in {("coordctl", "command"), ("coordctl", "refresh")}

    async def is_whole() -> bool:
        return len(await fleet.serving()) == 3 and not await fleet.tickets()

    await eventually(is_whole)


@seeds(4, in_the_gate=0)
@pytest.mark.parametrize("victim", VICTIMS)
async def test_kill_at_each_step_never_drains_two_instances(
    virtual_time: None, monkeypatch: pytest.MonkeyPatch, victim: str, seed: int
) -> None:
    servers = 3 if victim == "leader" else 1
    async with SimulatedCluster(servers, seed=seed) as cluster, fleet_of(cluster, monkeypatch) as fleet:
        rng = random.Random(f"{victim}/{seed}")
        for step in STEPS:
            await rollout_with_kill(fleet, victim, step, rng)


@pytest.mark.parametrize(
    ("options", "code", "text"),
    [
        ({"code": 3}, 1, "exited with 3"),
        ({"boot_s": 30.0}, 124, "timed out waiting for check service:web-h1 to pass"),
        ({"command_timeout_s": 0.5}, 124, "was left running"),
    ],
)
async def test_failed_restart_stays_drained_and_stops_the_others(
    fleet: Fleet, options: dict[str, Any], code: int, text: str
) -> None:
    first, second, _ = fleet.apps
    failed = Run(first, **options)
    assert (await failed.task, text in failed.error) == (code, True)
    await first.host.kill()
    await first.host.start()
    assert "its restart has failed" in (await first.send(SetMaintenance(first.id))).warnings[0]
    blocked = Run(second)
    assert (await blocked.task, second.commands) == (9, 0)
    assert all(part in blocked.error for part in ("on h1 has failed", "its ticket is", "--abandon", "--ignore h1"))
    assert (await fleet.tickets(), await fleet.serving()) == ({"h1": "failed"}, {"web-h2", "web-h3"})
    await first.send(ChangeRestart(first.id, "other", "abandon"))
    assert (await fleet.tickets(), len(await fleet.serving())) == ({}, 3)


async def test_ignoring_a_node_still_takes_turns(fleet: Fleet) -> None:
    assert await Run(fleet.apps[0], code=1).task == 1
    fleet.max_drained = 2
    runs = [Run(app, ignore=("H1",), min_healthy=0) for app in fleet.apps[1:]]
    assert [await run.task for run in runs] == [0, 0]


async def test_loss_of_the_others_during_the_drain_returns_the_instance(fleet: Fleet) -> None:
    run = Run(fleet.apps[0], drain_s=10.0)
    await eventually(lambda: run.shown.startswith("draining"))
    for app in fleet.apps[1:]:
        await app.send(SetMaintenance("", "gone"))
    await eventually(lambda: run.shown.startswith("too few"))
    await asyncio.sleep(1)
    assert await fleet.serving() == {"web-h1"}
    assert (await run.task, run.app.commands, await fleet.tickets()) == (9, 0, {})
    assert await Run(run.app, min_healthy=3).task == 10
    assert await Run(run.app, min_healthy=0).task == 0


async def test_resumed_restart_checks_the_other_instances_again(fleet: Fleet) -> None:
    assert await Run(fleet.apps[0], code=1).task == 1
    for app in fleet.apps[1:]:
        await app.send(SetMaintenance("", "gone"))
    assert (await Run(fleet.apps[0]).task, fleet.apps[0].commands) == (9, 1)
    assert (await fleet.tickets(), await fleet.serving()) == ({"h1": "failed"}, set())


async def test_one_new_id_succeeds_the_old_one_once_that_is_gone(fleet: Fleet) -> None:
    app = fleet.apps[0]
    run = Run(app, boot_s=10.0)
    await eventually(lambda: app.commands)
    await app.register("web-h1-c")
    await app.register("web-h1-b")
    assert await fleet.serving() == {"web-h1-b", "web-h1-c", "web-h2", "web-h3"}
    await app.send(DeregisterService("web-h1"))
    assert await fleet.serving() == {"web-h1-b", "web-h2", "web-h3"}
    app.id = "web-h1-c"
    assert (await run.task, len(await fleet.serving())) == (0, 4)


async def test_failed_restart_adopts_no_id_until_it_is_resumed(fleet: Fleet) -> None:
    app = fleet.apps[0]
    assert await Run(app, code=1).task == 1
    await app.send(DeregisterService(app.id))
    await app.register("web-h1-b")
    assert "web-h1-b" in await fleet.serving()
    run = Run(app)
    await eventually(lambda: app.commands == 2)
    assert "web-h1-b" not in await fleet.serving()
    assert await run.task == 0


async def test_ticket_is_written_once_for_each_phase(fleet: Fleet) -> None:
    run, indexes, reader = Run(fleet.apps[0]), set(), fleet.cluster.client()
    while not run.task.done():
        listed: Any = (await reader.read(ListChecks(ids=("_restart:web",)))).value
        indexes |= {(info.check.notes, info.modify_index) for info in listed.checks}
        await asyncio.sleep(0.1)
    assert len(indexes) == len(dict(indexes)) <= 2


async def test_deleted_ticket_is_published_again(fleet: Fleet) -> None:
    run = Run(fleet.apps[0], drain_s=5.0)
    await eventually(lambda: run.shown.startswith("draining"))
    await fleet.cluster.client().write(Deregister("h1", check_id="_restart:web"))
    assert await run.task == 0


async def test_restart_in_progress_is_neither_repeated_nor_abandoned(fleet: Fleet) -> None:
    run = Run(fleet.apps[0])
    await eventually(lambda: run.app.commands)
    for action in ("begin", "abandon"):
        with pytest.raises(ConflictError, match="in progress"):
            await run.app.send(ChangeRestart(run.app.id, "other", action))
    assert await run.task == 0


async def test_restart_without_a_quorum_does_not_run_the_command(fleet: Fleet) -> None:
    fleet.cluster.partition(["h1"], ["s1"])
    assert (await Run(fleet.apps[0]).task, fleet.apps[0].commands) == (9, 0)


async def test_silent_host_blocks_the_others(fleet: Fleet) -> None:
    run = Run(fleet.apps[0])
    await eventually(lambda: run.app.commands)
    await run.app.host.kill()
    blocked = Run(fleet.apps[1])
    assert await blocked.task == 9
    assert "agent on h1 has a ticket, but is not responding" in blocked.error
    await run.task


async def test_restart_requires_write_permission_and_hides_nodes(fleet: Fleet) -> None:
    for level in ("read", "write"):
        await fleet.cluster.put_token(level, {"service": {"web": level}})
    await fleet.cluster.put_token("other", {"service": {"db": "write"}})
    for token, error in (("read", DeniedError), ("other", NotFoundError)):
        with pytest.raises(error):
            await Run(fleet.apps[0], token=token).task
    assert await Run(fleet.apps[0], token="write", code=1).task == 1
    blocked = Run(fleet.apps[1], token="write", within_s=1.0)
    assert (await blocked.task, "h1" in blocked.error) == (9, False)


async def test_agent_whose_reads_are_filtered_refuses(fleet: Fleet) -> None:
    await fleet.cluster.put_token("narrow", {"node": {"h4": "write"}, "service": {"web": "write"}})
    app = App(fleet, await fleet.cluster.start_agent("h4", "narrow"))
    await app.register(app.id)
    with pytest.raises(DeniedError, match="agent's own token"):
        await Run(app).task
    assert (app.commands, await fleet.tickets()) == (0, {})


@pytest.mark.parametrize("service_id", ["web-h1", ""])
async def test_checks_count_only_after_a_new_report(fleet: Fleet, service_id: str) -> None:
    app = fleet.apps[0]
    await asyncio.sleep(2.5)
    app.is_up = False
    await app.send(PollChecks(service_id, refresh=True))
    await asyncio.sleep(5)
    assert (await app.send(PollChecks(service_id))).value.state == "wait"
    await app.send(UpdateTtlCheck("service:web-h1", "passing"))
    assert (await app.send(PollChecks(service_id))).value == RestartProgress("done")


async def test_instance_added_before_the_command_is_no_successor(fleet: Fleet) -> None:
    app = fleet.apps[0]
    run = Run(app, drain_s=5.0)
    await eventually(lambda: run.shown.startswith("draining"))
    await app.register("web-h1-b")
    await eventually(lambda: app.commands)
    await app.send(DeregisterService("web-h1"))
    assert "web-h1-b" in await fleet.serving()
    assert (await run.task, "web-h1 to register again" in run.error) == (124, True)


async def test_failed_restart_is_not_resumed_for_another_service_with_its_id(fleet: Fleet) -> None:
    app = fleet.apps[0]
    assert await Run(app, code=1).task == 1
    await app.send(RegisterService(ServiceDefinition(app.id, "db")))
    with pytest.raises(ConflictError, match="--abandon"):
        await Run(app).task
    assert app.commands == 1
    await app.send(ChangeRestart(app.id, "other", "abandon"))
    assert await fleet.tickets() == {}


async def test_queued_host_does_not_read_the_instances(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    assert await Run(fleet.apps[0], code=1).task == 1
    queries, read = [], Restarts._read
    monkeypatch.setattr(Restarts, "_read", lambda self, query, *rest: queries.append(query) or read(self, query, *rest))
    assert await Run(fleet.apps[1], within_s=3.0).task == 9
    assert {type(query) for query in queries} == {ListChecks}


async def test_container_port_waits_for_the_check_that_it_mirrors(fleet: Fleet) -> None:
    app, check = fleet.apps[0], CheckSpec(ttl_ms=3_600_000, status="passing")
    ports = (("main", check), ("admin", CheckSpec(alias="main")))
    services = [ServiceWithChecks(ServiceDefinition(name, name), (spec,), container="c") for name, spec in ports]
    named = list(map(with_named_checks, services))
    await app.host.agent._registrar.change(lambda known: apply_containers(known, named)[0])
    run = Run(app, service_id="admin", min_healthy=0)
    await eventually(lambda: run.task.done() or "service:main" in run.shown)
    assert not run.task.done()
    await app.send(UpdateTtlCheck("service:main", "passing"))
    assert (await run.task, run.warnings) == (0, [])


async def test_one_token_cannot_use_up_the_restarts(fleet: Fleet) -> None:
    names = [f"job{number}" for number in range(193)]
    await fleet.cluster.put_token("jobs", {"service": dict.fromkeys(names, "write")})
    await fleet.cluster.put_token("web", {"service": {"web": "write"}})
    client = fleet.apps[0].host.client("jobs")

    async def begin(name: str) -> None:
        for body in (RegisterService(ServiceDefinition(name, name)), ChangeRestart(name, "run", "begin")):
            await client.ask(request_types.request(cast(Body, body), 5.0))

    for name in names[:-1]:
        await begin(name)
    with pytest.raises(BusyError, match="too many restarts"):
        await begin(names[-1])
    await begin(names[0])
    assert await Run(fleet.apps[0], token="web").task == 0


# --- a failure stops the rollout --------------------------------------------------------------------------------------


async def abandon(app: App, service_id: str = "") -> list[str]:
    """Return the warnings."""
    caller = Run(app)
    caller.task.cancel()  # only its connection is used
    await rolling_restart.abandon(caller, Options(service_id or app.id, "operator"))
    return caller.warnings


@seeds(6, in_the_gate=1)
@pytest.mark.parametrize("repair", ["resume", "abandon"])
async def test_no_waiting_host_deploys_a_release_that_has_failed(fleet: Fleet, repair: str, seed: int) -> None:
    """The waiting hosts poll as rarely as the reference allows, and the operator repairs at a random moment."""
    rng = random.Random(f"{repair}/{seed}")
    first, *others = rng.sample(fleet.apps, 3)
    fault = rng.choice(("command", "check", "interrupt", "observation"))
    bad = Run(
        first, code=int(fault == "command"), boot_s=25.0 if fault == "check" else 3.0, drain_s=5.0, observe_s=30.0
    )
    await eventually(lambda: bad.shown.startswith("draining"))
    waiting = [Run(app, within_s=120.0) for app in others]
    for run in waiting:
        run.sleep = lambda seconds: asyncio.sleep(rng.uniform(seconds, 4))  # type: ignore[method-assign]
    if fault in ("interrupt", "observation"):
        await eventually(lambda: bad.shown.startswith("observing"), timeout_s=60)
        if fault == "interrupt":
            bad.task.cancel()
        else:
            await first.send(UpdateTtlCheck(f"service:{first.id}", "critical"))
    assert await bad.task != 0
    await asyncio.sleep(rng.choice((0, 0, rng.uniform(0, 15))))
    if rng.random() < 0.3:
        await kill("agent", bad, 0.1)
    if repair == "abandon":
        await abandon(first)
    else:
        assert await Run(first, drain_s=0.0).task == 0
    assert [(await run.task, run.app.commands) for run in waiting] == [(9, 0), (9, 0)]
    assert not await fleet.tickets()


@pytest.mark.parametrize("cause", ["partition", "partition from the start", "agent", "suspension"])
async def test_host_that_could_have_missed_a_failure_exits(fleet: Fleet, cause: str) -> None:
    first, second, _ = fleet.apps
    bad, resume = Run(first, code=1, drain_s=5.0), asyncio.Event()
    await eventually(lambda: bad.shown.startswith("draining"))
    waiting = Run(second, within_s=120.0)
    if cause != "partition from the start":
        await eventually(lambda: "on h1" in waiting.shown)
    if cause == "agent":
        await second.host.kill()
    elif cause == "suspension":
        waiting.sleep = lambda seconds: resume.wait()  # type: ignore[method-assign, assignment, return-value]
    else:
        fleet.cluster.partition(["h2"], ["s1"])
    await bad.task
    await abandon(first)
    fleet.cluster.network.heal()
    resume.set()
    if cause == "agent":
        await second.host.start()
    assert (await waiting.task, second.commands) == (9, 0)
    assert "could have missed" in waiting.error


async def test_host_that_has_the_turn_outlasts_an_outage(fleet: Fleet) -> None:
    run = Run(fleet.apps[0], drain_s=10.0, within_s=120.0)
    await eventually(lambda: run.shown.startswith("draining"))
    await asyncio.sleep(2)
    fleet.cluster.partition(["h1"], ["s1"])
    await asyncio.sleep(20)
    fleet.cluster.network.heal()
    assert await run.task == 0


@pytest.mark.parametrize(("code", "expected"), [(0, [0, 0, 0]), (1, [1, 9, 9])])
async def test_repeating_on_all_hosts_continues_unless_it_fails_again(
    fleet: Fleet, code: int, expected: list[int]
) -> None:
    first, *others = fleet.apps
    assert await Run(first, code=1).task == 1
    runs = [Run(app, within_s=120.0) for app in others]
    await eventually(lambda: "has failed" in runs[1].shown)
    resumed = Run(first, code=code)

    async def miss_the_running_ticket(seconds: float) -> None:
        await asyncio.wait([resumed.task])
        await asyncio.sleep(seconds)

    if code:
        runs[1].sleep = miss_the_running_ticket  # type: ignore[method-assign]
    if await resumed.task:
        await abandon(first)
    assert [await run.task for run in (resumed, *runs)] == expected


@pytest.mark.parametrize("repair", ["resume", "abandon"])
async def test_instance_that_waits_on_the_same_host_exits_too(fleet: Fleet, repair: str) -> None:
    app = fleet.apps[0]
    await app.send(RegisterService(ServiceDefinition("web-h1-b", "web")))
    bad = Run(app, code=1)
    await eventually(lambda: bad.shown.startswith("draining"))
    await asyncio.sleep(0.35)  # the repair then begins between two polls of the sibling
    sibling = Run(app, service_id="web-h1-b", within_s=120.0)
    await bad.task
    await (abandon(app) if repair == "abandon" else Run(app).task)
    assert (await sibling.task, app.commands) == (9, 1 + (repair == "resume"))


async def test_refused_repetition_says_that_the_instance_stays_drained(fleet: Fleet) -> None:
    assert await Run(fleet.apps[0], code=1).task == 1
    repeated = Run(fleet.apps[0], min_healthy=3)
    assert await repeated.task == 10
    assert "stays out of DNS" in repeated.warnings[0]


async def test_repetition_succeeds_although_the_servers_keep_stalling(fleet: Fleet) -> None:
    async def stall() -> None:
        while True:
            await asyncio.sleep(7)
            fleet.cluster.partition(["h1"], ["s1"])
            await asyncio.sleep(7)
            fleet.cluster.network.heal()

    assert await Run(app := fleet.apps[0], code=1).task == 1
    stalls = asyncio.create_task(stall())
    try:
        assert await asyncio.wait_for(Run(app).task, 120) == 0
    finally:
        stalls.cancel()


@pytest.mark.parametrize("shown_s", [0, 4])
async def test_abandoning_works_in_an_outage_with_a_warning(fleet: Fleet, shown_s: int) -> None:
    run = Run(app := fleet.apps[0], code=1)
    await eventually(lambda: app.commands)
    if shown_s:
        await run.task
        await asyncio.sleep(shown_s)
    fleet.cluster.partition(["h1"], ["s1"])
    await run.task
    assert "other hosts may have missed the failure" in (await abandon(app))[0]
    with pytest.raises(NotFoundError, match="no failed restart"):
        await abandon(app)


@pytest.mark.parametrize(
    ("shown", "state", "serving"), [("draining", "", 3), ("running", "out of DNS", 2), ("observing", "in DNS", 3)]
)
async def test_interruption_prints_the_state_and_both_remedies(
    fleet: Fleet, shown: str, state: str, serving: int
) -> None:
    run = Run(fleet.apps[0], observe_s=30.0)
    await eventually(lambda: run.shown.startswith(shown), timeout_s=60)
    run.task.cancel()
    await run.task
    await kill("agent", run, 0.1)
    await asyncio.sleep(5)
    assert (len(await fleet.serving()), await fleet.tickets()) == (serving, {"h1": "failed"} if state else {})
    assert len(run.warnings) == bool(state)
    assert all(part in text for text in run.warnings for part in (f"stays {state}", "Repeat", "web-h1 --abandon"))


async def test_name_of_the_service_stands_for_its_restart_or_only_instance(fleet: Fleet) -> None:
    app = fleet.apps[0]
    await fleet.cluster.put_token("web", {"service": {"web": "write"}})
    for service_id in ("web", "web-h1"):
        assert await Run(app, service_id=service_id, token="web", code=1).task == 1
        listed: Any = (await fleet.cluster.client().read(ListChecks(ids=("_restart:web",)))).value
        assert ("web-h1" in listed.checks[0].check.output, "web-h1" in await fleet.serving()) == (True, False)
        await app.send(DeregisterService("web-h1"))
        await abandon(app, "web")
        await app.register("web-h1")
    assert await Run(app, code=1).task == 1
    await app.send(DeregisterService("web-h1"))
    resumed = Run(app, service_id="web", token="web")
    await eventually(lambda: app.commands == 4, timeout_s=60)
    await app.register("web-h1-b")
    assert await resumed.task == 0
    await app.register("web-h1-c")
    with pytest.raises(NotFoundError):
        await Run(app, service_id="web").task


async def test_check_with_a_long_interval_runs_often_only_while_it_is_awaited(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    app, probes = fleet.apps[0], []

    async def probe(*_: object) -> Outcome:
        probes.append(app.is_up)
        return Outcome("passing" if app.is_up else "critical", "")

    monkeypatch.setattr(runner, "probe_of", lambda kind: probe)
    check = CheckSpec(tcp="127.0.0.1:80", interval_ms=86_400_000, success_before_passing=2)
    await app.send(RegisterService(ServiceDefinition(app.id, "web"), (check,)))
    assert await Run(app, boot_s=8.0).task == 0
    probes.clear()
    await asyncio.sleep(20)
    assert not probes


@pytest.mark.parametrize("service_id", ["", "web-h1"])
async def test_drain_outlasts_a_restart_and_does_not_count_as_healthy(fleet: Fleet, service_id: str) -> None:
    client = fleet.cluster.client()
    await client.write(SetDrain("h1", service_id, "repair"))
    assert await Run(fleet.apps[1], min_healthy=2).task == 9
    # The drained instance does not serve, so its restart takes nothing away.
    assert await Run(fleet.apps[0], min_healthy=3, observe_s=5.0).task == 0
    assert (await fleet.serving(), await fleet.tickets()) == ({"web-h2", "web-h3"}, {})
    run = Run(fleet.apps[0], boot_s=8.0)
    await eventually(lambda: run.app.commands == 2, timeout_s=60)
    await client.write(SetDrain("h1", service_id))
    assert "web-h1" not in await fleet.serving()
    assert (await run.task, len(await fleet.serving())) == (0, 3)


# --- observation ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("event", ["nothing", "warning", "maintenance", "agent"])
async def test_observation_keeps_the_turn_for_an_unbroken_time(fleet: Fleet, event: str) -> None:
    run, clock = Run(app := fleet.apps[0], observe_s=15.0), asyncio.get_running_loop().time
    await eventually(lambda: run.shown.startswith("observing"), timeout_s=60)
    since = clock() - 0.1
    assert (len(await fleet.serving()), await fleet.tickets()) == (3, {"h1": "running"})
    if event != "nothing":
        await asyncio.sleep(8)
        since = clock()
    if event == "warning":
        for status in ("warning", "passing"):
            await app.send(UpdateTtlCheck("service:web-h1", status))
    elif event == "maintenance":
        for reason in ("own", None):
            await app.send(SetMaintenance("", reason))
    await kill(event, run, 1.0)
    assert (await run.task, await fleet.tickets()) == (0, {})
    assert clock() - since >= 15


@pytest.mark.parametrize(("event", "code"), [("critical", 1), ("deregistered", 1), ("maintenance", 124)])
async def test_observation_fails(fleet: Fleet, event: str, code: int) -> None:
    run = Run(app := fleet.apps[0], observe_s=15.0)
    await eventually(lambda: run.shown.startswith("observing"), timeout_s=60)
    if event == "critical":  # between two polls
        for status in ("critical", "passing"):
            await app.send(UpdateTtlCheck("service:web-h1", status))
    elif event == "deregistered":
        await app.send(DeregisterService(app.id))
        await app.register(app.id)
    elif event == "maintenance":
        await app.send(SetMaintenance(app.id, "own"))
    assert (await run.task, await fleet.tickets()) == (code, {"h1": "failed"})
    await app.send(SetMaintenance(app.id))
    is_drained = event != "maintenance"
    assert (app.id not in await fleet.serving(), "stays out of DNS" in run.error) == (is_drained, is_drained)


async def test_instance_of_an_interrupted_observation_serves_until_its_next_drain(fleet: Fleet) -> None:
    run = Run(app := fleet.apps[0], observe_s=15.0)
    await eventually(lambda: run.shown.startswith("observing"), timeout_s=60)
    run.task.cancel()
    await run.task
    assert (await Run(app, min_healthy=3).task, len(await fleet.serving())) == (10, 3)
    assert (await Run(app, code=1).task, len(await fleet.serving())) == (1, 2)


async def test_defaults_stop_a_release_that_crashes_after_45_s(fleet: Fleet) -> None:
    clock, defaults = asyncio.get_running_loop().time, dict.fromkeys(("drain_s", "within_s", "observe_s"), DEFAULT)
    began_at, bad = clock(), Run(first := fleet.apps[0], **defaults)
    await eventually(lambda: bad.shown.startswith("draining"))
    waiting = [Run(app, **defaults) for app in fleet.apps[1:]]
    await eventually(lambda: first.commands, timeout_s=60)
    drained_s = clock() - began_at
    await asyncio.sleep(50)
    await first.send(UpdateTtlCheck(f"service:{first.id}", "critical"))
    assert [(await run.task, run.app.commands) for run in (bad, *waiting)] == [(1, 1), (9, 0), (9, 0)]
    assert drained_s >= 20
    # The last host waits for longer than --within.
    assert [await run.task for run in [Run(app, **defaults) for app in fleet.apps]] == [0, 0, 0]


async def test_each_wait_counts_down(fleet: Fleet) -> None:
    run = Run(fleet.apps[0], drain_s=4.0, observe_s=6.0)
    assert await run.task == 0
    drain, checks, observation = (
        run.countdowns[key]
        for key in (("draining", "time left"), ("waiting", "timeout in"), ("observing", "time left"))
    )
    assert (drain[0], checks[0], observation[0]) == (4, 20, 6)
    assert all(seconds[-1] < seconds[0] for seconds in (drain, checks, observation))


@pytest.mark.parametrize("checks", [(), (CheckSpec(alias="db"),)], ids=["none", "alias"])
async def test_instance_without_checks_is_refused_unless_it_is_not_observed(
    fleet: Fleet, checks: tuple[CheckSpec, ...]
) -> None:
    app = fleet.apps[0]
    await app.send(RegisterService(ServiceDefinition("db", "db")))
    await app.send(RegisterService(ServiceDefinition(app.id, "web"), checks))
    with pytest.raises(ConflictError, match=r"web-h1 has no check.*--observe 0"):
        await Run(app, observe_s=1.0).task
    assert (app.commands, await fleet.tickets()) == (0, {})
    assert await Run(app, observe_s=0.0).task == 0


async def test_instance_that_returns_without_checks_fails(fleet: Fleet) -> None:
    run = Run(app := fleet.apps[0], observe_s=1.0)
    await eventually(lambda: app.commands)
    await app.send(RegisterService(ServiceDefinition(app.id, "web")))
    assert (await run.task, app.id in await fleet.serving()) == (124, False)
    assert "waiting for web-h1 to have a check" in run.error


async def test_observation_fails_while_a_threshold_tolerates_the_failed_probes(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    await (app := fleet.apps[0]).use_probe(monkeypatch, interval_ms=30_000, failures_before_critical=3)
    run = Run(app, observe_s=8.0)
    await eventually(lambda: run.shown.startswith("observing"), timeout_s=60)
    app.is_up = False
    assert (await run.task, await fleet.tickets()) == (1, {"h1": "failed"})


async def test_failed_probe_between_two_polls_restarts_the_observation(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    await (app := fleet.apps[0]).use_probe(monkeypatch, interval_ms=1000, failures_before_critical=30)
    run, clock = Run(app, observe_s=10.0), asyncio.get_running_loop().time
    await eventually(lambda: run.shown.startswith("observing"), timeout_s=60)
    run.sleep = lambda seconds: asyncio.sleep(6)  # type: ignore[method-assign]
    await asyncio.sleep(1)
    app.is_up = False
    await asyncio.sleep(2)
    app.is_up, recovered_at = True, clock()
    assert await run.task == 0
    assert clock() - recovered_at >= 10


@pytest.mark.parametrize("service_id", ["", "web-h1"])
async def test_instance_in_maintenance_is_observed_by_its_checks(fleet: Fleet, service_id: str) -> None:
    await fleet.apps[0].send(SetMaintenance(service_id, "patch day"))
    run = Run(fleet.apps[0], observe_s=5.0)
    assert (await run.task, await fleet.serving()) == (0, {"web-h2", "web-h3"})
    assert run.warnings == ["web-h1 stays out of DNS, because it or its host is in maintenance"]
