"""The log file that accompanies a backup: ordering, crash recovery and corruption detection."""

import os
from pathlib import Path

import pytest

from coordd.backups.log_file import BackupLog, Start, complete_until, mark_of, read_entries
from coordd.errors import InvalidError
from coordd.messages.entry import NOOP_ENTRY, CommandHeader, encode_command

START = Start(10, 2, "c1")


@pytest.fixture
def path(tmp_path: Path) -> Path:
    log = BackupLog(tmp_path / "a.log", START)
    log.append([(2, b"one"), (3, b"two")], 0)
    log.append([(3, b"three")], 0)
    log.close()
    return log.path


def test_entries_have_the_indexes_after_the_backup(path: Path) -> None:
    assert list(read_entries(path)) == [(11, 2, b"one", 0), (12, 3, b"two", 0), (13, 3, b"three", 0)]


def test_name_of_a_new_log_is_durable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    durable: set[str] = set()

    def fsync(descriptor: int) -> None:
        if os.path.samestat(os.fstat(descriptor), tmp_path.stat()):
            durable.update(path.name for path in tmp_path.iterdir())

    monkeypatch.setattr(os, "fsync", fsync)
    log = BackupLog(tmp_path / "a.log", START)
    after_creation = set(durable)
    log.hand_over(tmp_path / "b.log", START).close()
    assert ("a.log" in after_creation, "b.log" in durable) == (True, True)


def test_record_torn_by_a_crash_is_written_again(path: Path) -> None:
    whole = path.read_bytes()
    for size in (len(whole) - 1, len(whole) - 20, len(whole)):
        path.write_bytes(whole[:size])
        log = BackupLog(path, Start(10, 2, ""))
        assert (log.index, log.term, log.cluster) == ((12, 3, "c1") if size < len(whole) else (13, 3, "c1"))
        if log.index == 12:
            log.append([(3, b"three")], 0)
        log.close()
        assert path.read_bytes() == whole


def test_bit_flip_in_any_byte_is_detected(path: Path) -> None:
    whole = path.read_bytes()
    for offset in range(len(whole)):
        path.write_bytes(whole[:offset] + bytes([whole[offset] ^ 1]) + whole[offset + 1 :])
        with pytest.raises(InvalidError):
            list(read_entries(path))
        with pytest.raises(InvalidError):
            BackupLog(path, START)


def test_log_of_another_backup_is_not_continued(path: Path) -> None:
    with pytest.raises(InvalidError, match="does not belong"):
        BackupLog(path, Start(10, 1, "c1"))


@pytest.mark.parametrize("index", [9, 14])
def test_hand_over_refuses_a_gap(path: Path, index: int) -> None:
    log = BackupLog(path, START)
    with pytest.raises(InvalidError, match="has entries 11 to 13"):
        log.hand_over(path.with_name("b.log"), Start(index, 3, "c1"))
    log.close()
    assert list(path.parent.iterdir()) == [path]


@pytest.mark.parametrize("index", [10, 11, 12, 13])
def test_log_of_a_newer_backup_starts_with_the_known_entries_after_it(path: Path, index: int) -> None:
    before = list(read_entries(path))
    log = BackupLog(path, START)
    path.unlink()  # Retention may have deleted the older backup.
    log.mark_complete(0)
    newer = log.hand_over(path.with_name("b.log"), Start(index, 3, "c1"))
    assert newer.index == 13
    newer.append([(4, b"four")], 0)
    newer.close()
    assert list(read_entries(newer.path)) == [*before[index - 10 :], (14, 4, b"four", 0)]
    assert sorted(child.name for child in path.parent.iterdir()) == ["b.complete", "b.log"]


def test_times_follow_the_wall_clock_after_a_leaderless_period(tmp_path: Path) -> None:
    """The second leader resumes the first leader's replicated time, 1,000 ns of wall time later."""

    def at(term: int, state_time: int) -> tuple[int, bytes]:
        return term, encode_command(CommandHeader(state_time, 0, 0, 0), b"")

    log = BackupLog(tmp_path / "a.log", START)
    log.append([at(2, 100)], 5)
    log.append([at(2, 200), (3, NOOP_ENTRY), at(3, 201)], 1000)
    log.append([at(3, 300)], 990)
    log.close()
    assert [entry.time for entry in read_entries(log.path)] == [105, 205, 0, 1201, 1290]


@pytest.mark.parametrize("time", [0, 500])
def test_log_of_a_newer_backup_inherits_the_record_of_completeness(tmp_path: Path, time: int) -> None:
    start, path = Start(7, 1, "c1"), tmp_path / "b.log"
    log = BackupLog(tmp_path / "a.log", start)
    log.mark_complete(time)
    log.hand_over(path, start).close()
    assert (mark_of(path).exists(), complete_until(path, 7)) == (True, time)
