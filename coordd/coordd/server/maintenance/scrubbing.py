"""Periodically rereads the state file, to detect corruption before the data is needed.

First SQLite checks structure and indexes on the worker thread. Then the rows are verified against
their digests, in short time slices on the loop. A corrupt state is taken out of service.

A reader blocks checkpoints, and thus log compaction. So a scrub is aborted if it takes too long, or
if much is written meanwhile. The longer a scrub takes, the later the next one starts.

If a snapshot of the state was corrupt, the next scrub has no time limit. If it is aborted anyway,
the state is treated as corrupt: another server has an intact copy, whereas this one might keep
returning wrong results.
"""

from coordd.errors import CoorddError
from coordd.server.consensus.node import Node
from coordd.server.deps import Deps
from coordd.server.runtime.time_slices import begin_slice
from coordd.state.file.scrub import Inspection, Scrub
from coordd.storage.snapshot_store import SOURCE_WAL_LIMIT_BYTES, wal_bytes

_SLICE_S = 0.0015
_PAUSE_S = 0.01
"""Delay between time slices, and between polls of SQLite's check."""
_INTEGRITY_TIMEOUT = 60.0
"""Timeout of SQLite's check, in seconds."""
_ROWS_TIMEOUT = 900.0
"""Timeout of row verification, in seconds. A million rows take a few minutes."""
_REST = 9
"""Minimum delay after a scrub, in multiples of its duration."""


class Scrubbing:
    """The regular scrubs of one server's state."""

    def __init__(self, node: Node, deps: Deps) -> None:
        self._node = node
        self._helper = deps.worker
        self._path = deps.files.path
        self._interval = deps.settings.storage.scrub_interval_s
        self._report = deps.report
        self._clock = deps.clock
        self._inspection: Inspection | None = None
        self._scrub: Scrub | None = None
        self._state_file = ""
        """Name of the file that is being checked, or ""."""
        self._start: tuple[float, int] | None = None
        """The time and the WAL size when the worker started the check."""
        self._suspect = ""
        """Name of a state file whose snapshot was corrupt, until it has been fully scrubbed."""
        self.next_at = self._clock() + self._interval
        """When `run_once` has to be called next."""
        self.done = 0

    def now(self) -> None:
        """Schedule a full scrub immediately, because a snapshot of the state was corrupt."""
        self._suspect = self._node.state_file
        if not self._state_file:
            self.next_at = 0.0

    def run_once(self, now: float) -> None:
        """Continue the current scrub, or start one that is due. Call in every loop iteration.
        Raises: DamagedError if the state is corrupt and no other server can replace it."""
        if now < self.next_at:
            return
        if not self._state_file:
            self._begin(now)
            return
        self.next_at = now + _PAUSE_S
        if self._inspection is not None:
            if self._replaced or self._has_timed_out(now):
                self._inspection.stop()
        elif self._replaced:
            self._finish("")
        elif self._has_timed_out(now):
            self._abort()
        elif self._scrub is not None:
            self._advance(self._scrub)

    @property
    def _replaced(self) -> bool:
        """Return whether the file that is being checked is no longer the state."""
        return self._node.state_file != self._state_file or not self._node.has_state

    def _has_timed_out(self, now: float) -> bool:
        if self._start is None:
            return False
        began, wal = self._start
        if wal_bytes(self._path(self._state_file)) - wal > SOURCE_WAL_LIMIT_BYTES:
            return True
        timeout = _INTEGRITY_TIMEOUT if self._inspection is not None else _ROWS_TIMEOUT
        return now - began > timeout and self._suspect != self._state_file

    def _begin(self, now: float) -> None:
        self.next_at = now + self._interval
        if not self._node.has_state:
            return
        self._state_file, self.next_at = self._node.state_file, now + _PAUSE_S
        path = self._path(self._state_file)
        self._inspection = inspection = Inspection(path)

        def inspect() -> str | None:
            self._start = self._clock(), wal_bytes(path)
            return inspection.run()

        self._helper.run(inspect, self._inspected, self._failed)

    def _inspected(self, problem: str | None) -> None:
        self._inspection = None
        if problem or self._replaced:
            self._finish(problem or "")
        elif problem is None:
            self._abort()
        else:
            self._scrub = Scrub(self._path(self._state_file), lambda: self._node.machine.digests)
            self.next_at = 0.0

    def _abort(self) -> None:
        self._report("scrub aborted", "it blocked checkpoints for too long: the state is too large")
        self._finish("its snapshot was damaged" if self._suspect == self._state_file else "")

    def _advance(self, scrub: Scrub) -> None:
        try:
            problem = scrub.step(begin_slice(self._clock, _SLICE_S))
        except CoorddError as error:
            self._failed(error)
            return
        if problem == "":
            self.done += 1
            self._suspect = ""
        if problem is not None:
            self._finish(problem)

    def _finish(self, problem: str) -> None:
        now, still_current = self._clock(), self._state_file == self._node.state_file
        elapsed = now - self._start[0] if self._start is not None else 0.0
        if self._scrub is not None:
            self._scrub.close()
        self._inspection = self._scrub = self._start = None
        self._state_file = ""
        self.next_at = now + max(self._interval, _REST * elapsed)
        if problem and still_current:
            self._node.lose_state(problem, now)

    def _failed(self, error: Exception) -> None:
        if not isinstance(error, CoorddError):
            raise error
        self._report("scrub failed", str(error))
        self._finish("")

    def close(self) -> None:
        if self._inspection is not None:
            self._inspection.stop()
        if self._scrub is not None:
            self._scrub.close()
