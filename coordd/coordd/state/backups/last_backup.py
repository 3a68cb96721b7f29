"""The time of the last complete backup, for the metric `backup_age_seconds`.

The row describes this cluster, so archives don't include it and a restore leaves it unchanged.
Until the first backup it has the time at which the cluster reached `levels.BACKUP_AGE`, so that a
backup job that has never succeeded becomes overdue too.
"""

from typing import NamedTuple

from coordd.messages import levels
from coordd.messages.archive import RecordBackup
from coordd.messages.command import Done
from coordd.state.events.wall_clock import WallClock
from coordd.state.rows import Rows
from coordd.state.schema import LastBackupRow

_ID = "last"


class LastBackup(NamedTuple):
    time: int
    """Unix nanoseconds, by the leader's clock."""
    exists: bool


def initialize(rows: Rows) -> None:
    """Start counting, if the cluster has just reached the feature level."""
    if rows.feature_level >= levels.BACKUP_AGE and not rows.last_backup.count:
        rows.last_backup.put(LastBackupRow(_ID, rows.now, 0))


def record(rows: Rows, command: RecordBackup) -> Done:
    rows.last_backup.put(LastBackupRow(_ID, rows.now, 1))
    return Done(rows.index)


def get(rows: Rows) -> LastBackup | None:
    """Return None below the feature level, and in a Raft group, which the root cluster's backups include."""
    row = rows.last_backup.get(_ID) if rows.last_backup.count else None
    if row is None or rows.homes.get("") is not None:
        return None
    # A bootstrap raises the level in an entry without a time. The oldest row of `clock` is never dropped.
    time = row.time or rows.clock.scalar("min(since)", "", ())
    return LastBackup(_date(rows, time), bool(row.is_backup)) if time else None


def _date(rows: Rows, time: int) -> int:
    """Convert a replicated time with the leader's offset at that time, or the newest offset if that is lower.

    A clock that was ahead would otherwise hide missing backups until its date arrives. While the
    replicated time catches up after an outage, this overstates the age by up to one percent.
    """
    wall, newest = WallClock(rows), rows.clock.scalar("max(since)")
    return min(wall(time), time + wall(newest) - newest)
