"""The agent's data directory: registrations, the accepted content of service files, check results, its identity,
run ids, its cluster and known servers. Writes run in a thread, so the event loop never waits for the disk.

On a full disk, withdrawn registrations, runs and known servers are written to preallocated spare files. If a
spare is missing or too small, deleting a small reserve may make room.
"""

import asyncio
import contextlib
import logging
import os
import secrets
import threading
import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

import msgspec

from coordd import limits
from coordd.errors import DiskFullError, StorageError
from coordd.messages.client import ServerInfo
from coordd.messages.command import AgentRun
from coordd_agent.services.identity import Fresh, Rename, Saved
from coordd_agent.services.registrations import FileContent
from coordd_agent.services.store import (
    DirectoryLock,
    fill_reserve,
    fill_spare,
    read_small,
    release_reserve,
    write_durably,
    write_to_spare,
)

log = logging.getLogger(__name__)


RESULTS_INTERVAL_S = 1.0
"""Interval between writes of check results, which change often and are batched."""
URGENT_RESULTS_INTERVAL_S = 0.1
"""The interval for urgent results. Losing a check's first result in a crash would keep its service
out of DNS."""
_RETRY_S = 5.0
_RESERVE_BYTES = 64 * 1024
"""The size of the reserve, beyond room for a copy of the registrations."""
_NAME_FILE = "node-name"
_ID_FILE = "node-id"
_TOKEN_FILE = "token"  # noqa: S105  the name of a file
_SECRETS_FILE = "secrets.json"
_RENAME_FILE = "rename.json"
_REGISTRATIONS_FILE = "services.json"
_ACCEPTED_FILE = "accepted-files.json"
_SERVERS_FILE = "servers.json"
_CONFIGURED_FILE = "configured-servers.json"
"""What `join` and `[[servers]]` contained when the known servers were learned."""
_MEMBERS_FILE = "server-list.json"
"""The last server list, with names, roles and join ports. Monitoring and DNS use it until a server responds."""
_MEMBERS_INDEX_FILE = "server-list-index.json"
_CLUSTER_FILE = "cluster.json"
_RUNS_FILE = "runs"
_FILES_WITH_SPARE = (_REGISTRATIONS_FILE, _RUNS_FILE, _CLUSTER_FILE, _SERVERS_FILE, _CONFIGURED_FILE)
MAX_RUNS = 15
RESULTS_FILE = "ttl-reports.json"
"""The name is historical: the file holds the results of all checks."""


class KnownCluster(msgspec.Struct, frozen=True):
    """The cluster that the agent belongs to (`identity/guard.py`)."""

    id: str
    acl_enabled: bool
    keys: tuple[str, ...]
    """The public keys that the agent's settings had."""


class _Secrets(msgspec.Struct, frozen=True):
    """The secrets besides the one in the token's file."""

    pending: str = ""
    kept: tuple[str, ...] = ()
    runs: tuple[str, ...] = ()
    """The last run at the time of writing. It leaves the file of runs once a later run has claimed the node."""


class _AcceptedFiles(msgspec.Struct, frozen=True):
    """The last accepted content of each file of `services_dir`. Releases up to 0.9 ignore it."""

    runs: tuple[str, ...]
    """As in `_Secrets`. The contents may be outdated if a later run did not write them, as after a rollback."""
    contents: tuple[FileContent, ...] = ()


def has_run_before(directory: Path) -> bool:
    return os.path.exists(directory / _RUNS_FILE)


def kept_token(directory: Path) -> str:
    """Return the secret that this agent has chosen, or "" if there is none. Raises: StorageError."""
    return _read_line(directory / _TOKEN_FILE)


def fresh_values() -> Fresh:
    return Fresh(str(uuid.uuid4()), secrets.token_urlsafe(24))


class Persistence:
    """Locks and accesses the agent's data directory. Raises: InUseError, StorageError."""

    def __init__(self, directory: Path) -> None:
        self._lock = DirectoryLock(directory)
        self.directory = directory
        self._unsaved: dict[str, bytes] = {}
        """The content of the files whose last write has failed."""
        self._has_full_spare: set[str] = set()
        self._has_accepted_files = False
        self._run_ids: tuple[str, ...] = ()
        """The id of this run, once it has begun."""
        self._disk = threading.Lock()  # a write at shutdown may overlap one whose task was cancelled
        self._writing = asyncio.Lock()
        self._results_wanted = asyncio.Event()
        self._first_result = asyncio.Event()

    @property
    def registrations(self) -> bytes | None:
        return read_small(self.directory / _REGISTRATIONS_FILE)

    @property
    def results(self) -> bytes | None:
        return read_small(self.directory / RESULTS_FILE)

    def load_results(self, restore: Callable[[bytes], None]) -> None:
        """Pass the saved check results to `restore`. An unreadable file is logged and ignored,
        because the catalog has the results too."""
        try:
            if content := self.results:
                restore(content)
        except StorageError as error:
            log.warning("%s is not used: %s", self.directory / RESULTS_FILE, error)

    def identity(self, *, with_token: bool) -> Saved:
        """Raises: StorageError."""
        try:
            seeds = self._read_json(_CONFIGURED_FILE, dict[str, str])
        except StorageError:
            seeds = None
        token = kept_token(self.directory) if with_token else ""
        stored = (self._read_json(_SECRETS_FILE, _Secrets) if with_token else None) or _Secrets()
        # An earlier release may have enrolled the secret in the token's file, and left it marked as pending.
        may_be_enrolled = stored.pending == token and not set(stored.runs) <= set(self._runs())
        return Saved(
            name=_read_line(self.directory / _NAME_FILE),
            node_id=_read_line(self.directory / _ID_FILE),
            token=token,
            rename=self._read_json(_RENAME_FILE, Rename),
            servers=self._read_json(_SERVERS_FILE, dict[str, str]) or {},
            seeds=seeds,
            pending_secret="" if may_be_enrolled else stored.pending,
            kept_secrets=stored.kept,
        )

    def save_identity(self, old: Saved, new: Saved) -> None:
        """Write the files that differ. The token is last, because it completes a rename or a change of
        the secret. This blocks. Raises: StorageError."""
        if new.rename != old.rename:
            self._write(_RENAME_FILE, msgspec.json.encode(new.rename) if new.rename else b"")
        if new.node_id != old.node_id:
            self._write(_ID_FILE, f"{new.node_id}\n".encode())
        if new.name != old.name:
            self._write_or_defer(_NAME_FILE, f"{new.name}\n".encode())
        if (new.pending_secret, new.kept_secrets) != (old.pending_secret, old.kept_secrets):
            stored = _Secrets(new.pending_secret, new.kept_secrets, self._runs()[-1:])
            self._write(_SECRETS_FILE, msgspec.json.encode(stored))
        if new.token != old.token:
            self._write(_TOKEN_FILE, f"{new.token}\n".encode())

    def new_run(self) -> AgentRun:
        """Return a new run for this process (`AgentRun`), with the ids of earlier ones."""
        return AgentRun(uuid.uuid4().hex[:16], self._runs()[-MAX_RUNS:])

    def _runs(self) -> tuple[str, ...]:
        return tuple((read_small(self.directory / _RUNS_FILE) or b"").decode(errors="replace").split())

    def begin_run(self, run: AgentRun) -> None:
        """Save the run. Call this before sending it to the catalog. A failed write is retried."""
        self._run_ids = (run.id,)
        self._write_or_defer(_RUNS_FILE, "\n".join([*run.before, run.id, ""]).encode())

    async def save_run(self, run: AgentRun) -> None:
        """Forget earlier runs, because the catalog knows this one now."""
        await self._save(_RUNS_FILE, f"{run.id}\n".encode())

    async def save_servers(self, servers: Mapping[str, str], seeds: Mapping[str, str] | None = None) -> None:
        await self._save(_SERVERS_FILE, _as_json(dict(servers)))
        if seeds is not None:
            await self._save(_CONFIGURED_FILE, _as_json(dict(sorted(seeds.items()))))

    def members(self) -> tuple[ServerInfo, ...]:
        """Return the last saved server list. An unreadable file is logged and ignored."""
        try:
            content = read_small(self.directory / _MEMBERS_FILE)
            return msgspec.json.decode(content, type=tuple[ServerInfo, ...]) if content else ()
        except (StorageError, msgspec.MsgspecError, UnicodeDecodeError) as error:
            log.warning("%s is not used: %s", self.directory / _MEMBERS_FILE, error)
            return ()

    def members_index(self) -> tuple[int, int]:
        """Return the `cluster_members_index` of the saved server list, or zeros if it is unknown."""
        try:
            return self._read_json(_MEMBERS_INDEX_FILE, tuple[int, int]) or (0, 0)
        except StorageError:
            return 0, 0

    async def save_members(self, members: tuple[ServerInfo, ...], index: tuple[int, int] = (0, 0)) -> None:
        await self._save(_MEMBERS_FILE, msgspec.json.encode(members))
        await self._save(_MEMBERS_INDEX_FILE, msgspec.json.encode(index))

    def cluster(self) -> KnownCluster | None:
        """Return the saved cluster, or None if there is none. Raises: StorageError."""
        content = read_small(self.directory / _CLUSTER_FILE)
        try:
            return None if content is None else msgspec.json.decode(content, type=KnownCluster)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise StorageError(f"{self.directory / _CLUSTER_FILE} can't be read: {error}") from error

    async def save_cluster(self, cluster: KnownCluster) -> None:
        await self._save(_CLUSTER_FILE, msgspec.json.encode(cluster))

    async def save_registrations(self, content: bytes, *, use_reserve: bool = False) -> None:
        """Write the registrations. They are on disk on return. Raises: StorageError, DiskFullError."""
        async with self._writing:
            await asyncio.to_thread(self._write, _REGISTRATIONS_FILE, content, use_reserve=use_reserve)

    def accepted_files(self) -> tuple[FileContent, ...]:
        """Return the contents that the previous run accepted. An unreadable file is logged and ignored."""
        try:
            saved = self._read_json(_ACCEPTED_FILE, _AcceptedFiles)
        except StorageError as error:
            log.warning("%s is not used: %s", self.directory / _ACCEPTED_FILE, error.__cause__)
            saved = _AcceptedFiles(())
        self._has_accepted_files = saved is not None
        return saved.contents if saved and set(saved.runs) <= set(self._runs()) else ()

    async def save_accepted_files(self, contents: Sequence[FileContent]) -> None:
        """Write the accepted contents, which each run must do after `begin_run`. A failed write is retried."""
        if contents or self._has_accepted_files:
            self._has_accepted_files = True
            await self._save(_ACCEPTED_FILE, _encode_accepted(self._run_ids, contents))

    def seed(self, registrations: bytes, results: bytes) -> None:
        """Write the state for an agent's first start. This blocks. Raises: StorageError."""
        self._write(_REGISTRATIONS_FILE, registrations)
        self._write(RESULTS_FILE, results)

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
                self._write_or_defer(RESULTS_FILE, results())

    async def retry_writes(self) -> None:
        """Repeat failed writes until cancelled, and then once more."""
        try:
            while True:
                await asyncio.sleep(_RETRY_S)
                if self._unsaved:
                    async with self._writing:
                        await asyncio.to_thread(self._write_unsaved)
        finally:
            self._write_unsaved()

    def close(self) -> None:
        self._lock.close()

    def _read_json[T](self, name: str, kind: type[T]) -> T | None:
        """Return None if the file is missing or empty. Raises: StorageError."""
        content = read_small(self.directory / name)
        try:
            return msgspec.json.decode(content, type=kind) if content else None
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise StorageError(f"{self.directory / name} can't be read: {error}; remove it") from error

    async def _save(self, name: str, content: bytes) -> None:
        async with self._writing:
            await asyncio.to_thread(self._write_or_defer, name, content)

    def _write_unsaved(self) -> None:
        for name, content in list(self._unsaved.items()):
            self._write_or_defer(name, content)

    def _write_or_defer(self, name: str, content: bytes) -> None:
        """Write a file, or log the error and leave the file to `retry_writes`."""
        if name == _CONFIGURED_FILE and _SERVERS_FILE in self._unsaved:
            self._unsaved[name] = content  # new seeds must not be saved with the former cluster's servers
            return
        try:
            self._write(name, content, use_reserve=name not in (RESULTS_FILE, _ACCEPTED_FILE))
            self._unsaved.pop(name, None)
        except StorageError as error:
            if name not in self._unsaved:
                log.warning("not saved: %s", error)
            self._unsaved[name] = content

    def _write(self, name: str, content: bytes, *, use_reserve: bool = True) -> None:
        """Raises: StorageError, DiskFullError."""
        with self._disk:
            try:
                write_durably(self.directory / name, content)
            except DiskFullError:
                if not use_reserve:
                    raise
                _write_on_full_disk(self.directory / name, content)
            finally:
                self._fill_spares(written=name)
                fill_reserve(self.directory, _RESERVE_BYTES + _size(self.directory / _REGISTRATIONS_FILE))

    def _fill_spares(self, written: str) -> None:
        self._has_full_spare.discard(written)
        for name in _FILES_WITH_SPARE:
            if name not in self._has_full_spare and fill_spare(path := self.directory / name, _size(path)):
                self._has_full_spare.add(name)


def _encode_accepted(runs: tuple[str, ...], contents: Iterable[FileContent]) -> bytes:
    """Encode the contents that fit in a file which the agent can read again."""
    limit, fitting = limits.AGENT_STATE_FILE, []
    size = len(msgspec.json.encode(_AcceptedFiles(runs)))
    for content in contents:
        try:
            larger = size + len(msgspec.json.encode(content)) + len(",")
        except UnicodeEncodeError as error:  # as for a file name that is not UTF-8
            log.warning("%s is not saved for restarts: %s", content.file, error)
            continue
        if larger <= limit.size:
            fitting.append(content)
            size = larger
        else:
            log.warning("%s is not saved for restarts: the accepted files exceed %s", content.file, limit.amount)
    return msgspec.json.encode(_AcceptedFiles(runs, tuple(fitting)))


def _write_on_full_disk(path: Path, content: bytes) -> None:
    try:
        write_to_spare(path, content)
    except DiskFullError:
        release_reserve(path.parent)
        write_durably(path, content)


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:
        return 0


def _read_line(path: Path) -> str:
    return (read_small(path) or b"").decode("utf-8-sig", errors="replace").strip()


def _as_json(servers: dict[str, str]) -> bytes:
    return msgspec.json.format(msgspec.json.encode(servers), indent=1)
