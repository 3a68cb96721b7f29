"""Ephemeral keys and services, which exist only as long as the process that created them.

    async with AsyncEphemeralKey(client, "workers/host 1", "10.0.0.7"):
        ...    # the key exists until the end of the block, or until 15 s after the process has died

A background worker renews them during the block.
"""

import os
import socket
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import suppress
from types import MappingProxyType
from typing import Self

from coordd.client import request_types
from coordd.client._async.requests import AsyncRequests
from coordd.client._async.shell import Event, Worker, start, wait
from coordd.client.locks import MIN_TTL_S
from coordd.client.request_types import ClientRequest
from coordd.client.transactions import delete, if_key
from coordd.errors import ConfigError, ConflictError, CoorddError, InvalidError, NotFoundError
from coordd.messages.check import CheckSpec
from coordd.messages.client import ReplyBody
from coordd.messages.command import KvPut, ServiceDefinition, Step
from coordd.messages.local import DeregisterService, LocalBody, RegisterService, UpdateTtlCheck
from coordd.messages.query import Transacted

_MIN_DEREGISTER_MS = 60_000
_TRIES = 10
"""Number of attempts to set a key while others change it."""


class _AsyncEphemeral(ABC):
    """A resource that exists during a `with` block. A background worker renews it every third of
    its TTL, and recreates it if it is gone."""

    def __init__(self, client: AsyncRequests, ttl: float) -> None:
        if not MIN_TTL_S <= ttl <= 86_400:
            raise InvalidError(f"TTL must be between {MIN_TTL_S:g} s and one day, not {ttl} s")
        self._client = client
        self._ttl = ttl
        self._ended = Event()
        self._worker: Worker | None = None
        self._process = 0

    @abstractmethod
    async def _begin(self) -> None: ...

    @abstractmethod
    async def _renew(self) -> None:
        """Reset the TTL. Raises: NotFoundError if the resource is gone."""

    @abstractmethod
    async def _end(self) -> None: ...

    async def __aenter__(self) -> Self:
        await self._begin()
        self._process = os.getpid()
        self._worker = start(self._keep_alive, "coordd-kept")
        return self

    async def __aexit__(self, *exception: object) -> None:
        """Delete it. If the cluster can't be reached, it disappears after its TTL."""
        if self._process != os.getpid():  # a forked child is leaving its parent's block
            return
        self._ended.set()
        with suppress(CoorddError):
            await self._end()

    async def _keep_alive(self) -> None:
        while True:
            await wait(self._ended, self._ttl / 3)
            if self._ended.is_set():
                return
            try:
                await self._renew()
            except NotFoundError:
                with suppress(CoorddError):  # if this fails, the next renewal fails too and tries again
                    await self._begin()
                    if self._ended.is_set():
                        await self._end()
            except CoorddError:
                pass  # the next renewal may succeed in time


class AsyncEphemeralKey(_AsyncEphemeral):
    """A key that is deleted at the end of the `with` block, or `ttl` seconds after its process has
    died.

    If two processes set the same key, the later one replaces the value of the earlier one.
    """

    def __init__(self, client: AsyncRequests, key: str, value: bytes | str = b"", *, ttl: float = 15.0) -> None:
        super().__init__(client, ttl)
        self.key = key
        self._value = value.encode() if isinstance(value, str) else value
        self._session = ""

    async def _begin(self) -> None:
        """Set the key. Raises: as `kv_put`; ConflictError if the key exists without a session,
        since a permanent key must not become ephemeral."""
        key, refused = self.key, ""
        name = f"key {key[:256]} ({socket.gethostname()}, process {os.getpid()})"
        session = await self._client.create_session(ttl=self._ttl, lock_delay=0, behavior="delete", name=name)
        put = Step(change=KvPut(key, self._value, acquire=session))
        for _ in range(_TRIES):
            existing = await self._client.kv_get(key)
            if existing is not None and not existing.session:
                refused = "it already exists and is not ephemeral"
                break
            # The key may still belong to a process that was killed, until its session ends. Replace it.
            free = (
                (if_key(key, index=0),) if existing is None else (if_key(key, index=existing.modify_index), delete(key))
            )
            done = await self._client.transact((*free, put))
            if not isinstance(done, Transacted) or not done.errors:
                self._session = session
                return
            refused = done.errors[0].text
        await self._client.destroy_session(session)
        raise ConflictError(f"key {key!r} can't be put: {refused}")

    async def _renew(self) -> None:
        await self._client.renew_session(self._session)
        if await self._client.kv_get(self.key) is None:
            await self._end()
            raise NotFoundError(f"key {self.key!r} was deleted")

    async def _end(self) -> None:
        await self._client.destroy_session(self._session)


class AsyncService(_AsyncEphemeral):
    """An instance of a service on this host, registered at the host's agent during a `with` block.

    If the process dies, DNS stops returning the instance after `ttl` seconds, and it is
    deregistered a minute later. `id` is by default NAME, or NAME-PORT if there is a port. Another
    registration with the same id replaces this one.
    """

    def __init__(
        self,
        client: AsyncRequests,
        name: str,
        *,
        port: int = 0,
        address: str = "",
        tags: Sequence[str] = (),
        meta: Mapping[str, str] = MappingProxyType({}),
        id: str = "",
        ttl: float = 15.0,
    ) -> None:
        super().__init__(client, ttl)
        if not client.agent:
            raise ConfigError(f"service {name!r} can only be registered through this host's agent: Client(agent=PATH)")
        self.id = id or (f"{name}-{port}" if port else name)
        self._definition = ServiceDefinition(self.id, name, tuple(tags), address, port, dict(meta))

    async def _begin(self) -> None:
        check = CheckSpec(
            id=f"service:{self.id}",
            ttl_ms=int(self._ttl * 1000),
            status="passing",
            deregister_critical_service_after_ms=_MIN_DEREGISTER_MS,
        )
        await self._send(RegisterService(self._definition, (check,)))

    async def _renew(self) -> None:
        await self._send(UpdateTtlCheck(f"service:{self.id}", "passing"))

    async def _end(self) -> None:
        await self._send(DeregisterService(self.id))

    async def _send(self, body: LocalBody) -> None:
        wanted: ClientRequest[ReplyBody] = request_types.request(body)  # type: ignore[arg-type]
        await self._client.ask(wanted)
