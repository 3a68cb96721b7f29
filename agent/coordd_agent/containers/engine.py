"""Keeps the services of Docker's or Podman's containers registered while the containers run.

Four tasks share an `Inventory`:

    events ----+
               +--> ids to inspect --> inspections --> inventory --> registrations
    listings --+

An event only says which container to inspect. Events get lost, so the containers are also listed
periodically, and those that differ from the inventory are inspected. Each listing also restores
services that a request or `deregister_critical_service_after` has removed.

What can't be found out stays as it is: services stay registered while the socket is unreachable,
and after a restart of the agent until their containers have been inspected.
"""

import asyncio
import contextlib
import logging
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import reduce
from typing import Protocol

from coordd.backoff import Backoff
from coordd.errors import CoorddError, DeniedError
from coordd.messages.check import CheckSpec
from coordd_agent.containers.addresses import HOST, can_publish
from coordd_agent.containers.api import ENGINE_ERRORS, ContainerApi
from coordd_agent.containers.inventory import Described, Host, Inventory, Snapshot, wanted_services
from coordd_agent.containers.labels import false_ignore_label
from coordd_agent.containers.replies import Container, Event, Network
from coordd_agent.services.registrar import MAX_LINES, Registrar
from coordd_agent.services.registrations import Registrations, ServiceWithChecks, apply_containers, suspend_service
from coordd_agent.settings import ContainerSettings

log = logging.getLogger(__name__)

LIST_INTERVAL_S = 10.0
_MAX_LIST_INTERVAL_S = 120.0
_LIST_SHARE = 0.05
"""The share of its time that an engine may spend on the lists. A slow engine is asked less often."""
_MIN_LIST_INTERVAL_S = 0.5
_SECOND_LOOK_S = 1.0
"""The delay before a container is inspected again if its event seemed to change nothing. Podman 4
sends the event of a HEALTHCHECK before it stores the result."""
_INSPECTORS = 8
"""An inspection waits while the engine stops that container, which must not delay the others."""
_MAX_QUEUED = 10_000
"""Further events are dropped, and left to a listing."""
_DEBOUNCE_S = 0.1
"""Delay between changes of the registrations, because events come in bursts."""
_MIN_BACKOFF_S, _MAX_BACKOFF_S = 0.5, 10.0
_MAX_FAILURES = 100


class _Node(Protocol):
    @property
    def address(self) -> str: ...
    @property
    def tagged_addresses(self) -> Mapping[str, str]: ...


class _InspectionQueue:
    """The ids of containers to inspect, each at most once, and those with an event first. A
    container has one inspection at a time, so that an older result can't replace a newer one."""

    def __init__(self) -> None:
        self._urgent: dict[str, bool] = {}
        """Whether each inspection is the first after its event."""
        self._routine: dict[str, None] = {}
        self._running: set[str] = set()
        self._changed = asyncio.Event()

    def add_urgent(self, container_id: str, *, is_first: bool) -> None:
        if len(self._urgent) < _MAX_QUEUED:
            self._urgent[container_id] = is_first or self._urgent.get(container_id, False)
            self._changed.set()

    def set_routine(self, container_ids: Iterable[str]) -> None:
        self._routine = dict.fromkeys(container_ids)
        self._changed.set()

    async def acquire(self) -> tuple[str, bool]:
        """Wait for an id, and return it with whether this is the first inspection after an event."""
        while True:
            for queue in (self._urgent, self._routine):
                if container_id := next((key for key in queue if key not in self._running), ""):
                    self._running.add(container_id)
                    self._routine.pop(container_id, None)
                    return container_id, self._urgent.pop(container_id, False)
            self._changed.clear()
            await self._changed.wait()

    def release(self, container_id: str) -> None:
        self._running.remove(container_id)
        self._changed.set()


class ContainerEngine:
    def __init__(
        self,
        settings: ContainerSettings,
        registrar: Registrar,
        require: Callable[[Iterable[CheckSpec]], None],
        node: Callable[[], _Node],
    ) -> None:
        """`require` raises DeniedError for checks that labels are not allowed to define."""
        self._socket = settings.socket
        self._api = ContainerApi(settings.socket, reads_environment=settings.environment)
        self._registrar = registrar
        self._require = require
        self._node = node
        self._inventory = Inventory()
        self._queue = _InspectionQueue()
        self._outdated: dict[str, object] = {}
        """The ids of the containers that await an inspection, each with a marker of the last `refresh`."""
        self._registered: dict[str, Container] = {}
        """The inspections that the registrations follow from, by container name."""
        self._networks: dict[str, Network] | None = {}
        """By name. None if a proxy denies their list."""
        self._reading_networks = asyncio.Lock()
        self._list_wanted = asyncio.Event()
        self._listed = asyncio.Event()
        """Set by the first list. Before it, a container that is not known may still be running."""
        self._changed = asyncio.Event()
        self._errors: dict[str, str] = {}
        """Why containers are not registered, by name. Each error is logged once."""
        self._outages: dict[str, str] = {}
        """Why events or lists can't currently be read."""
        self._failures: dict[str, str] = {}
        """Why containers can't currently be inspected, by id. "" after the first failure."""
        self._warned: defaultdict[str, set[str]] = defaultdict(set)
        """The names of the containers that each kind of warning has been logged for."""

    async def run(self) -> None:
        """Watch the containers. If no socket is configured, only deregister services left by
        earlier runs."""
        if not self._socket:
            with contextlib.suppress(CoorddError):  # the registrar has logged the error
                await self._register([], {})
            return
        async with asyncio.TaskGroup() as tasks:
            for work in (self._follow_events, self._list, self._reconcile, *[self._inspect] * _INSPECTORS):
                tasks.create_task(work())

    def refresh(self, names: Collection[str]) -> None:
        """Inspect these containers again. An inspection in flight does not count, because its reply may be old."""
        for key, container in self._inventory.containers.items():
            if container.name in names:
                self._outdated[key] = object()
                self._queue.add_urgent(key, is_first=True)

    def current(self, name: str) -> Container | None:
        """Return a container once an inspection since the last `refresh` is registered, and else None."""
        container = self._registered.get(name)
        if container is None or container.id in self._outdated:
            return None
        return container if self._inventory.containers.get(container.id) == container else None

    @property
    def is_unreachable(self) -> bool:
        return "list" in self._outages

    async def _follow_events(self) -> None:
        backoff, clock = Backoff(_MIN_BACKOFF_S, _MAX_BACKOFF_S), asyncio.get_running_loop().time
        while True:
            begun = clock()
            try:
                async with self._api.events() as events:
                    self._outages.pop("events", None)
                    self._list_wanted.set()
                    async for event in events:
                        self._handle(event)
                        await asyncio.sleep(0)  # buffered events would otherwise hold the loop
            except ENGINE_ERRORS as error:
                self._report_outage("events", error)
            if clock() - begun > 2 * _MAX_BACKOFF_S:
                backoff.reset()
            await asyncio.sleep(backoff.next_with_jitter())

    def _handle(self, event: Event) -> None:
        if not event.container_id:
            self._list_wanted.set()
        elif self._inventory.needs_inspection(event):
            self._queue.add_urgent(event.container_id, is_first=True)

    async def _list(self) -> None:
        backoff, clock = Backoff(_MIN_BACKOFF_S, _MAX_BACKOFF_S), asyncio.get_running_loop().time
        delay = LIST_INTERVAL_S
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay):
                    await self._list_wanted.wait()
            self._list_wanted.clear()
            begun = clock()
            try:
                summaries = await self._api.summaries()
                self._queue.set_routine(self._inventory.compare(summaries))
                listed = (summary.id for summary in summaries)
                self._failures = {key: self._failures[key] for key in listed if key in self._failures}
                self._listed.set()
                self._changed.set()
                await self._read_networks()
            except ENGINE_ERRORS as error:
                self._report_outage("list", error)
                delay = backoff.next_with_jitter()
            else:
                self._outages.pop("list", None)
                backoff.reset()
                delay = min(max(LIST_INTERVAL_S, (clock() - begun) / _LIST_SHARE), _MAX_LIST_INTERVAL_S)
            await asyncio.sleep(_MIN_LIST_INTERVAL_S)

    async def _read_networks(self, needed: Collection[str] | None = None) -> None:
        """List the networks: always, or only if one in `needed` is unknown."""

        def is_known() -> bool:
            # A network in use has been looked up before. Podman lists its default network under another name.
            return needed is not None and all(
                self._networks is None or name in self._networks or self._inventory.uses_network(name)
                for name in needed
            )

        if is_known():
            return
        async with self._reading_networks:
            if is_known():
                return
            networks = await self._api.networks()
            if networks is None and self._networks is not None:
                log.warning("%s denies the list of networks, so internal ones count as any other", self._socket)
            if networks != self._networks:
                self._networks = networks
                self._changed.set()

    async def _inspect(self) -> None:
        while True:
            container_id, is_first = await self._queue.acquire()
            if await self._update(container_id):
                self._changed.set()
            elif is_first:
                asyncio.get_running_loop().call_later(_SECOND_LOOK_S, self._look_again, container_id)
            if container_id not in self._inventory.containers:
                self._outdated.pop(container_id, None)
            self._queue.release(container_id)

    def _look_again(self, container_id: str) -> None:
        self._queue.add_urgent(container_id, is_first=False)

    async def _update(self, container_id: str) -> bool:
        """Inspect a container, and return whether the inventory has changed."""
        marker = self._outdated.get(container_id)
        try:
            container = await self._api.inspect(container_id)
            await self._read_networks(container.addresses if container else ())
            has_changed = self._inventory.record(container_id, container)
        except ENGINE_ERRORS as error:
            is_removed = self._inventory.record_failure(container_id)
            if not is_removed:
                self._report_failed_inspection(container_id, error)
            return is_removed
        self._failures.pop(container_id, None)
        if self._outdated.get(container_id) is marker:
            self._outdated.pop(container_id, None)
        if container is not None and has_changed:
            for other in self._inventory.namesakes(container):
                self._look_again(other)
            self._warn_of_doubtful_labels(container)
        return has_changed

    async def _reconcile(self) -> None:
        previous: dict[str, Described] = {}
        await self._listed.wait()
        while True:
            await self._changed.wait()
            self._changed.clear()
            # In a thread: a thousand containers may be new.
            snapshot = self._snapshot()
            wanted = await asyncio.to_thread(wanted_services, snapshot, previous)
            previous = wanted.described
            services: list[ServiceWithChecks] = []
            for name, described in wanted.described.items():
                try:
                    self._require(check for service in described.description.services for check in service.checks)
                    services += described.description.services
                except DeniedError as error:
                    wanted.errors[name] = str(error)
            with contextlib.suppress(CoorddError):  # the registrar has logged it, and the next listing retries
                await self._register(services, wanted.errors, wanted.undecided)
                oldest_first = sorted(snapshot.containers.values(), key=lambda container: container.created)
                self._registered = {row.name: row for row in oldest_first if row.name in wanted.described}
            await asyncio.sleep(_DEBOUNCE_S)

    def _snapshot(self) -> Snapshot:
        node = self._node()
        ipv6 = HOST if ":" in node.address else node.tagged_addresses.get("lan_ipv6")
        # Only the networks that matter, because each change of `Host` has all containers described again.
        networks = {name: network for name, network in (self._networks or {}).items() if not can_publish(network)}
        host = Host(networks, node.address, ipv6, self._api.is_podman_4)
        return Snapshot(dict(self._inventory.containers), dict(self._inventory.uninspected), host)

    async def _register(
        self, services: Sequence[ServiceWithChecks], errors: dict[str, str], undecided: Collection[str] = ()
    ) -> None:
        """Replace the services of all containers. Raises: RequestError if the disk is full; only
        the services that would give wrong answers are removed then."""

        def change(known: Registrations) -> Registrations:
            changed, refused = apply_containers(known, services, undecided)
            errors.update(refused)
            return changed

        def remove_outdated(known: Registrations) -> Registrations:
            changed, _ = apply_containers(known, services, undecided)
            added_checks = {check.service_id for key, check in changed.checks.items() if key not in known.checks}
            outdated = [
                key
                for key, service in known.services.items()
                if key in added_checks
                or key not in changed.services
                or changed.services[key].definition != service.definition
            ]
            return reduce(suspend_service, outdated, known)

        try:
            await self._registrar.change(change)
        except CoorddError:
            await self._registrar.change(remove_outdated)
            raise
        for name, error in errors.items():
            if self._errors.get(name) != error:
                log.error("container %s is not registered: %s", name, error)
        self._errors = errors

    def _report_outage(self, activity: str, error: Exception) -> None:
        if (problem := _reason(error)) not in self._outages.values():
            log.warning("containers can't be followed at %s: %s; their registrations are kept", self._socket, problem)
        self._outages[activity] = problem

    def _report_failed_inspection(self, container_id: str, error: Exception) -> None:
        """Log a repeated failure, unless the same one is known from an outage or another container.
        Podman fails an inspection once if it removes the container meanwhile."""
        is_repeated = container_id in self._failures
        problem = _reason(error) if is_repeated else ""
        if is_repeated and problem not in (*self._outages.values(), *self._failures.values()):
            log.warning("container %.12s can't be inspected: %s; its services stay as they are", container_id, problem)
        if is_repeated or len(self._failures) < _MAX_FAILURES:
            self._failures[container_id] = problem

    def _warn_of_doubtful_labels(self, container: Container) -> None:
        if container.ignored_variable and self._should_warn("variable", container.name):
            log.warning(
                "container %s sets the environment variable %s, which is ignored: make it a label, or set "
                "containers.environment = true",
                container.name,
                container.ignored_variable,
            )
        if (label := false_ignore_label(container.labels)) and self._should_warn("ignore", container.name):
            log.warning(
                "container %s has the label %s=%r, which hides its service with any value: remove the label to "
                "register the service",
                container.name,
                label,
                container.labels[label],
            )

    def _should_warn(self, kind: str, name: str) -> bool:
        """Allow a warning once per container name, and only for the first few, because short jobs
        would flood the log."""
        warned = self._warned[kind]
        if name in warned or len(warned) >= MAX_LINES:
            return False
        warned.add(name)
        return True


def _reason(error: Exception) -> str:
    return (error.strerror.lower() if isinstance(error, OSError) and error.strerror else str(error)) or "no response"
