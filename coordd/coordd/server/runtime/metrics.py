"""Counters and measurements of one server, for `coordctl info` and for its log."""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from coordd.errors import StorageError
from coordd.processes.log_output import Log
from coordd.raft.output import LogEvent
from coordd.state.machine import StateView
from coordd.storage.latency import Latency

SLOW_WRITE_S = 0.25
"""Threshold for a slow disk write. Fast disks take a few milliseconds."""
_SLOW_IN_A_ROW = 3
_WINDOW_S = 1.0


@dataclass(slots=True)
class ServerMetrics:
    """Counts since the start of this process."""

    dropped: int = 0
    """Peer messages dropped because there was no connection or no buffer space."""
    compactions: int = 0
    snapshots_sent: int = 0
    snapshots_installed: int = 0
    states_lost: int = 0
    """How often the state was found damaged and fetched from another server."""
    scrubs: int = 0
    """How often the whole state file was read again without finding damage."""
    scrub_age_seconds: float = 0.0
    """Time since the state was last verified completely, by a scrub or when it was opened."""
    digests_compared: int = 0
    digests_differed: int = 0
    """Number of indexes at which another server's state differed from this one's."""
    elections_begun: int = 0
    elections_won: int = 0
    commands_applied: int = 0
    long_entries: int = 0
    """Log entries that were applied over several loop iterations."""
    long_queries: int = 0
    """Queries that exceeded their budget, and ran on a snapshot."""
    reads_lease: int = 0
    reads_index: int = 0
    reads_stale: int = 0
    requests_refused: int = 0
    """Requests rejected because of overload. The clients were asked to retry."""
    requests_forwarded: int = 0
    """Requests that this follower sent to the leader, because their clients could not reach it."""
    requests_failed: int = 0
    """Requests that failed with an unexpected exception. The log reports each kind once."""
    tick_late_ms_max: float = 0.0
    """The longest delay of the loop past a timer's deadline."""
    turn_cpu_max_ms: float = 0.0
    """CPU time of the longest loop iteration."""
    turn_cpu_recent_ms: float = 0.0
    """The same for the last one to two seconds."""
    fsync_seconds: float = 0.0
    """Duration of the last group commit."""

    entries_forgotten: int = 0
    """Acked entries that were missing at boot, because the data directory is an old copy or the
    disk lost writes. The leader has resent them."""
    clock_ahead_seconds: float = 0.0
    """By how much this server's clock is ahead of the others', or 0 if the difference is small."""
    disk_lacks_bytes: int = 0
    """How many bytes must become free on the disk before all writes are accepted again."""
    foreign_clusters: int = 0
    """Other clusters with this cluster's name that were in contact within the last minute."""
    slow_writes: int = 0
    """Consecutive slow disk writes."""
    disk_slow_seconds: float = 0.0
    """Duration of the last write if the disk is slow, or 0."""
    durations: dict[str, Latency] = field(default_factory=dict)
    """The sources of the histograms, by metric. Each component adds its own."""
    archiver_polls: int = 0
    """Requests of `coordctl backup follow` that this server has accepted as the leader."""
    expiries_postponed: int = 0
    """Overdue sessions whose expiry this leader has postponed for lack of disk space."""
    overdue_keys: int = 0
    """On the leader: keys whose expiry has been due for some seconds."""

    def values(self) -> dict[str, int | float]:
        return {name: getattr(self, name) for name in self.__slots__ if name != "durations"}

    def written(self, seconds: float) -> LogEvent | None:
        """Record a write's duration. Return a log event if the disk became slow or recovered."""
        before = self.disk_slow_seconds
        self.slow_writes = self.slow_writes + 1 if seconds >= SLOW_WRITE_S else 0
        self.disk_slow_seconds = seconds if self.slow_writes >= _SLOW_IN_A_ROW else 0.0
        if bool(before) is bool(self.disk_slow_seconds):
            return None
        return LogEvent("disk is quick again" if before else "disk is slow", {"write_s": round(seconds, 2)})

    def count(self, event: LogEvent) -> None:
        """Count a log event from the core, if it has a counter."""
        if event.name == "pre-candidate":
            self.elections_begun += 1
        elif event.name == "leader":
            self.elections_won += 1
        elif event.name == "acknowledged entries are missing":
            self.entries_forgotten = int(str(event.values["missing"]))


def state_metrics(machine: StateView, file_bytes: int) -> dict[str, int]:
    """Return the size of the state. The tables keep count of their rows, so no row is read."""
    counts = machine.row_counts
    metrics = {"keys": counts["kv"], "sessions": counts["sessions"], "locks": counts["locks"]}
    with contextlib.suppress(StorageError):  # the other metrics are needed most when the state is damaged
        metrics["state_used_bytes"] = min(file_bytes, machine.file_usage().used)  # new pages may be only in the WAL
    return metrics


def backup_metrics(machine: StateView, wall: float) -> dict[str, int | bool]:
    """Return the age of the last backup at the Unix time `wall`, or nothing if the state has none."""
    with contextlib.suppress(StorageError):
        if (last := machine.last_backup()) is not None:
            return {"backup_age_seconds": max(0, int(wall - last.time / 1e9)), "has_backup": last.exists}
    return {}


class IterationTimer:
    """Measures the CPU time of loop iterations. `cpu_clock` returns the seconds used so far."""

    def __init__(self, metrics: ServerMetrics, cpu_clock: Callable[[], float]) -> None:
        self._metrics = metrics
        self._cpu_clock = cpu_clock
        self._durations = metrics.durations["loop_turn_duration_seconds"] = Latency()
        self._used = cpu_clock()
        self._longest = self._window_ends = 0.0

    def iteration_ended(self, now: float) -> None:
        if now >= self._window_ends:
            self._metrics.turn_cpu_recent_ms, self._longest = self._longest, 0.0
            self._window_ends = now + _WINDOW_S
        before, self._used = self._used, self._cpu_clock()
        self._durations.add(self._used - before)
        milliseconds = 1000 * (self._used - before)
        if milliseconds > self._longest:
            self._longest, metrics = milliseconds, self._metrics
            metrics.turn_cpu_recent_ms = max(metrics.turn_cpu_recent_ms, milliseconds)
            metrics.turn_cpu_max_ms = max(metrics.turn_cpu_max_ms, milliseconds)


_LEVELS = {
    "disk full": "error",
    "request failed": "error",
    "state lost": "error",
    "acknowledged entries are missing": "error",
    "two hosts use one identity": "error",
    "backing off from leadership": "warning",
    "checkpoint failed": "warning",
    "clock is wrong": "error",
    "damaged state deleted": "warning",
    "expiry postponed": "warning",
    "watch history adjusted": "warning",
    "disk is slow": "warning",
    "voters removed": "warning",
    "lost contact with the quorum": "warning",
    "replacing a leader with a bad link": "warning",
    "scrub failed": "warning",
    "server not admitted": "warning",
    "slow loop iteration": "warning",
    "snapshot failed": "warning",
    "time of the cluster is wrong": "warning",
    "transfer failed": "warning",
    "bootstrapped": "debug",  # `bootstrap/driver.py` logs it with more details
    "pre-candidate": "debug",
    "rejected": "debug",
}
"""Levels of the events that are not logged as "info"."""


def log_event(log: Log, event: str, **fields: Any) -> None:
    getattr(log, _LEVELS.get(event, "info"))(event, **fields)
