"""Watches the Docker or Podman socket, and registers the services of containers while they run.

After every event and every reconnect, the agent lists all containers again, so it does not need to
interpret events and can't miss one. Services stay registered while the socket is unreachable, and
after an agent restart until the first list arrives.

Requests use HTTP/1.0, so a response ends when the connection closes. They include the API version,
because Docker has deprecated unversioned requests.
"""

import asyncio
import contextlib
import logging
import re
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from functools import reduce
from urllib.parse import quote

import msgspec

from coordd.backoff import Backoff
from coordd.errors import CoorddError, DeniedError
from coordd.messages.check import CheckSpec
from coordd_agent.checks.http import read_headers, read_status
from coordd_agent.services.containers import Described, describe_all
from coordd_agent.services.registrar import Registrar
from coordd_agent.services.registrations import Registrations, ServiceWithChecks, apply_containers, remove_service

log = logging.getLogger(__name__)

_EVENTS = '{"type":["container"],"event":["start","die","died","pause","unpause","rename","health_status"]}'
"""Events that can change the list. Podman reports `die`, but its filter calls that event `died`."""
_MAX_LIST_BYTES = 16 * 1024 * 1024
_TIMEOUT_S = 10.0
_DEBOUNCE_S = 0.1
"""Delay between listings, because events come in bursts."""
_MIN_BACKOFF_S, _MAX_BACKOFF_S = 0.5, 10.0
"""Backoff for reconnects."""


class ContainerEngine:
    def __init__(self, socket: str, registrar: Registrar, require: Callable[[Iterable[CheckSpec]], None]) -> None:
        """`require` raises DeniedError for checks that labels are not allowed to define."""
        self._socket = socket
        self._registrar = registrar
        self._require = require
        self._described: dict[str, Described] = {}
        self._errors: dict[str, str] = {}
        """Why containers are not registered, by name. Each error is logged once."""
        self._prefix = ""
        """The API version prefix for paths, such as `/v1.44`."""
        self._problem = ""
        """Why containers can't currently be listed, or ""."""

    async def run(self) -> None:
        """Watch the containers. If no socket is configured, only deregister services left by
        earlier runs."""
        if not self._socket:
            with contextlib.suppress(CoorddError):  # the registrar has logged the error
                await self._register([], {})
            return
        backoff, clock = Backoff(_MIN_BACKOFF_S, _MAX_BACKOFF_S), asyncio.get_running_loop().time
        while True:
            begun = clock()
            try:
                await self._follow()
            except (OSError, ValueError, EOFError, msgspec.MsgspecError, CoorddError) as error:
                reason = error.strerror if isinstance(error, OSError) else str(error)
                self._log_problem((reason or str(error) or "no response").lower())
            if clock() - begun > 2 * _MAX_BACKOFF_S:
                backoff.reset()
            await asyncio.sleep(backoff.next_with_jitter())

    def _log_problem(self, problem: str) -> None:
        if problem and problem != self._problem:
            log.warning("containers can't be followed at %s: %s; their registrations are kept", self._socket, problem)
        self._problem = problem

    async def _follow(self) -> None:
        """Read the list after each event, until the engine closes the connection."""
        async with self._get("/_ping") as (_, headers):
            version = headers.get(b"api-version", b"").decode("ascii", "replace")
        self._prefix = f"/v{version}" if re.fullmatch(r"\d{1,3}\.\d{1,3}", version) else ""
        async with self._get(f"{self._prefix}/events?filters={quote(_EVENTS)}") as (events, _):
            while True:
                await self._refresh()
                self._log_problem("")
                if not await events.read(_MAX_LIST_BYTES):
                    return
                await asyncio.sleep(_DEBOUNCE_S)

    async def _refresh(self) -> None:
        async with asyncio.timeout(_TIMEOUT_S), self._get(f"{self._prefix}/containers/json") as (body, _):
            try:
                await body.readexactly(_MAX_LIST_BYTES)
            except asyncio.IncompleteReadError as ended:
                content = ended.partial
            else:
                raise ValueError(f"its list has more than {_MAX_LIST_BYTES} bytes")
        # In a thread: the first list may have a thousand containers.
        self._described, errors = await asyncio.to_thread(describe_all, content, self._described)
        services: list[ServiceWithChecks] = []
        for name, described in self._described.items():
            try:
                self._require(check for service in described.services for check in service.checks)
                services += described.services
            except DeniedError as error:
                errors[name] = str(error)
            if described.error:
                errors[name] = described.error
        await self._register(services, errors)

    async def _register(self, services: Sequence[ServiceWithChecks], errors: dict[str, str]) -> None:
        """Replace the services of all containers. Raises: RequestError if the disk is full; only
        the services of stopped containers are removed then."""

        def change(known: Registrations) -> Registrations:
            changed, refused = apply_containers(known, services)
            errors.update(refused)
            return changed

        def remove_stopped(known: Registrations) -> Registrations:
            running = {service.definition.id for service in services}
            stopped = [key for key, service in known.services.items() if service.container and key not in running]
            return reduce(remove_service, stopped, known)

        try:
            await self._registrar.change(change)
        except CoorddError:
            await self._registrar.change(remove_stopped)
            raise
        for name, error in errors.items():
            if self._errors.get(name) != error:
                log.error("container %s is not registered: %s", name, error)
        self._errors = errors

    @contextlib.asynccontextmanager
    async def _get(self, path: str) -> AsyncIterator[tuple[asyncio.StreamReader, dict[bytes, bytes]]]:
        """Send a GET, and yield the response's body and headers. Raises: OSError, ValueError."""
        async with asyncio.timeout(_TIMEOUT_S):
            reader, writer = await asyncio.open_unix_connection(self._socket)
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                writer.write(f"GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n".encode())
                status, reason = await read_status(reader)
                headers: dict[bytes, bytes] = {}
                await read_headers(reader, headers)
            if status != 200:
                raise ConnectionError(f"HTTP status {status} {reason}")
            yield reader, headers
        finally:
            writer.transport.abort()
