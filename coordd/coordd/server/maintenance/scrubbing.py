"""Periodically rereads the state file, to detect corruption before the data is needed.

First the rows and indexes are verified in short steps on the loop, between which anything may be
written. Then SQLite checks the structure of pages on the worker thread. That needs one read
transaction, so it covers only what is small: the whole file, or else each small table. A corrupt
state is taken out of service.

If a snapshot of the state was corrupt, a scrub begins at once, and SQLite checks the whole file.
"""

from collections.abc import Mapping

from coordd.errors import CoorddError
from coordd.server.consensus.node import Node
from coordd.server.deps import Deps
from coordd.server.runtime.time_slices import Pace, begin_slice
from coordd.state.file.checkpoint import log_bytes
from coordd.state.file.scrub import Inspection, LiveScrub

_CALM, _BRISK, _URGENT = Pace(0.002, 1 / 8), Pace(0.005, 1 / 2), Pace(0.015, 1)
_BRISK_OVERRUN, _URGENT_OVERRUN = 1.1, 1.5
_WORK_PER_INTERVAL_S = 0.3
"""A scrub that works for longer than this delays the next one in proportion. With the default
interval, scrubs take at most 0.5 % of a core."""
_MAX_DELAY_S = 6 * 3600.0
_RETRY_S = 1.0
_POLL_S = 0.01
_SMALL_WORK = 100_000
"""SQLite checks this much in a fraction of a second: 20,000 short rows, or 50 MB."""
_GRACE_S = 0.5
"""How long SQLite's check may run before it yields to a checkpoint."""
_SUSPECT_WAL_BYTES = 256 * 1024 * 1024
"""After a corrupt snapshot it yields only once the WAL has grown by this much."""


def pace_for(overrun: float, is_suspect: bool) -> Pace:
    """Return the pace for a `LiveScrub.overrun`. A scan that chases inserted rows finally gets a
    longer slice than applying does, and verifying a row is cheaper than inserting it. So it ends."""
    if overrun > _URGENT_OVERRUN:
        return _URGENT
    return _BRISK if is_suspect or overrun > _BRISK_OVERRUN else _CALM


def delay_after(work_s: float, interval_s: float) -> float:
    """Return the time between a scrub that has worked for `work_s` and the next one."""
    return max(interval_s, min(interval_s * work_s / _WORK_PER_INTERVAL_S, _MAX_DELAY_S))


def inspected_tables(work: Mapping[str, int]) -> list[str] | None:
    """Return the tables that are small enough for SQLite's check, or None if the whole file is."""
    return None if sum(work.values()) <= _SMALL_WORK else [name for name in work if work[name] <= _SMALL_WORK]


class Scrubbing:
    """The regular scrubs of one server's state."""

    def __init__(self, node: Node, deps: Deps) -> None:
        self._node = node
        self._helper = deps.worker
        self._path = deps.files.path
        self._interval = deps.settings.storage.scrub_interval_s
        self._report = deps.report
        self._clock = deps.clock
        self._scrub: LiveScrub | None = None
        self._inspection: Inspection | None = None
        self._inspecting_since: float | None = None
        self._wal_before = 0
        """The size of the WAL before SQLite's check."""
        self._state_file = ""
        """Name of the file that is being checked, or ""."""
        self._work_s = 0.0
        self._is_thorough = False
        """Whether this scrub has begun because of a corrupt snapshot."""
        self._suspect = ""
        """Name of a state file whose snapshot was corrupt, until a scrub of it begins."""
        self._obstacle = ""
        """The last failure of this scrub, which is logged once."""
        self._verified = node.state_file, self._clock()
        """The state file, and when it was last verified completely."""
        self.next_at = self._clock() + self._interval
        """When `run_once` has to be called next."""
        self.done = 0

    def now(self) -> None:
        """Schedule a scrub as soon as possible, because a snapshot of the state was corrupt."""
        self._suspect = self._node.state_file
        if not self._state_file:
            self.next_at = 0.0

    def age(self, now: float) -> float:
        """Return the seconds since the state was last verified, by a scrub or when it was opened.
        Call this regularly, so that it notices a new state."""
        if self._verified[0] != self._node.state_file:
            self._verified = self._node.state_file, now
        return max(0.0, now - self._verified[1])

    def run_once(self, now: float) -> None:
        """Continue the current scrub, or start one that is due. No long entry may be in progress.
        Raises: DamagedError if the state is corrupt and no other server can replace it."""
        if now < self.next_at:
            return
        self.next_at = now + _POLL_S
        if self._inspection is not None:
            if self._replaced or self._must_yield(now):
                self._inspection.stop()
        elif self._scrub is None:
            self._begin(now)
        elif self._replaced:
            self._finish("")
        else:
            self._advance(self._scrub)

    @property
    def _replaced(self) -> bool:
        """Return whether the file that is being checked is no longer the state."""
        return self._node.state_file != self._state_file or not self._node.has_state

    def _begin(self, now: float) -> None:
        if not self._node.has_state:
            self.next_at = now + self._interval
            return
        self._state_file, self._work_s, self._obstacle = self._node.state_file, 0.0, ""
        self._is_thorough, self._suspect = self._suspect == self._state_file, ""
        self._scrub = LiveScrub(self._path(self._state_file), self._node.writable)
        self._advance(self._scrub)

    def _advance(self, scrub: LiveScrub) -> None:
        pace = pace_for(scrub.overrun, self._is_thorough or self._suspect == self._state_file)
        began = self._clock()
        try:
            problem = scrub.step(begin_slice(self._clock, pace.slice_s))
        except CoorddError as error:
            self._report_once(str(error))
            self.next_at = began + _RETRY_S
            return
        ended = self._clock()
        self._work_s += ended - began
        self.next_at = pace.next_at(began, ended)
        if problem:
            self._finish(problem)
        elif problem is None:
            return
        elif scrub.unchecked:
            self._report_once(f"an index can't be checked ({scrub.unchecked[0]})")
            self._finish("")
        else:
            scrub.close()
            self._inspect(None if self._is_thorough else inspected_tables(scrub.work))

    def _inspect(self, tables: list[str] | None) -> None:
        self._inspection = inspection = Inspection(self._path(self._state_file), tables)
        self._wal_before = log_bytes(self._node.machine)

        def inspect() -> str | None:
            self._inspecting_since = began = self._clock()
            problem = inspection.run()
            self._work_s += self._clock() - began
            return problem

        self._helper.run(inspect, self._inspected, self._failed)

    def _must_yield(self, now: float) -> bool:
        """Return whether SQLite's check delays a checkpoint for too long."""
        if self._inspecting_since is None or now - self._inspecting_since < _GRACE_S:
            return False
        if self._is_thorough:
            return log_bytes(self._node.machine) - self._wal_before > _SUSPECT_WAL_BYTES
        return self._node.checkpoint_began_at <= now or self._node.checkpoint_blocked

    def _inspected(self, problem: str | None) -> None:
        """End the scrub. It is complete even if SQLite's check had to yield."""
        if not problem and not self._replaced:
            self.done += 1
            self._verified = self._state_file, self._clock()
        self._finish(problem or "")

    def _finish(self, problem: str) -> None:
        now, still_current = self._clock(), self._state_file == self._node.state_file
        if self._scrub is not None:
            self._scrub.close()
        self._inspection = self._scrub = self._inspecting_since = None
        self._state_file = ""
        is_suspect = self._suspect == self._node.state_file
        self.next_at = now if is_suspect else now + delay_after(self._work_s, self._interval)
        if problem and still_current:
            self._node.lose_state(problem, now)

    def _failed(self, error: Exception) -> None:
        if not isinstance(error, CoorddError):
            raise error
        self._report_once(str(error))
        self._finish("")

    def _report_once(self, obstacle: str) -> None:
        if obstacle != self._obstacle:
            self._obstacle = obstacle
            self._report("scrub failed", obstacle)

    def close(self) -> None:
        if self._inspection is not None:
            self._inspection.stop()
        if self._scrub is not None:
            self._scrub.close()
