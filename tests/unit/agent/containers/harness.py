"""The parts of an agent that follow containers, on virtual time, with an engine that replays its recording."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import Any, cast
from unittest import mock

from coordd.errors import DeniedError, StorageError
from coordd.messages.check import CheckSpec
from coordd_agent.catalog.diff import LocalNode
from coordd_agent.containers.engine import ContainerEngine
from coordd_agent.services.registrar import Registrar
from coordd_agent.services.registrations import FileContent
from coordd_agent.services.registry import Registry
from coordd_agent.services.services_files import Files
from coordd_agent.settings import ContainerSettings
from tests.compat.engines.hosts import HOST_ADDRESS
from tests.compat.engines.replay import Replay
from tests.unit.agent.support.tasks import running


class Disk:
    """The part of `Persistence` that a registrar uses."""

    def __init__(self, registrations: bytes | None = None) -> None:
        self.directory = Path("data")
        self.registrations = registrations
        self.error: StorageError | None = None

    async def save_registrations(self, content: bytes, *, use_reserve: bool) -> None:
        if self.error:
            raise self.error
        self.registrations = content

    def accepted_files(self) -> tuple[FileContent, ...]:
        return ()

    async def save_accepted_files(self, contents: Iterable[FileContent]) -> None:
        pass


class Follower:
    def __init__(self, disk: Disk | None = None, files: Files | None = None, **settings: Any) -> None:
        self.disk = disk or Disk()
        self.registry = Registry()
        self.registrar = Registrar(self.registry, cast(Any, self.disk), None, files or Files([], {}))
        self.node = LocalNode("a", HOST_ADDRESS, "")
        self._settings = ContainerSettings(**{"socket": "/run/engine.sock", "environment": True} | settings)

    @contextlib.asynccontextmanager
    async def following(self, engine: Replay, settle_s: float = 1.0) -> AsyncIterator[Follower]:
        follow = ContainerEngine(self._settings, self.registrar, _require, lambda: self.node).run()
        with mock.patch.object(asyncio, "open_unix_connection", engine.connect):
            async with running(self.registrar.run(), follow):
                await asyncio.sleep(settle_s)
                yield self

    @property
    def containers(self) -> set[str]:
        return {service.container for service in self.registry.services.values()} - {""}

    def answers(self) -> dict[str, list[tuple[str, int]]]:
        """Return what DNS would answer, if each check that the agent runs itself passes."""
        failing = {c.service_id for c in self.registry.checks.values() if c.spec.ttl_ms and c.status == "critical"}
        answers: dict[str, list[tuple[str, int]]] = {}
        for key, service in self.registry.services.items():
            if key not in failing:
                definition = service.definition
                name = ".".join((*definition.tags, definition.name))
                answers[name] = sorted([*answers.get(name, ()), (definition.address or HOST_ADDRESS, definition.port)])
        return answers


def _require(checks: Iterable[CheckSpec]) -> None:
    if any(check.disk for check in checks):
        raise DeniedError("a check with disk reveals details of this host")
