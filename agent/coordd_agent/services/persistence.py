"""The agent's data directory: registrations, check results, the node id, run ids, its cluster and known servers.
Writes run in a thread, so the event loop never waits for the disk."""

import asyncio
import contextlib
import logging
import os
import uuid
from collections.abc import Callable, Mapping
from pathlib import Path

import msgspec

from coordd.errors import StorageError
from coordd.messages.client import ServerInfo
from coordd.messages.command import AgentRun
from coordd.processes.data_dir import UNNAMED_HOSTS
from coordd_agent.services.store import DirectoryLock, read_small, write_durably

log = logging.getLogger(__name__)

RESULTS_INTERVAL_S = 1.0
"""Interval between writes of check results, which change often and are batched."""
URGENT_RESULTS_INTERVAL_S = 0.1
"""The interval for urgent results. Losing a check's first result in a crash would keep its service
out of DNS."""
_SERVERS_FILE = "servers.json"
_CONFIGURED_FILE = "configured-servers.json"
"""What `[[servers]]` contained when the known servers were learned."""
_MEMBERS_FILE = "server-list.json"
"""The last server list, with names and roles. Monitoring and DNS use it until a server responds."""
_CLUSTER_FILE = "cluster.json"
_RUNS_FILE = "runs"
MAX_RUNS = 15
RESULTS_FILE = "ttl-reports.json"
"""The name is historical: the file holds the results of all checks."""


class KnownCluster(msgspec.Struct, frozen=True):
    """The cluster that the agent belongs to (`cluster/guard.py`)."""

    id: str
    acl_enabled: bool
    keys: tuple[str, ...]
    """The public keys that the agent's settings had."""


def has_run_before(directory: Path) -> bool:
    return os.path.exists(directory / _RUNS_FILE)


class Persistence:
    """Locks and accesses the agent's data directory. Raises: InUseError, StorageError."""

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
        new_id = str(uuid.uuid4())
        write_durably(path, new_id.encode() + b"\n")
        return new_id

    def node_name(self, host: str) -> str:
        """Return the node name: the host name, or the last saved name while the host name is a
        placeholder."""
        path = self.directory / "node-name"
        known = (read_small(path) or b"").decode(errors="replace").strip()
        if host in UNNAMED_HOSTS:
            return known or host
        if host != known:
            with contextlib.suppress(StorageError):  # a full disk must not keep the agent from starting
                write_durably(path, host.encode() + b"\n")
        return host

    def new_run(self) -> AgentRun:
        """Return a new run for this process (`AgentRun`), with the ids of earlier ones."""
        before = (read_small(self.directory / _RUNS_FILE) or b"").decode(errors="replace").split()
        return AgentRun(uuid.uuid4().hex[:16], tuple(before[-MAX_RUNS:]))

    def begin_run(self, run: AgentRun) -> None:
        """Save the run. Call this before sending it to the catalog. A failure, such as a full disk,
        is only logged."""
        try:
            write_durably(self.directory / _RUNS_FILE, "\n".join([*run.before, run.id, ""]).encode())
        except StorageError as error:
            log.warning("not saved: %s", error)

    async def save_run(self, run: AgentRun) -> None:
        """Forget earlier runs, because the catalog knows this one now."""
        await self._save(_RUNS_FILE, f"{run.id}\n".encode())

    def servers(self) -> list[tuple[str, str]]:
        """Return the client address and public key of each last known server."""
        content = read_small(self.directory / _SERVERS_FILE)
        try:
            return list(msgspec.json.decode(content, type=dict[str, str]).items()) if content else []
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise StorageError(f"{self.directory / _SERVERS_FILE} can't be read: {error}; remove it") from error

    def learned_servers(self, configured: Mapping[str, str]) -> tuple[dict[str, str], dict[str, str]]:
        """Return the learned servers to use alongside the configured ones, and those to use only if
        no configured server responds. Raises: StorageError.

        If the configuration has changed and names none of the learned servers, it refers to another
        cluster, and both results are empty.
        """
        learned = dict(self.servers())
        self._configured = _as_json(dict(sorted(configured.items())))
        before = read_small(self.directory / _CONFIGURED_FILE)
        if before == self._configured or not set(learned.values()).isdisjoint(configured.values()):
            return learned, {}
        if before is None:  # saved by an earlier version: the configured servers may be replaced by now
            return {}, learned
        log.warning("[[servers]] names a different cluster; discarding previously discovered servers")
        return {}, {}

    async def save_servers(self, servers: Mapping[str, str]) -> None:
        await self._save(_SERVERS_FILE, _as_json(dict(servers)))
        await self._save(_CONFIGURED_FILE, self._configured)

    def members(self) -> tuple[ServerInfo, ...]:
        """Return the last saved server list. An unreadable file is logged and ignored."""
        try:
            content = read_small(self.directory / _MEMBERS_FILE)
            return msgspec.json.decode(content, type=tuple[ServerInfo, ...]) if content else ()
        except (StorageError, msgspec.MsgspecError, UnicodeDecodeError) as error:
            log.warning("%s is not used: %s", self.directory / _MEMBERS_FILE, error)
            return ()

    async def save_members(self, members: tuple[ServerInfo, ...]) -> None:
        await self._save(_MEMBERS_FILE, msgspec.json.encode(members))

    def cluster(self) -> KnownCluster | None:
        """Return the saved cluster, or None if there is none. Raises: StorageError."""
        content = read_small(self.directory / _CLUSTER_FILE)
        try:
            return None if content is None else msgspec.json.decode(content, type=KnownCluster)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise StorageError(f"{self.directory / _CLUSTER_FILE} can't be read: {error}") from error

    async def save_cluster(self, cluster: KnownCluster) -> None:
        await self._save(_CLUSTER_FILE, msgspec.json.encode(cluster))

    async def save_registrations(self, content: bytes) -> None:
        """Write the registrations. They are on disk on return. Raises: StorageError, DiskFullError."""
        async with self._writing:
            await asyncio.to_thread(write_durably, self.directory / "services.json", content)

    def save_results_soon(self, urgent: bool) -> None:
        """Schedule a write of the check results. `urgent` skips the usual delay."""
        self._results_wanted.set()
        if urgent:
            self._first_result.set()

    async def run(self, results: Callable[[], bytes]) -> None:
        """Write check results when they change, until cancelled, and then once more."""
        try:
            while True:
                await self._results_wanted.wait()
                self._results_wanted.clear()
                self._first_result.clear()
                await self._save(RESULTS_FILE, results())
                await asyncio.sleep(URGENT_RESULTS_INTERVAL_S)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(RESULTS_INTERVAL_S):
                        await self._first_result.wait()
        finally:
            if self._results_wanted.is_set():
                # Write synchronously, because nothing would wait for a thread during shutdown.
                with contextlib.suppress(StorageError):
                    write_durably(self.directory / RESULTS_FILE, results())

    def close(self) -> None:
        self._lock.close()

    async def _save(self, name: str, content: bytes) -> None:
        """Write a file on a best-effort basis, logging any error."""
        try:
            async with self._writing:
                await asyncio.to_thread(write_durably, self.directory / name, content)
        except StorageError as error:
            log.warning("not saved: %s", error)


def _as_json(servers: dict[str, str]) -> bytes:
    return msgspec.json.format(msgspec.json.encode(servers), indent=1)
