"""A client of Docker's API, on the socket of Docker or Podman.

Requests use HTTP/1.0, so a response ends when the connection closes. They include the API version,
because Docker has deprecated unversioned requests. Every method raises one of `ENGINE_ERRORS`.
"""

import asyncio
import contextlib
import json
import re
from collections.abc import AsyncIterator
from http import HTTPStatus
from urllib.parse import quote

import msgspec

from coordd import limits
from coordd.limits.limit import Limit
from coordd_agent.checks.http import read_headers, read_status
from coordd_agent.containers import replies
from coordd_agent.containers.replies import Container, Event, Network, Summary

ENGINE_ERRORS = (OSError, ValueError, RecursionError)
_TIMEOUT_S = 10.0
_LIST_TIMEOUT_S = 60.0
"""Podman reads the state of each container for a list."""
_DENIED = (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND)
"""A proxy in front of the socket may allow only containers and events."""
_ACTIONS = "start restore die died destroy remove pause unpause rename health_status connect disconnect"
"""The events of both engines. Podman reports `die`, but its filter calls that event `died`."""


def _filters(**values: tuple[str, ...]) -> str:
    return "filters=" + quote(json.dumps(values, separators=(",", ":")))


EVENTS = "/events?" + _filters(type=("container", "network"), event=tuple(_ACTIONS.split()))
LIVE_CONTAINERS = "/containers/json?" + _filters(status=replies.LIVE_STATES)
NOT_HEALTHY_CONTAINERS = "/containers/json?" + _filters(status=replies.LIVE_STATES, health=replies.NOT_HEALTHY)
NETWORKS = "/networks"


class StatusError(ConnectionError):
    def __init__(self, status: int, reason: str) -> None:
        super().__init__(f"HTTP status {status} {reason}")
        self.status = status


class ContainerApi:
    def __init__(self, socket: str, *, reads_environment: bool) -> None:
        self.is_podman_4 = False
        self._socket = socket
        self._reads_environment = reads_environment
        self._prefix = ""
        """The API version prefix for paths, such as `/v1.44`."""

    @contextlib.asynccontextmanager
    async def events(self) -> AsyncIterator[AsyncIterator[Event]]:
        """Subscribe to the events that can change a container's services. They end when the engine
        closes the connection."""
        await self._negotiate()
        async with self._open(self._prefix + EVENTS, _TIMEOUT_S) as (body, _):
            yield (replies.read_event(line) async for line in body)

    async def summaries(self) -> list[Summary]:
        """List the running and paused containers."""
        await self._negotiate()
        live = await self._get(LIVE_CONTAINERS, limits.CONTAINER_LIST, _LIST_TIMEOUT_S)
        not_healthy = await self._get(NOT_HEALTHY_CONTAINERS, limits.CONTAINER_LIST, _LIST_TIMEOUT_S)
        return await asyncio.to_thread(replies.read_summaries, live, not_healthy)

    async def networks(self) -> dict[str, Network] | None:
        """Return the networks by name, or None if the request is denied."""
        content = await self._get_unless(_DENIED, NETWORKS, limits.CONTAINER_LIST, _LIST_TIMEOUT_S)
        return None if content is None else replies.read_networks(content)

    async def inspect(self, container_id: str) -> Container | None:
        """Return the container, or None if it does not exist or has stopped."""
        limit = limits.CONTAINER_INSPECTION
        content = await self._get_unless((HTTPStatus.NOT_FOUND,), f"/containers/{container_id}/json", limit)
        if content is None:
            return None
        container = replies.read_inspection(content, reads_environment=self._reads_environment)
        return await self._adapt_to_podman_4(container) if self.is_podman_4 and container else container

    async def _adapt_to_podman_4(self, container: Container) -> Container:
        # Released versions saw only bound ports here, so users rely on the plain name of a container without any.
        bound = tuple(dict.fromkeys(binding.port for binding in container.bindings))
        exposed = container.exposed_ports
        if container.labels and container.network_mode == "host" and not exposed:  # it reports none there
            path = f"/images/{quote(container.image, safe=':')}/json"
            image = await self._get_unless(_DENIED, path, limits.CONTAINER_INSPECTION)
            exposed = () if image is None else replies.read_image_ports(image)
        return msgspec.structs.replace(container, mapped_ports=bound, exposed_ports=exposed)

    async def _negotiate(self) -> None:
        async with self._open("/_ping", _TIMEOUT_S) as (_, headers):
            version = headers.get(b"api-version", b"").decode("ascii", "replace")
        self._prefix = f"/v{version}" if re.fullmatch(r"\d{1,3}\.\d{1,3}", version) else ""
        self.is_podman_4 = headers.get(b"libpod-api-version", b"").startswith(b"4.")

    async def _get_unless(
        self, statuses: tuple[int, ...], path: str, limit: Limit, timeout_s: float = _TIMEOUT_S
    ) -> bytes | None:
        try:
            return await self._get(path, limit, timeout_s)
        except StatusError as error:
            if error.status in statuses:
                return None
            raise

    async def _get(self, path: str, limit: Limit, timeout_s: float) -> bytes:
        async with asyncio.timeout(timeout_s), self._open(self._prefix + path, timeout_s) as (body, _):
            try:
                await body.readexactly(limit.size + 1)
            except asyncio.IncompleteReadError as ended:
                return ended.partial
        raise ValueError(limit.too_large)

    @contextlib.asynccontextmanager
    async def _open(
        self, path: str, timeout_s: float
    ) -> AsyncIterator[tuple[asyncio.StreamReader, dict[bytes, bytes]]]:
        """Send a GET, and yield the response's body and headers."""
        async with asyncio.timeout(_TIMEOUT_S):
            # An event is one line, and contains the container's labels.
            reader, writer = await asyncio.open_unix_connection(self._socket, limit=limits.CONTAINER_INSPECTION.size)
        try:
            async with asyncio.timeout(timeout_s):
                writer.write(f"GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n".encode())
                status, reason = await read_status(reader)
                headers: dict[bytes, bytes] = {}
                await read_headers(reader, headers)
            if status != HTTPStatus.OK:
                raise StatusError(status, reason)
            yield reader, headers
        finally:
            writer.transport.abort()
