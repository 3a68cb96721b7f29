"""An agent's registry, checks and anti-entropy on simulated time, against the real replicated state.

The parts are connected as in `Agent`. The disk is a dictionary, and probes return `Host.health`.
"""

import asyncio
import contextlib
import selectors
from collections.abc import Callable, Coroutine
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import patch

from coordd.errors import DeniedError, NoLeaderError
from coordd.messages.check import CheckSpec
from coordd.messages.client import ReadResult
from coordd.messages.command import AgentRun, CheckStatus, Command, Done, RaiseFeatureLevel, Register
from coordd.messages.query import Catalog, CatalogEntry, NodeCatalog, Query
from coordd.messages.versioned_fields import without_dispensable
from coordd_agent.catalog.anti_entropy import AntiEntropy
from coordd_agent.catalog.diff import LocalNode
from coordd_agent.checks.schedule import Outcome
from coordd_agent.services.persistence import Persistence
from coordd_agent.services.registrar import Change, CriticalServices, Registrar
from coordd_agent.services.registrations import FileContent
from coordd_agent.services.registry import Registry
from coordd_agent.services.runner import CheckRunner
from coordd_agent.services.services_files import Files
from coordd_agent.settings import CheckSettings, SyncSettings
from tests.unit.state.world import World

NODE = LocalNode("h1", "10.0.0.1", "id-1")
DISK_S = 0.05
"""Duration of each call in a thread."""
_EPOCH = 1_800_000_000.0


class _Selector(selectors.DefaultSelector):
    now = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        assert timeout is not None, "deadlock: no task waits for a timer"
        self.now += timeout
        return []


class _Loop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._clock = _Selector()
        super().__init__(self._clock)

    def time(self) -> float:
        return self._clock.now

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> Any:
        result = func(*args)
        return self.create_task(asyncio.sleep(DISK_S, result))


class Cluster:
    """One server. `after_write` is called after each applied command."""

    def __init__(self, level: int) -> None:
        self.world = World()
        self.world.done(RaiseFeatureLevel(self.world.term, level))
        self.level = level
        self.token = ""
        self.writes_left = float("inf")
        """The reply to the last write is lost, and an outage begins."""
        self.denied: set[str] = set()
        """Names of services that the agent's token may not register."""
        self.commands: list[Command] = []
        self.after_write: Callable[[], None] = lambda: None

    @property
    def connected(self) -> frozenset[str]:
        return frozenset({"127.0.0.1:1"} if self.writes_left > 0 else ())

    def entry(self) -> CatalogEntry | None:
        return next(iter(self.world.get(Catalog, NodeCatalog(NODE.name)).entries), None)

    async def read(self, query: Query) -> ReadResult:
        self._require_connection()
        return ReadResult(self.world.index, self.world.value(query))

    async def write(self, command: Command, **options: object) -> Done:
        self._require_connection()
        command = without_dispensable(command, self.level)
        required = self.world.machine.required(command) if isinstance(command, Register) else ()
        if names := self.denied & {one.name for one in required if one.resource == "service"}:
            raise DeniedError(f"service:write on {min(names)} is denied")
        done = self.world.done(command)
        self.commands.append(command)
        self.after_write()
        self.writes_left -= 1
        self._require_connection()
        return done

    def _require_connection(self) -> None:
        if not self.connected:
            raise NoLeaderError("no server can be reached")


class Host:
    """A host whose agent can be stopped, killed and started again. Call `close` at the end."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.disk: dict[str, bytes] = {}
        self.files: dict[str, FileContent] = {}
        self.health: dict[str, CheckStatus] = {}
        """What a probe returns, by check id. The default is critical."""
        self.on_adopt: Callable[[], None] = lambda: None
        self.on_probe: Callable[[str, CheckStatus], None] = lambda check_id, status: None
        self._loop = _Loop()
        self._tasks: list[asyncio.Task[None]] = []
        self._is_running = False
        clock = SimpleNamespace(monotonic=self._loop.time, time=self._wall_time)
        self._patches = contextlib.ExitStack()
        for name, value in {
            "catalog.anti_entropy.time": clock,
            "services.registrar.time": clock,
            "services.registrar.read_files": lambda folder: self._files(),
            "services.runner.probe_of": lambda kind: self._probe,
            "services.persistence.DirectoryLock": lambda folder: None,
            "services.persistence.read_small": lambda path: self.disk.get(path.name),
            "services.persistence.write_durably": lambda path, content: self.disk.update({path.name: content}),
        }.items():
            self._patches.enter_context(patch(f"coordd_agent.{name}", value))

    @property
    def now(self) -> float:
        return self._loop.time()

    def run(self, work: Coroutine[Any, Any, object]) -> None:
        self._loop.run_until_complete(work)
        for task in self._tasks:
            if task.done() and not task.cancelled():
                task.result()
        self._tasks = [task for task in self._tasks if not task.done()]

    def wait(self, seconds: float) -> None:
        self.run(asyncio.sleep(seconds))

    def change(self, change: Change) -> None:
        self.run(self.registrar.change(change))

    def report(self, check_id: str, status: CheckStatus) -> None:
        self.registry.report_ttl(check_id, status, "reported", self._wall_time())
        self.runner.renew(check_id)

    def start(self) -> None:
        cluster, keeper = cast(Any, self.cluster), Persistence(Path("data"))
        self.registry = Registry(self._registry_changed, keeper.save_results_soon)
        run = keeper.new_run()
        keeper.begin_run(run)
        self.anti_entropy = AntiEntropy(NODE, self.registry, cluster, SyncSettings(), AgentRun(run.id, run.before))
        self.runner = CheckRunner(self.registry, CheckSettings(), self._start_task, cluster, NODE.name)
        if results := keeper.results:
            self.registry.restore_results(results, self._wall_time())
        self.registrar = Registrar(self.registry, keeper, None, self._files())
        self._critical = CriticalServices(self.registry, self.registrar)
        self._is_running = True
        self.runner.reconcile(self._wall_time())
        for work in (keeper.run(self.registry.saved_results), self.registrar.run(), self._critical.run()):
            self._start_task(work)
        self._start_task(self.anti_entropy.run())
        self.wait(2 * DISK_S)

    def stop(self) -> None:
        self.run(self.anti_entropy.shut_down())
        self._cancel_tasks()

    def kill(self) -> None:
        saved = dict(self.disk)
        self._cancel_tasks()
        self.disk = saved

    def close(self) -> None:
        with self._patches, contextlib.closing(self._loop), contextlib.closing(self.cluster.world):
            self._cancel_tasks()

    def _cancel_tasks(self) -> None:
        self._is_running = False
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        if tasks:
            self._loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))

    def _start_task(self, work: Coroutine[None, None, None]) -> "asyncio.Task[None]":
        self._tasks.append(self._loop.create_task(work))
        return self._tasks[-1]

    def _registry_changed(self, checks: frozenset[str]) -> None:
        if not checks:
            self.on_adopt()
        self.anti_entropy.changed()
        if not self._is_running:
            return
        if not checks:
            self.runner.reconcile(self._wall_time())
        self.runner.checks_changed()
        self._critical.changed(checks, self.now)

    async def _probe(self, spec: CheckSpec, network: object) -> Outcome:
        status = self.health.get(spec.id, "critical")
        self.on_probe(spec.id, status)
        return Outcome(status, "probed")

    def _files(self) -> Files:
        return Files([content for _, content in sorted(self.files.items())], {})

    def _wall_time(self) -> float:
        return _EPOCH + self.now
