"""Applies changes to this host's registrations, persisting each one before it takes effect.

Changes are queued, applied in order and written as one batch. A rejected change does not affect the
others. A reload of the files is queued like any other change, so reloads never overlap.

If the disk is full or has failed, a change that only withdraws something takes effect anyway, or
clients would still be sent to an instance that has shut down. The write is retried until it succeeds.
A restart before that undoes the change.
"""

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypeAlias

from coordd import limits
from coordd.errors import BusyError, CoorddError, DiskFullError, RequestError, StorageError
from coordd.messages.validation import dns_fault
from coordd_agent.services.file_definitions import apply_files, restore_files
from coordd_agent.services.persistence import Persistence
from coordd_agent.services.registrations import (
    NO_REGISTRATIONS,
    FileContent,
    LocalCheck,
    LocalService,
    Registrations,
    describe_owner,
    from_bytes,
    only_withdraws,
    suspend_service,
    to_bytes,
)
from coordd_agent.services.registry import Registry
from coordd_agent.services.restarts import with_successors
from coordd_agent.services.services_files import Files, read_files

log = logging.getLogger(__name__)

Change: TypeAlias = Callable[[Registrations], Registrations]
_RETRY_S = 5.0
MAX_LINES = 20
"""Maximum log lines per change. A reload can register thousands of services."""
MIN_CRITICAL_S = 60.0
"""Minimum time before a critical service is deregistered, as in Consul. The service may only be
restarting."""
REAP_INTERVAL_S = 5.0


class _Waiting(NamedTuple):
    change: Change
    done: asyncio.Future[None]


class Registrar:
    def __init__(self, registry: Registry, persistence: Persistence, services_dir: Path | None, files: Files) -> None:
        """Load the saved registrations and apply the service files. Raises: StorageError."""
        self.file_errors: dict[str, str] = {}
        self.warnings: tuple[str, ...] = ()
        """A warning for callers, while the registrations in effect can't be saved."""
        self._registry = registry
        self._persistence = persistence
        self._services_dir = services_dir
        self._queue: deque[_Waiting] = deque()
        self._wanted = asyncio.Event()
        self._reading = asyncio.Lock()
        saved = persistence.registrations
        known = from_bytes(saved) if saved else NO_REGISTRATIONS
        self._saved = to_bytes(known)
        self._saved_contents: list[FileContent] | None = None
        """The accepted contents of files as this run last saved them."""
        self._refusal = "not loaded"
        known = restore_files(known, persistence.accepted_files())
        # Without saved contents, as after an upgrade, a rejection could remove services that were in DNS.
        registered = with_successors(self._change_for_files(files, may_take_ids=not known.files.accepted)(known))
        _warn_of_invalid_dns_names(registered, NO_REGISTRATIONS)
        registry.adopt(registered)
        self._refusal = "not reloaded"
        # A file may have replaced what a request had registered. That must not come back when the
        # file is removed.
        self._dirty = to_bytes(registry.registered) != self._saved
        if self._dirty:
            self._wanted.set()

    async def change(self, change: Change) -> None:
        """Apply a change. On return it is in effect, and on disk unless it only withdraws something
        and the disk has failed. Raises: RequestError; nothing has changed then."""
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._queue.append(_Waiting(change, done))
        self._wanted.set()
        await done

    async def reload(self) -> None:
        """Reload the service files. A file with errors is logged and keeps its previous
        definitions. Raises: ConfigError if the directory can't be read, RequestError."""
        async with self._reading:
            files = await asyncio.to_thread(read_files, self._services_dir)
            await self.change(self._change_for_files(files))

    async def run(self) -> None:
        await self._save_accepted_files()
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_RETRY_S if self._dirty else None):
                    await self._wanted.wait()
            self._wanted.clear()
            waiting = list(self._queue)
            self._queue.clear()
            await self._apply(waiting)

    async def _apply(self, waiting: list[_Waiting]) -> None:
        registered, errors = _applied(self._registry.registered, waiting)
        content = to_bytes(registered)
        if len(content) > limits.AGENT_STATE_FILE.size:
            waiting = [_Waiting(partial(_within_file_limit, pending.change), pending.done) for pending in waiting]
            registered, errors = _applied(self._registry.registered, waiting)
            content = to_bytes(registered)
        try:
            await self._save(content)
        except StorageError as error:
            registered, errors = _applied(self._registry.registered, waiting, self._refusal_for(error))
            self._dirty = True
            with contextlib.suppress(StorageError):
                await self._save(to_bytes(registered), use_reserve=True)
            if self._dirty:
                self.warnings = (f"not saved yet, so a restart of the agent may undo the change: {error}",)
            if any(errors):
                log.error("a change of the registrations was refused: %s", error)
            if self._dirty and registered != self._registry.registered:
                log.error("a change is in effect, but a restart undoes it until it can be saved: %s", error)
        is_reloaded = registered.files is not self._registry.registered.files
        if registered is not self._registry.registered:
            _warn_of_invalid_dns_names(registered, self._registry.registered)
            _log_changes(registered, self._registry.registered)
            self._registry.adopt(registered)
        if is_reloaded:
            await self._save_accepted_files()
        for pending, refusal in zip(waiting, errors, strict=True):
            _resolve(pending.done, refusal)

    async def _save(self, content: bytes, *, use_reserve: bool = False) -> None:
        """Raises: StorageError."""
        if content != self._saved:
            await self._persistence.save_registrations(content, use_reserve=use_reserve)
        self._saved, self._dirty, self.warnings = content, False, ()

    async def _save_accepted_files(self) -> None:
        contents = [definitions.content for definitions in self._registry.registered.files.accepted.values()]
        if contents != self._saved_contents:
            await self._persistence.save_accepted_files(contents)
            self._saved_contents = contents

    def _refusal_for(self, error: StorageError) -> RequestError:
        if isinstance(error, DiskFullError):
            return RequestError(f"the disk of {self._persistence.directory} on this host is full: nothing was changed")
        return RequestError(f"{error}; nothing was changed")

    def _change_for_files(self, files: Files, *, may_take_ids: bool = False) -> Change:
        def change(known: Registrations) -> Registrations:
            changed, refused = apply_files(known, files.contents, files.errors, may_take_ids=may_take_ids)
            errors = {**files.errors, **refused}
            for file, error in errors.items():
                log.error("%s: %s: %s", self._refusal, file, error)
            self.file_errors = errors
            _warn_of_taken_check_ids(changed, known)
            return changed

        return change


def _applied(
    known: Registrations, waiting: list[_Waiting], unsaved: RequestError | None = None
) -> tuple[Registrations, list[RequestError | None]]:
    """Return the registrations after the changes, and each change's error. With `unsaved`, that is
    the error of the changes that must not take effect without the disk."""
    errors: list[RequestError | None] = []
    for pending in waiting:
        try:
            changed = with_successors(pending.change(known))
        except RequestError as error:
            errors.append(error)
            continue
        if unsaved is None or only_withdraws(known, changed) or to_bytes(changed) == to_bytes(known):
            known = changed
            errors.append(None)
        else:
            errors.append(unsaved)
    return known, errors


def _within_file_limit(change: Change, known: Registrations) -> Registrations:
    """Apply a change, unless the agent could not read the saved result at its next start. Raises: RequestError."""
    changed, limit = change(known), limits.AGENT_STATE_FILE
    if len(to_bytes(changed)) > limit.size:
        raise BusyError(f"this agent's registrations would exceed {limit.amount}, which is its limit; deregister some")
    return changed


def _warn_of_invalid_dns_names(registered: Registrations, before: Registrations) -> None:
    known = {service.definition.name for service in before.services.values()}
    for name in sorted({service.definition.name for service in registered.services.values()} - known):
        if problem := dns_fault(name):
            log.warning("%s", problem)


def _warn_of_taken_check_ids(registered: Registrations, before: Registrations) -> None:
    taken = [
        (new.file, key, describe_owner(old))
        for key, old in before.checks.items()
        if not old.file and (new := registered.checks.get(key)) and new.service_id != old.service_id
    ]
    for file, key, owner in taken[:MAX_LINES]:
        log.warning("%s takes check id %s from %s, which loses that check; use another id", file, key, owner)


def _log_changes(registered: Registrations, before: Registrations) -> None:
    """Log registrations and deregistrations. Operators watch these lines in `/v1/agent/monitor`."""
    was = {key: service.definition for key, service in before.services.items()}
    now = {key: service.definition for key, service in registered.services.items()}
    changed = [("registered", key) for key, definition in now.items() if was.get(key) != definition]
    changed += [("deregistered", key) for key in was if key not in now]
    for what, key in changed[:MAX_LINES]:
        log.info("service %s %s", key, what)
    if len(changed) > MAX_LINES:
        log.info("%d more services registered or deregistered", len(changed) - MAX_LINES)
    returned = [key for key in registered.maintenance if key in now and key not in was]
    for key in returned[:MAX_LINES]:
        log.info("service %s is still in maintenance", key)
    resumed = [key for key in before.maintenance if key in now and key not in registered.maintenance]
    for key in resumed[:MAX_LINES]:
        log.info("maintenance of service %s ended", key)


def _resolve(done: asyncio.Future[None], error: RequestError | None) -> None:
    """Resolve a caller's future, unless it was cancelled."""
    if done.done():
        return
    if error is None:
        done.set_result(None)
    else:
        done.set_exception(error)


class _Timer(NamedTuple):
    """When a check became critical (monotonic seconds), and the registration it had then."""

    since: float
    service: LocalService
    check: LocalCheck

    def is_current(self, known: Registrations) -> bool:
        """Return whether the service and check have not been re-registered, which always creates
        new objects."""
        check = self.check
        return known.services.get(check.service_id) is self.service and known.checks.get(check.spec.id) is check

    def is_due(self, now: float) -> bool:
        return now - self.since >= max(MIN_CRITICAL_S, self.check.spec.deregister_critical_service_after_ms / 1000)


class CriticalServices:
    """Deregisters services that have been critical for too long
    (`deregister_critical_service_after_ms` of a check). Registering the service or the check again
    restarts the timer, and so does a restart of the agent. While the agent is down, the cluster's
    leader takes over."""

    def __init__(self, registry: Registry, registrar: Registrar) -> None:
        self._registry = registry
        self._registrar = registrar
        self._timers: dict[str, _Timer] = {}
        """By check id."""

    def changed(self, checks: Collection[str], now: float) -> None:
        """Update the timers of these checks after their results changed. An empty collection means
        that the registrations changed, and updates all timers."""
        known = self._registry.registered
        for check_id in checks or [*self._timers, *self._registry.checks]:
            state, timer = self._registry.checks.get(check_id), self._timers.get(check_id)
            has_limit = state and state.service_id in known.services and state.spec.deregister_critical_service_after_ms
            if not (state and has_limit and state.status == "critical"):
                self._timers.pop(check_id, None)
            elif timer is None or not timer.is_current(known):
                self._timers[check_id] = _Timer(now, known.services[state.service_id], known.checks[check_id])

    def due(self, now: float) -> dict[str, str]:
        """Return the services to deregister, each with the check that triggered it."""
        return {timer.check.service_id: check_id for check_id, timer in self._timers.items() if timer.is_due(now)}

    async def run(self) -> None:
        self.changed((), time.monotonic())
        while True:
            await asyncio.sleep(REAP_INTERVAL_S)
            for service_id, check_id in self.due(time.monotonic()).items():
                try:
                    await self._deregister(service_id, check_id)
                except CoorddError as error:
                    log.warning("service %s can't be deregistered: %s", service_id, error)

    async def _deregister(self, service_id: str, check_id: str) -> None:
        """Deregister a service, unless it recovers or registers again while the change waits in the queue."""
        is_removed = False

        def change(known: Registrations) -> Registrations:
            nonlocal is_removed
            timer = self._timers.get(check_id)
            is_removed = timer is not None and timer.is_current(known) and timer.is_due(time.monotonic())
            return suspend_service(known, service_id) if is_removed else known

        await self._registrar.change(change)
        if is_removed:
            log.warning("service %s deregistered: its check %s was critical for too long", service_id, check_id)
