"""The time of the last backup."""

from contextlib import closing
from pathlib import Path

from coordd.messages import levels
from coordd.messages.archive import RecordBackup
from coordd.messages.command import NoteLeader, RaiseFeatureLevel
from coordd.state.backups.last_backup import LastBackup
from coordd.state.commands import frees_space
from tests.support.state.exported import archive, restore
from tests.support.state.harness import SECOND, StateHarness
from tests.unit.state import raft_groups


def test_age_counts_from_the_upgrade_until_the_first_backup() -> None:
    with closing(StateHarness(level=levels.BACKUP_AGE - 1)) as state:
        assert state.machine.last_backup() is None
        state.time = 50 * SECOND
        state.raise_level()
        state.tick(10)
        assert state.machine.last_backup() == LastBackup(50 * SECOND, exists=False)
        state.done(RecordBackup())
        state.tick(10)
        assert state.machine.last_backup() == LastBackup(60 * SECOND, exists=True)


def test_age_of_a_new_cluster_counts_from_its_first_leader() -> None:
    """The entries of the bootstrap have no time."""
    with closing(StateHarness()) as state:
        state.time = 0
        state.raise_level()
        assert state.machine.last_backup() is None
        for state.time in (50 * SECOND, 90 * SECOND):
            state.done(NoteLeader(state.term, "a"))
        assert state.machine.last_backup() == LastBackup(50 * SECOND, exists=False)


def test_time_is_that_of_the_leaders_clock_at_the_backup() -> None:
    """The replicated time stops during an outage, so each leader notes another offset."""
    with closing(StateHarness(level=levels.SUPPORTED)) as state:
        state.done(NoteLeader(state.term, "a", 3600 * SECOND))
        state.done(RecordBackup())
        state.tick(1)
        state.done(NoteLeader(state.term, "a", 9000 * SECOND))
        assert state.machine.last_backup() == LastBackup(3601 * SECOND, exists=True)


def test_clock_that_was_ahead_at_the_backup_does_not_date_it_in_the_future() -> None:
    with closing(StateHarness(level=levels.SUPPORTED)) as state:
        state.done(NoteLeader(state.term, "a", 9000 * SECOND))
        state.done(RecordBackup())
        state.tick(1)
        state.done(NoteLeader(state.term, "a", 0))
        assert state.machine.last_backup() == LastBackup(SECOND, exists=True)


def test_restore_changes_the_time_neither_in_the_same_nor_in_a_new_cluster(tmp_path: Path) -> None:
    with closing(StateHarness(str(tmp_path / "a.db"), level=levels.SUPPORTED)) as state:
        state.done(RecordBackup())
        saved = archive(state)
        state.tick(10)
        state.done(RecordBackup())
        state.tick(10)
        restore(state, *saved)
        assert state.machine.last_backup() == LastBackup(11 * SECOND, exists=True)
    with closing(StateHarness(level=levels.SUPPORTED)) as new:
        new.tick(100)
        restore(new, *saved)
        assert new.machine.last_backup() == LastBackup(SECOND, exists=False)


def test_only_the_root_cluster_has_a_time() -> None:
    root, group = raft_groups.clusters()
    for state in (root, group):
        state.run(RaiseFeatureLevel(state.term, levels.SUPPORTED))
    assert (root.machine.last_backup() is None, group.machine.last_backup() is None) == (False, True)


def test_backup_is_recorded_while_disks_are_full() -> None:
    assert frees_space(RecordBackup())
