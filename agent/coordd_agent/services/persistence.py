"""Reads and writes the agent's data folder: registrations, results of checks, the node's id, the
ids of the agent's runs, and the known servers. A thread writes, so the event loop never waits
for the disk."""

import asyncio
import contextlib
import logging
import uuid
from collections.abc import Callable, Mapping
from pathlib import Path

import msgspec

from coordd.errors import StorageError
from coordd.messages.command import AgentRun
from coordd.processes.data_dir import UNNAMED_HOSTS
from coordd_agent.services.store import DirectoryLock, read_small, write_durably

log = logging.getLogger(__name__)

RESULTS_PAUSE_S = 1.0
"""Pause between two writes of check results. They change often and are written together."""
FIRST_RESULTS_PAUSE_S = 0.1
"""The same for urgent ones, such as a check's first result, without which DNS lacks the service after a crash."""
_SERVERS_FILE = "servers.json"
_CONFIGURED_FILE = "configured-servers.json"
"""What `[[servers]]` contained when the known servers were learned."""
_RUNS_FILE = "runs"
MAX_RUNS = 15
RESULTS_FILE = "ttl-reports.json"
"""The file once contained only reports of TTL checks, hence its name."""


class Persistence:
    """The data folder of the agent, which it locks. Raises: InUseError, StorageError."""

    def __init__(self, directory: Path) -> None:
        self._lock = DirectoryLock(directory)
        self.directory = directory
        self._configured = _as_json({})
        self._writing = asyncio.Lock()
        self._results_wanted = asyncio.Event()
        self._first_result = asyncio.Event()

    @property
    def registrations(self) -> bytes | None:
        return read_small(self.directory / "services.json")

    @property
    def results(self) -> bytes | None:
        return read_small(self.directory / RESULTS_FILE)

    def node_id(self) -> str:
        """Return the id of this installation. It is created at the first start."""
        path = self.directory / "node-id"
        known = read_small(path)
        if known is not None and known.strip():
            return known.decode("utf-8-sig", errors="replace").strip()
        drawn = str(uuid.uuid4())
        write_durably(path, drawn.encode() + b"\n")
        return drawn

    def node_name(self, host: str) -> str:
        """Return the name of this node: that of the host, or the last one while the host has none."""
        path = self.directory / "node-name"
        known = (read_small(path) or b"").decode(errors="replace").strip()
        if host in UNNAMED_HOSTS:
            return known or host
        if host != known:
            with contextlib.suppress(StorageError):  # a full disk keeps no agent from starting
                write_durably(path, host.encode() + b"\n")
        return host

    def new_run(self) -> AgentRun:
        """Return a new run for this process (`AgentRun`), with the ids of earlier ones."""
        before = (read_small(self.directory / _RUNS_FILE) or b"").decode(errors="replace").split()
        return AgentRun(uuid.uuid4().hex[:16], tuple(before[-MAX_RUNS:]))

    def begin_run(self, run: AgentRun) -> None:
        """Save the run. This must happen before the catalog hears of it. If the disk is full, the
        agent starts nevertheless."""
        try:
            write_durably(self.directory / _RUNS_FILE, "\n".join([*run.before, run.id, ""]).encode())
        except StorageError as error:
            log.warning("not saved: %s", error)

    async def save_run(self, run: AgentRun) -> None:
        """Forget earlier runs, because the catalog knows this one now."""
        await self._save(_RUNS_FILE, f"{run.id}\n".encode())

    def servers(self) -> list[tuple[str, str]]:
        """Return client address and public key of the servers that were last known."""
        content = read_small(self.directory / _SERVERS_FILE)
        try:
            return list(msgspec.json.decode(content, type=dict[str, str]).items()) if content else []
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise StorageError(f"{self.directory / _SERVERS_FILE} can't be read: {error}; remove it") from error

    def servers_beside(self, configured: Mapping[str, str]) -> tuple[dict[str, str], dict[str, str]]:
        """Return the known servers to use together with the configured ones, and those to use only
        if none of the configured servers answers. Raises: StorageError.

        If other servers were configured when they were learned, and none of them is configured now,
        the configuration means another cluster. Then there are none.
        """
        learned = dict(self.servers())
        self._configured = _as_json(dict(sorted(configured.items())))
        before = read_small(self.directory / _CONFIGURED_FILE)
        if before == self._configured or not set(learned.values()).isdisjoint(configured.values()):
            return learned, {}
        if before is None:  # saved by an earlier version: the configured servers may be replaced by now
            return {}, learned
        log.warning("[[servers]] names another cluster than before: its servers are forgotten")
        return {}, {}

    async def save_servers(self, servers: Mapping[str, str]) -> None:
        await self._save(_SERVERS_FILE, _as_json(dict(servers)))
        await self._save(_CONFIGURED_FILE, self._configured)

    async def save_registrations(self, content: bytes) -> None:
        """Write the registrations. They are on disk on return. Raises: StorageError, DiskFullError."""
        async with self._writing:
            await asyncio.to_thread(write_durably, self.directory / "services.json", content)

    def save_results_soon(self, first: bool) -> None:
        """Have the results written. `first` has them written without the usual pause."""
        self._results_wanted.set()
        if first:
            self._first_result.set()

    async def run(self, results: Callable[[], bytes]) -> None:
        """Write check results when they change, until cancelled, and then once more."""
        try:
            while True:
                await self._results_wanted.wait()
                self._results_wanted.clear()
                self._first_result.clear()
                await self._save(RESULTS_FILE, results())
                await asyncio.sleep(FIRST_RESULTS_PAUSE_S)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(RESULTS_PAUSE_S):
                        await self._first_result.wait()
        finally:
            if self._results_wanted.is_set():
                # Not in a thread: nobody would wait for its end any more.
                with contextlib.suppress(StorageError):
                    write_durably(self.directory / RESULTS_FILE, results())

    def close(self) -> None:
        self._lock.close()

    async def _save(self, name: str, content: bytes) -> None:
        """Write a file that the agent can do without. An error is logged."""
        try:
            async with self._writing:
                await asyncio.to_thread(write_durably, self.directory / name, content)
        except StorageError as error:
            log.warning("not saved: %s", error)


def _as_json(servers: dict[str, str]) -> bytes:
    return msgspec.json.format(msgspec.json.encode(servers), indent=1)
