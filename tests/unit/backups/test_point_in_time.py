"""Point-in-time restore from a backup and the log entries after it."""

import io
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from coordd.backups.archive_file import read
from coordd.backups.log_file import BackupLog, Start, log_of
from coordd.backups.point_in_time import ClockSteps, Moment, newest_before, state_at
from coordd.errors import InvalidError, NotFoundError, UnsupportedError
from coordd.messages import levels
from coordd.messages.command import KvPut, encode
from coordd.messages.entry import NOOP_ENTRY, CommandHeader, encode_command
from coordd.state.backups.loading import load
from coordd.state.machine import Machine
from tests.support.state.empty import open_state
from tests.unit.backups.support import saved
from tests.unit.state import recording


@pytest.mark.slow
def test_loaded_state_continues_like_the_saved_one(tmp_path: Path) -> None:
    """The recorded log has every kind of command."""
    recorded = recording.load(recording.file_of(levels.SUPPORTED))
    entries = [(line.term, bytes.fromhex(line.entry)) for line in recorded]
    machine = open_state()
    for cut in range(20, len(entries), len(entries) // 6):
        machine.apply(machine.applied + 1, entries[machine.applied : cut])
        archive = saved(machine, tmp_path / "a.snap")
        loaded = load(tmp_path / f"{cut}.db", archive.chunks(others=True))
        assert f"{loaded.digest:032x}" == recorded[cut - 1].digest
        loaded.apply(cut + 1, entries[cut:])
        assert f"{loaded.digest:032x}" == recorded[-1].digest
        loaded.close()
    machine.close()


def put(value: bytes, time: int) -> tuple[int, bytes]:
    return 1, encode_command(CommandHeader(time, 0, 0, 0), encode(KvPut("a", value)))


LOG = [put(b"1", 100), put(b"2", 200), (1, NOOP_ENTRY), put(b"3", 300), put(b"4", 300), put(b"5", 500)]


def write_log(backup: Path, *batches: tuple[list[tuple[int, bytes]], int]) -> None:
    """Write the log of a backup at index 1. Each batch has entries and the offset of the leader's clock."""
    with closing(BackupLog(log_of(backup), Start(1, 1, "c1"))) as log:
        for entries, offset in batches:
            log.append(entries, offset)


def with_clock_offsets(offsets: tuple[int, ...]) -> list[tuple[list[tuple[int, bytes]], int]]:
    return [([put(b"%d" % index, index * 10 * SECOND)], offset) for index, offset in enumerate(offsets, start=2)]


@pytest.fixture
def machine() -> Iterator[Machine]:
    """Yield a state machine that has applied the first entry."""
    machine = open_state()
    machine.apply(1, LOG[:1])
    yield machine
    machine.close()


@pytest.fixture
def backup(machine: Machine, tmp_path: Path) -> Path:
    """Return a backup after the first entry, with the other entries in its log."""
    file = tmp_path / "a.snap"
    saved(machine, file)
    write_log(file, (LOG[1:3], 0), (LOG[3:], 0))
    return file


def value_at(moment: Moment, backup: Path, directory: Path) -> tuple[int, bytes]:
    work = directory / "work"
    work.mkdir()
    archive = read(io.BytesIO(backup.read_bytes()), io.BytesIO())
    restored = state_at(moment, backup, archive, work, io.BytesIO())
    [(_, value)] = restored.values()
    assert set(restored.meta.rows) == {"kv"}
    return restored.meta.index, value


@pytest.mark.slow
@pytest.mark.parametrize(
    ("moment", "index", "value"),
    [
        (Moment(index=1), 1, b"1"),
        (Moment(index=2), 2, b"2"),
        (Moment(index=6), 6, b"5"),
        (Moment(time=100), 1, b"1"),
        (Moment(time=199), 1, b"1"),
        (Moment(time=200), 3, b"2"),
        (Moment(time=300), 5, b"4"),
        (Moment(time=499), 5, b"4"),
    ],
)
def test_restore_has_exactly_the_writes_up_to_the_moment(
    backup: Path, tmp_path: Path, moment: Moment, index: int, value: bytes
) -> None:
    assert value_at(moment, backup, tmp_path) == (index, value)


SECOND = 10**9
HOUR = 3600 * SECOND


@pytest.mark.slow
@pytest.mark.parametrize(
    ("moment", "index"),
    [(Moment(index=1), 1), (Moment(index=2), 2), (Moment(time=HOUR + 250), 3), (Moment(index=6), 6)],
)
def test_rebuilt_state_has_the_metadata_of_a_backup_saved_at_that_moment(
    machine: Machine, tmp_path: Path, moment: Moment, index: int
) -> None:
    """A restore decides by the cluster's id whether to import the timeline, and reports the time."""
    file = tmp_path / "a.snap"
    archive = saved(machine, file, ahead=HOUR)
    write_log(file, (LOG[1:], HOUR))
    rebuilt = state_at(moment, file, archive, tmp_path, io.BytesIO())
    machine.apply(2, LOG[1:index])
    assert rebuilt.meta == saved(machine, tmp_path / "b.snap", ahead=HOUR).meta


@pytest.mark.slow
@pytest.mark.parametrize("ahead", [HOUR, -HOUR])
def test_temporary_clock_error_does_not_affect_the_restore(machine: Machine, tmp_path: Path, ahead: int) -> None:
    file = tmp_path / "a.snap"
    archive = saved(machine, file)
    write_log(file, *with_clock_offsets((0, ahead, ahead, 0, 0)))
    for number in range(2, 6):
        (directory := tmp_path / str(number)).mkdir()
        assert value_at(Moment(time=number * 10 * SECOND), file, directory) == (number, b"%d" % number)
        (directory := tmp_path / f"index-{number}").mkdir()
        rebuilt = state_at(Moment(index=number), file, archive, directory, io.BytesIO())
        assert rebuilt.meta.time == number * 10 * SECOND, "Raft groups are restored to this time"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lags", "unknown"),
    [
        ((0, 0, HOUR), (40 * SECOND, HOUR)),  # The clock is ahead now, or was behind before.
        ((-HOUR,), (20 * SECOND - HOUR, -SECOND)),
        ((0, HOUR, 0, -HOUR), (50 * SECOND - HOUR, 39 * SECOND)),
    ],
)
def test_time_skipped_by_a_clock_jump_is_refused(
    machine: Machine, tmp_path: Path, lags: tuple[int, ...], unknown: tuple[int, int]
) -> None:
    file = tmp_path / "a.snap"
    saved(machine, file)
    write_log(file, *with_clock_offsets(lags))
    for number, time in enumerate(unknown):
        (directory := tmp_path / str(number)).mkdir()
        with pytest.raises(InvalidError, match=r"clock jumped after index .* give an index"):
            value_at(Moment(time=time), file, directory)


def test_backup_dated_by_a_fast_clock_is_chosen_by_its_index(machine: Machine, tmp_path: Path) -> None:
    """The preceding log shows that the backup is not later than the requested time."""
    first, second = tmp_path / "a.snap", tmp_path / "b.snap"
    saved(machine, first)
    entries = [put(b"%d" % number, number * 10 * SECOND) for number in range(2, 5)]
    log = BackupLog(log_of(first), Start(1, 1, "c1"))
    log.append(entries[:1], 0)
    machine.apply(2, entries[:1])
    saved(machine, second, ahead=HOUR)
    assert newest_before(Moment(time=25 * SECOND), [first, second]) == second
    assert newest_before(Moment(time=15 * SECOND), [first, second]) == first
    log.append(entries[1:], 0)
    log.hand_over(log_of(second), Start(2, 1, "c1")).close()
    with pytest.raises(InvalidError, match="clock jumped"):
        value_at(Moment(time=35 * SECOND), second, tmp_path)


@pytest.mark.parametrize("lags", [(0, 7, 3.8, 5.1), (5, 7, 3.8, 5.1), (0, 7, 3.8, 2.5)])
def test_election_that_leads_to_an_earlier_lag_corrects_no_time(lags: tuple[float, ...]) -> None:
    steps = ClockSteps()
    for index, (term, time, lag) in enumerate(zip((1, 2, 2, 3), (0, 0, 325, 325), lags, strict=True)):
        steps.note(index, term, time * SECOND, int((time + lag) * SECOND))
    assert steps.corrected(2, HOUR) == HOUR


def test_leaderless_period_is_not_a_clock_jump(machine: Machine, tmp_path: Path) -> None:
    file = tmp_path / "a.snap"
    saved(machine, file)
    write_log(file, ([put(b"2", 10 * SECOND)], 0), ([(2, put(b"3", 11 * SECOND)[1])], HOUR))
    assert value_at(Moment(time=HOUR // 2), file, tmp_path) == (2, b"2")


@pytest.mark.parametrize("moment", [Moment(index=7), Moment(time=500)])
def test_time_after_the_end_of_the_log_is_refused(backup: Path, tmp_path: Path, moment: Moment) -> None:
    with pytest.raises(NotFoundError, match="ends at index 6"):
        value_at(moment, backup, tmp_path)


def test_damaged_log_is_refused(backup: Path, tmp_path: Path) -> None:
    log = log_of(backup)
    damaged = bytearray(log.read_bytes())
    damaged[-1] ^= 1
    log.write_bytes(damaged)
    with pytest.raises(InvalidError, match=r"a\.log is damaged"):
        value_at(Moment(index=6), backup, tmp_path)


def test_index_after_a_backup_that_a_fast_clock_dated_has_its_own_time(machine: Machine, tmp_path: Path) -> None:
    file = tmp_path / "a.snap"
    archive = saved(machine, file, ahead=HOUR)
    write_log(file, ([put(b"2", 10 * SECOND)], 0))
    assert state_at(Moment(index=2), file, archive, tmp_path, io.BytesIO()).meta.time == 10 * SECOND


def test_index_before_the_damage_of_a_log_can_be_restored(backup: Path, tmp_path: Path) -> None:
    content = log_of(backup).read_bytes()
    log_of(backup).write_bytes(content[:-3] + b"bad" + content[-40:])
    assert value_at(Moment(index=2), backup, tmp_path) == (2, b"2")


def test_backup_without_all_tables_is_not_rolled_forward(machine: Machine, tmp_path: Path) -> None:
    saved(machine, tmp_path / "a.snap", whole=False)
    with pytest.raises(InvalidError, match="--keep"):
        value_at(Moment(index=2), tmp_path / "a.snap", tmp_path)


def test_later_feature_level_is_refused(
    machine: Machine, backup: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(levels, "SUPPORTED", 0)
    with pytest.raises(UnsupportedError, match="feature level 1, this version knows 0"):
        value_at(Moment(index=2), backup, tmp_path)


def test_newest_backup_before_the_moment_is_chosen(machine: Machine, backup: Path, tmp_path: Path) -> None:
    machine.apply(2, LOG[1:])
    later = tmp_path / "b.snap"
    saved(machine, later)
    both = [backup, later]
    assert newest_before(Moment(index=5), both) == newest_before(Moment(time=499), both) == backup
    assert newest_before(Moment(index=6), both) == newest_before(Moment(time=500), both) == later
    with pytest.raises(NotFoundError, match="no backup from before"):
        newest_before(Moment(time=99), both)
    later.write_bytes(b"x")
    with pytest.raises(InvalidError, match=r"b\.snap"):
        newest_before(Moment(index=5), both)
