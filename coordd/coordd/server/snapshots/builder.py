"""Builds, verifies and eventually deletes the snapshots that this server sends to followers.

1. The worker thread copies the state file, hashes the copy, and checks its structure and indexes.
2. Index, term and configuration are read from the copy, and the log writer looks up the chained
   checksum at that index.
3. The rows are verified against their digests, in short time slices on the loop, so that a corrupt
   page is never sent.

One snapshot is built at a time, and the newest serves all followers. An older one is kept while it
is being sent: a transfer that restarted with each new snapshot might never finish. The log after
each snapshot is retained, because the follower continues from there.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass, field

from coordd.errors import CoorddError, DamagedError, StorageError
from coordd.server.deps import Deps
from coordd.server.runtime.time_slices import begin_slice
from coordd.state.file.position import Position, read_position
from coordd.state.file.scrub import Scrub
from coordd.storage.snapshot_store import SnapshotFile
from coordd.storage.writer import ChainFound, FindChain
from coordd.types import Index, ServerId, SnapshotMeta

_RETRY_S = 5.0
"""Delay after a failed build. An immediate retry would hardly find more space."""
_CHECK_S, _CHECK_INTERVAL_S = 0.003, 0.006
"""Length of one verification time slice, and the time between their starts. This is a larger share
of the loop than a scrub gets, because the cluster lacks a server meanwhile."""


@dataclass(slots=True, eq=False)
class BuiltSnapshot:
    """A checked snapshot that can be sent."""

    name: str
    """Name of its file."""
    snapshot: SnapshotMeta
    needed_at: float
    delivered: set[ServerId] = field(default_factory=set)
    """Followers that have received the whole file. If one needs a snapshot again, the file may be
    corrupt, so a new one is built."""


@dataclass(slots=True)
class _Draft:
    """A snapshot that is not checked yet."""

    file: SnapshotFile
    position: Position
    check: Scrub
    check_at: float = 0.0
    chain: int | None = None


class SnapshotBuilder:
    """Builds and keeps all snapshots that one server sends."""

    def __init__(
        self,
        deps: Deps,
        state: Callable[[], tuple[str, Index]],
        on_corrupt: Callable[[], None],
        failed: Callable[[], None],
    ) -> None:
        """See `Snapshots` for the parameters. `failed` is called if a build fails."""
        self._store = deps.files
        self._helper = deps.worker
        self._submit = deps.writer.submit
        self._state = state
        self._report = deps.report
        self._clock = deps.clock
        self._on_corrupt = on_corrupt
        self._failed = failed
        self._keep_seconds = deps.snapshot_keep_seconds
        self._source = ""
        """Name of the state file that was copied last."""
        self._copying: Index | None = None
        """Applied index of the state when the present copying began, or None."""
        self._draft: _Draft | None = None
        self._ready: list[BuiltSnapshot] = []
        """Snapshots that can be sent, the newest last."""
        self._not_before = float("-inf")
        self.made = 0

    @property
    def indexes(self) -> list[Index]:
        """Return the indexes of all snapshots. For one still being copied, the index is a lower
        bound."""
        copying = [] if self._copying is None else [self._copying]
        draft = [] if self._draft is None else [self._draft.position.applied]
        return [*copying, *draft, *(built.snapshot.index for built in self._ready)]

    @property
    def checking(self) -> bool:
        """Return whether a snapshot is being checked, so that `run_once` must be called soon."""
        return self._draft is not None and self._draft.chain is not None

    def usable(self, peer: ServerId, at_least: Index) -> BuiltSnapshot | None:
        """Return a snapshot that this follower can use. If there is none, call `make`."""
        newest = self._ready[-1] if self._ready else None
        if newest is None or newest.snapshot.index < at_least or peer in newest.delivered:
            return None
        return newest

    def make(self) -> None:
        """Start building a snapshot, unless a build is running or has just failed. Call this until
        `usable` returns one."""
        if self._copying is not None or self._draft is not None or self._clock() < self._not_before:
            return
        source, self._copying = self._state()
        self._source = source
        self._helper.run(lambda: self._store.build(source), self._copied, self._abort)

    def _copied(self, file: SnapshotFile) -> None:
        self._copying = None
        path = self._store.path(file.name)
        try:
            position = read_position(path)
        except CoorddError as error:
            self._store.remove(file.name)
            self._abort(error)
            return
        self._draft = _Draft(file, position, Scrub(path))
        self._submit(FindChain(position.applied))  # now, before the log is compacted further

    def chain_found(self, result: ChainFound) -> None:
        """Handle the log writer's answer to `FindChain`."""
        if self._draft is None or result.index != self._draft.position.applied:
            return
        if result.chain is None:
            self._abort(StorageError("the log was compacted past the snapshot while it was built"))
        else:
            self._draft.chain = result.chain

    def run_once(self, now: float, sent: Collection[BuiltSnapshot]) -> None:
        """Verify part of a new snapshot, and delete snapshots that are no longer needed."""
        draft = self._draft
        if draft is not None and draft.chain is not None and now >= draft.check_at:
            self._check(draft, draft.chain, now)
        for built in list(self._ready):
            if built in sent:
                built.needed_at = now
            elif built is not self._ready[-1] or now - built.needed_at > self._keep_seconds:
                self._ready.remove(built)
                self._store.remove(built.name)

    def _check(self, draft: _Draft, chain: int, now: float) -> None:
        draft.check_at = now + _CHECK_INTERVAL_S
        try:
            problem = draft.check.step(begin_slice(self._clock, _CHECK_S))
        except StorageError as error:
            self._abort(error)
            return
        if problem:
            self._abort(DamagedError(f"the snapshot {draft.file.name} is damaged: {problem}"))
        elif problem is not None:
            self._finish(draft, chain, now)

    def _finish(self, draft: _Draft, chain: int, now: float) -> None:
        file, position = draft.file, draft.position
        snapshot = SnapshotMeta(
            index=position.applied,
            term=position.term,
            chain=chain,
            configuration=position.configuration,
            configuration_index=position.configuration_index,
            size=file.size,
            digest=file.digest,
        )
        self._draft = None
        self._ready.append(BuiltSnapshot(file.name, snapshot, now))
        self.made += 1
        self._report("snapshot built", f"index {position.applied}, {file.size} bytes")

    def _abort(self, error: Exception) -> None:
        self._copying, self._not_before = None, self._clock() + _RETRY_S
        self._drop_draft()
        self._report("snapshot failed", str(error))
        # If the state was replaced meanwhile, the new one is not suspect.
        if isinstance(error, DamagedError) and self._source == self._state()[0]:
            self._on_corrupt()
        self._failed()

    def _drop_draft(self) -> None:
        if self._draft is not None:
            self._draft.check.close()
            self._store.remove(self._draft.file.name)
            self._draft = None

    def drop_all(self) -> None:
        """Delete all snapshots, because the state that they were made from was replaced."""
        self._drop_draft()
        for built in self._ready:
            self._store.remove(built.name)
        self._ready.clear()
