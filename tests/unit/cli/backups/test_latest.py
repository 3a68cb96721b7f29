"""`--at latest` restores all that an imperfect copy has, and never less without saying so."""

import io
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from coordd.backups.archive_file import ArchiveWriter, Meta
from coordd.backups.log_file import BackupLog, Start, log_of, mark_of, read_entries
from coordd.errors import CoorddError, InvalidError
from coordd.messages.command import KvDeleteTree, KvPut
from coordd_cli.backups.coverage import Coverage, latest_of
from coordd_cli.backups.health import check_directory, coverages_of
from coordd_cli.backups.moments import opened_offline
from coordd_cli.core.call import UsageError
from tests.support.state.exported import export_of
from tests.support.state.harness import SECOND
from tests.unit.state.raft_groups import cluster, member


def archive(directory: Path, *spans: tuple[int, int], cluster_id: str = "c1", is_deletion: bool = False) -> list[Path]:
    """Count a key up from 0. For each span, save a backup at its first value, with a log up to its last.
    With `is_deletion`, the entries are instead the identical chunks into which a leader splits a deletion."""
    directory /= cluster_id
    directory.mkdir()
    state, saved = cluster("main", member(1)), {}
    for value in range(max(last for _, last in spans) + 1):
        state.time += 0 if is_deletion else SECOND
        state.done(KvDeleteTree("a", in_parts=True) if is_deletion else KvPut("a", b"%d" % value))
        for first, last in spans:
            if value == first:
                file, writer = (
                    directory / f"state-20260101T0000{value:02}Z-{state.index}.snap",
                    ArchiveWriter(io.BytesIO()),
                )
                writer.cluster_id = cluster_id
                with closing(export_of(state.machine, whole=True)) as export, file.open("wb") as out:
                    while chunk := export.next():
                        writer.add(chunk, other=export.other)
                    meta = writer.finish(export.info, out)
                saved[first] = file, Start(meta.index, meta.term, cluster_id)
            elif first < value <= last:
                file, start = saved[first]
                with closing(BackupLog(log_of(file), start)) as log:
                    log.append(state.log[-1:], 0)
                    log.mark_complete(state.time)
    return [file for file, _ in saved.values()]


def restored(source: Path, at: str = "latest", cluster: str = "") -> tuple[int, str]:
    """Return the key's value, and the warnings."""
    call = Mock(spec=["render"])  # it has no link to a server
    with opened_offline(call, source, at, cluster) as backup:
        (key,) = backup.all_keys()
    notes = (note.args[0] for note in call.render.note.call_args_list)
    return int(key.value), "\n".join(note for note in notes if "all writes up to" not in note)


def problems(directory: Path) -> str:
    return "\n".join(check_directory(directory, lambda _: None)[1])


@pytest.mark.parametrize("spans", [[(0, 3), (2, 5)], [(0, 5), (2, 3)], [(0, 5), (2, 2)], [(0, 1), (3, 5)]])
def test_furthest_log_is_used(tmp_path: Path, spans: list[tuple[int, int]]) -> None:
    first, second = archive(tmp_path, *spans)
    value, warnings = restored(tmp_path)
    assert (value, bool(warnings)) == (5, not log_of(second).exists())
    assert restored(tmp_path, str(int(first.stem.split("-")[-1]) + 4)) == (4, "")


@pytest.mark.parametrize("suffix", [".snap", ".log", ".complete"])
@pytest.mark.parametrize("fault", ["missing", "empty", "truncated", "flipped"])
@pytest.mark.parametrize("spans", [[(0, 3), (2, 5)], [(0, 5), (2, 3)]], ids=["one host", "two hosts"])
@pytest.mark.parametrize("number", [0, 1])
@pytest.mark.slow
def test_faulty_file_never_loses_writes_silently(
    tmp_path: Path, spans: list[tuple[int, int]], number: int, suffix: str, fault: str
) -> None:
    file = archive(tmp_path, *spans)[number].with_suffix(suffix)
    content = bytearray(file.read_bytes())
    middle = len(content) // 2
    content[middle] ^= 1
    file.write_bytes(content[: {"truncated": middle, "flipped": len(content)}.get(fault, 0)])
    if fault == "missing":
        file.unlink()
    try:
        value, message = restored(tmp_path)
    except CoorddError as error:
        value, message = -1, str(error)
    assert value == 5 or file.stem in message
    assert value in (5, -1) or "may be missing" in message or "missing or empty" in message
    assert value == 5 or problems(tmp_path)
    if suffix == ".complete" or spans[number] == (0, 3):
        assert value == 5


@pytest.mark.parametrize("spans", [[(0, 3)], [(0, 3), (1, 2)]])
def test_truncated_log_is_reported_without_its_mark(tmp_path: Path, spans: list[tuple[int, int]]) -> None:
    log = log_of(archive(tmp_path, *spans)[0])
    mark_of(log).unlink()
    log.write_bytes(log.read_bytes()[:-1])
    value, warnings = restored(tmp_path)
    assert (value, "ends within a record" in warnings) == (2, True)


def test_upload_that_was_not_renamed_is_not_missed(tmp_path: Path) -> None:
    first, second = archive(tmp_path, (0, 3), (5, 5))
    second.rename(f"{second}.upload")
    upload = log_of(first).rename(f"{log_of(first)}.upload")
    with pytest.raises(InvalidError, match=f"rename it to {log_of(first).name}"):
        restored(tmp_path)
    assert f"rename it to {log_of(first).name}" in problems(tmp_path)
    log_of(first).hardlink_to(upload)
    with pytest.raises(InvalidError, match=f"rename it to {second.name}") as refused:
        restored(tmp_path)
    assert restored(tmp_path, str(refused.value).split()[-1])[0] == 3


@pytest.mark.parametrize("lost", [".snap", ".log"])
def test_provably_missing_writes_are_refused_with_an_index_that_works(tmp_path: Path, lost: str) -> None:
    archive(tmp_path, (0, 3), (2, 5))[1].with_suffix(lost).unlink()
    with pytest.raises(InvalidError, match="are missing") as refused:
        restored(tmp_path)
    assert restored(tmp_path, str(refused.value).split()[-1]) == (3, "")


def test_backup_that_is_saved_meanwhile_is_no_missing_write(tmp_path: Path) -> None:
    first, _ = archive(tmp_path, (0, 3), (2, 5))
    assert latest_of([first], lambda _: None)[0].file == first


def test_log_that_0_6_0_shifted_is_refused(tmp_path: Path) -> None:
    """After overlapping saves, 0.6.0 began the log of the lower index with all entries of the other log."""
    slow, fast = archive(tmp_path, (0, 5), (3, 4))
    entries = list(read_entries(log_of(slow)))
    log_of(slow).unlink()
    with closing(BackupLog(log_of(slow), Start(entries[0].index - 1, entries[0].term, "c1"))) as log:
        log.append([(entry.term, entry.entry) for entry in (entries[3], *entries[1:])], 0)
    warning = f"{log_of(slow)} has entries under wrong indexes"
    assert warning in problems(tmp_path)
    for at in ("latest", str(entries[0].index)):
        with pytest.raises(InvalidError, match=warning):
            restored(tmp_path, at)
    assert restored(tmp_path, str(entries[0].index - 1)) == (0, "")
    assert restored(tmp_path, str(entries[3].index)) == (4, "")
    assert str(log_of(fast)) + " has" not in problems(tmp_path)
    log_of(slow).unlink()
    mark_of(log_of(slow)).unlink()
    assert restored(tmp_path)[0] == 4


def test_backups_within_one_deletion_are_not_reported_as_shifted(tmp_path: Path) -> None:
    archive(tmp_path, (0, 3), (3, 5), is_deletion=True)
    assert not problems(tmp_path)


def test_check_accepts_a_copy_whose_oldest_log_lacks_its_backup(tmp_path: Path) -> None:
    archive(tmp_path, (0, 3), (2, 5))[0].unlink()
    assert not problems(tmp_path)


def test_check_finds_no_gap_while_the_archiver_hands_over(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    logs = {log: log.read_bytes() for log in map(log_of, archive(tmp_path, (0, 3), (2, 5)))}
    first, second = logs
    first.write_bytes(logs[first][: len(logs[first]) // 2])
    for file in (second, *map(mark_of, logs)):
        file.unlink()

    def read_then_hand_over(file: Path, meta: Meta) -> dict[str, Coverage]:
        coverages = coverages_of(file, meta)
        for log, content in logs.items():
            log.write_bytes(content)
        return coverages

    monkeypatch.setattr("coordd_cli.backups.health.coverages_of", read_then_hand_over)
    assert not problems(tmp_path)


def test_damaged_log_is_refused_with_an_index_that_works(tmp_path: Path) -> None:
    log = log_of(archive(tmp_path, (0, 3))[0])
    log.write_bytes(log.read_bytes()[:-2] + b"??")
    with pytest.raises(InvalidError, match="is damaged") as refused:
        restored(tmp_path)
    assert restored(tmp_path, str(refused.value).split()[-1]) == (2, "")


def test_several_clusters_require_a_choice(tmp_path: Path) -> None:
    with pytest.raises(CoorddError, match="no backup"):
        restored(tmp_path)
    (file,) = archive(tmp_path, (0, 1))
    for damaged in archive(tmp_path, (2, 3), (3, 4), cluster_id="c2"):
        damaged.write_bytes(b"x")
        for at in ("latest", "7"):
            with pytest.raises(UsageError, match=r"c1.*c2.*--cluster"):
                restored(tmp_path, at)
        assert restored(tmp_path, cluster="c1") == (1, "")
    value, warnings = restored(file)
    assert (value, "--at latest" in warnings) == (0, True)
