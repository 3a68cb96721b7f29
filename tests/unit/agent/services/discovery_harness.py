"""An agent's registry, checks and anti-entropy on virtual time, with a simulated server.

The parts are connected as in `Agent`. The disk is a dictionary, and probes return `Host.health`.
"""

import asyncio
import contextlib
import json
import math
import time
from collections.abc import Callable, Coroutine, Iterator, Set
from functools import partial
from pathlib import Path
from typing import Any, cast
from unittest.mock import patch

from coordd.errors import InternalError, OutcomeUnknownError, RequestError
from coordd.messages.check import CheckSpec
from coordd.messages.client import Read, ReplyBody, Request, Write, Written
from coordd.messages.command import (
    AclBootstrap,
    AclPutPolicy,
    AclPutToken,
    AgentRun,
    CheckStatus,
    Command,
    Done,
    ServiceDefinition,
)
from coordd.messages.query import CatalogEntry
from coordd_agent.catalog.anti_entropy import AntiEntropy
from coordd_agent.checks.schedule import Outcome
from coordd_agent.services.persistence import Persistence
from coordd_agent.services.registrar import Change, CriticalServices, Registrar
from coordd_agent.services.registrations import FileContent, register
from coordd_agent.services.registry import Registry
from coordd_agent.services.runner import CheckRunner
from coordd_agent.services.services_files import Files
from coordd_agent.settings import CheckSettings, SyncSettings
from tests.correctness.sim.agents.loop import VirtualLoop
from tests.unit.agent.support.cluster import UnitCluster, secret_hash
from tests.unit.agent.support.proxy import command_of
from tests.unit.agent.support.registry import NODE

SHOP = ServiceDefinition("shop", "shop", port=80)
TTL = CheckSpec(id="ttl", ttl_ms=10_000, status="passing")
DISK_S = 0.05
"""Duration of each call in a thread."""
_TICK_S = 20.0
"""Anti-entropy needs none of the server's periodic work."""


class _SlowDiskLoop(VirtualLoop):
    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> Any:
        result = func(*args)
        return self.create_task(asyncio.sleep(DISK_S, result))


class DiscoveryHarness:
    """A host whose agent can be stopped, killed and started again. Call `close` at the end."""

    def __init__(self) -> None:
        self.disk: dict[str, bytes] = {}
        self.files: dict[str, FileContent] = {}
        self.health: dict[str, CheckStatus] = {}
        """What a probe returns, by check id. The default is critical."""
        self.on_adopt: Callable[[], None] = lambda: None
        self.on_probe: Callable[[str, CheckStatus], None] = lambda check_id, status: None
        self.after_write: Callable[[Command], None] = lambda command: None
        self.writes_left = math.inf
        """The reply to the last write is lost, and then each request fails at once."""
        self.denied: Set[str] = frozenset()
        """The services that the agent's token may not register; see `deny`."""
        self._errors: list[BaseException] = []
        self._loop = _SlowDiskLoop()
        self._loop.set_exception_handler(lambda loop, context: self._errors.append(context["exception"]))
        self._tasks: list[asyncio.Task[None]] = []
        self._is_running = False
        self._patches = contextlib.ExitStack()
        for name, value in {
            "services.registrar.read_files": lambda directory: self._files(),
            "services.runner.probe_of": lambda kind: self._probe,
            "services.persistence.DirectoryLock": lambda directory: None,
            "services.persistence.read_small": lambda path: self.disk.get(path.name),
            "services.persistence.write_durably": lambda path, content: self.disk.update({path.name: content}),
        }.items():
            self._patches.enter_context(patch(f"coordd_agent.{name}", value))
        self.cluster = self.run(self._start_cluster())
        self.cluster.proxy.on_request, self.cluster.proxy.on_reply = self._on_request, self._on_reply
        self.cluster.agent_client.token = "agent"
        self._started_at = self._loop.time()

    async def _start_cluster(self) -> UnitCluster:
        return await UnitCluster(tick_s=_TICK_S).__aenter__()

    def _on_request(self, request: Request) -> RequestError | None:
        # The client would retry a transient error, and then send a command that is seconds old.
        is_call = isinstance(request.body, Read | Write)
        return InternalError("injected outage") if is_call and self.writes_left <= 0 else None

    def _on_reply(self, request: Request, reply: ReplyBody) -> ReplyBody | RequestError:
        if not (isinstance(reply, Written) and isinstance(reply.result, Done)):
            return reply
        self.after_write(cast(Command, command_of(request)))
        self.writes_left -= 1
        return reply if self.writes_left > 0 else OutcomeUnknownError("injected loss of a reply")

    def deny(self, services: Set[str]) -> None:
        """Let the agent's token write everything in the catalog but these services."""
        state = self.cluster.state
        if not state.machine.acl_enabled:
            state.done(AclBootstrap("management", secret_hash("management")))
        rules = {
            "node_prefix": {"": "write"},
            "service_prefix": {"": "write"},
            "service": dict.fromkeys(services, "read"),
        }
        state.done(AclPutPolicy("agent", json.dumps(rules)))
        state.done(AclPutToken("agent", secret_hash("agent"), ("agent",)))
        self.denied = services

    def entry(self) -> CatalogEntry:
        entry = self.cluster.entry(NODE.name)
        assert entry is not None
        return entry

    @property
    def now(self) -> float:
        """The seconds since the cluster has started."""
        return self._loop.time() - self._started_at

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        result = self._loop.run_until_complete(work)
        if self._errors:
            raise self._errors.pop()
        for task in self._tasks:
            if task.done() and not task.cancelled():
                task.result()
        self._tasks = [task for task in self._tasks if not task.done()]
        return result

    def wait(self, seconds: float) -> None:
        self.run(asyncio.sleep(seconds))

    def change(self, change: Change) -> None:
        self.run(self.registrar.change(change))

    def report(self, check_id: str, status: CheckStatus) -> None:
        self.registry.report_ttl(check_id, status, "reported", time.time())
        self.runner.renew(check_id)

    def start(self) -> None:
        cluster, persistence = self.cluster.agent_client, Persistence(Path("data"))
        self.registry = Registry(self._registry_changed, persistence.save_results_soon)
        run = persistence.new_run()
        persistence.begin_run(run)
        self.anti_entropy = AntiEntropy(NODE, self.registry, cluster, SyncSettings(), AgentRun(run.id, run.before))
        self.runner = CheckRunner(self.registry, CheckSettings(), self._start_task, cluster, NODE.name)
        persistence.load_results(lambda results: self.registry.restore_results(results, time.time()))
        self.registrar = Registrar(self.registry, persistence, None, self._files())
        self._critical = CriticalServices(self.registry, self.registrar)
        self._is_running = True
        self.runner.reconcile(time.time())
        for work in (persistence.run(self.registry.saved_results), self.registrar.run(), self._critical.run()):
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
        with self._patches, contextlib.closing(self._loop):
            self._cancel_tasks()
            self._loop.run_until_complete(self.cluster.__aexit__())

    def _cancel_tasks(self) -> None:
        self._is_running = False
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        if tasks:
            self._loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))

    def _start_task(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        self._tasks.append(self._loop.create_task(work))
        return self._tasks[-1]

    def _registry_changed(self, checks: frozenset[str]) -> None:
        if not checks:
            self.on_adopt()
        self.anti_entropy.changed()
        if not self._is_running:
            return
        if not checks:
            self.runner.reconcile(time.time())
        self.runner.checks_changed()
        self._critical.changed(checks, time.monotonic())

    async def _probe(self, spec: CheckSpec, network: object) -> Outcome:
        status = self.health.get(spec.id, "critical")
        self.on_probe(spec.id, status)
        return Outcome(status, "probed")

    def _files(self) -> Files:
        return Files([content for _, content in sorted(self.files.items())], {})


@contextlib.contextmanager
def started() -> Iterator[DiscoveryHarness]:
    with contextlib.closing(DiscoveryHarness()) as host:
        host.start()
        yield host


def put(host: DiscoveryHarness, *specs: CheckSpec, service: ServiceDefinition = SHOP) -> None:
    host.change(partial(register, definition=service, specs=specs, as_consul=True))
    host.wait(0.1)


def dead(check_id: str) -> CheckSpec:
    return CheckSpec(id=check_id, name="dead", ttl_ms=600_000)
