"""No backup file or log makes its reader hold much memory or work for long."""

import gzip
import io
import os
import struct
import tarfile
import zlib
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import msgspec
import pytest

from coordd import limits
from coordd.backups.archive_file import FORMAT_WITH_GROUPS, ArchiveWriter, GroupArchive, read, read_meta
from coordd.backups.log_file import BackupLog, Start, complete_until, mark_of, read_entries
from coordd.backups.tar_stream import Budget, TarStream
from coordd.backups.with_groups import read_backup
from coordd.errors import ConfigError, InvalidError
from coordd.limits.limit import GIB, MIB, Limit
from coordd.messages.archive import ArchiveInfo
from coordd.messages.entry import COMMAND
from coordd_cli.consul.snapshot_file import from_file
from tests.support.archives import backup_of, chunk, consul_snapshot, header, member, meta, packed
from tests.support.costs import DEEP, LARGE, measured, memory_cap

GZIP_WITH_COMMENT = b"\x1f\x8b\x08\x10\0\0\0\0\0\xff"
INFO = ArchiveInfo(7, 2, 0, 2, False, "test")


def restore(content: bytes) -> None:
    with ExitStack() as stack:
        read_backup(io.BytesIO(content), stack)


def rows(*values: object) -> bytes:
    return chunk(msgspec.msgpack.encode([["later", values]]))


def zeros_as_a_group() -> bytes:
    size = 160 * MIB
    start = meta(0, format=FORMAT_WITH_GROUPS, groups=(GroupArchive("g", "c", (), size),)) + header("state.bin", size)
    return packed(start) + packed(bytes(size // 20)) * 20


def read_long_record(directory: Path) -> None:
    length = (limits.BACKUP_LOG_RECORD.size + 1).to_bytes(4)
    (directory / "log").write_bytes(length + struct.pack(">I16x", zlib.crc32(length)))
    list(read_entries(directory / "log"))


class Case(NamedTuple):
    limit: Limit
    excess: str
    name: str
    run: Callable[[Path], object]


def case(limit: Limit, name: str, build: Callable[[], bytes], excess: str = LARGE) -> Case:
    return Case(limit, excess, name, lambda _: restore(build()))


CASES = (
    case(limits.ARCHIVE_EXTRA, "long name", lambda: packed(header("a", 3 * GIB, tarfile.GNUTYPE_LONGNAME))),
    case(limits.ARCHIVE_EXTRA, "long link", lambda: packed(header("a", 3 * GIB, tarfile.GNUTYPE_LONGLINK))),
    case(limits.ARCHIVE_EXTRA, "pax", lambda: packed(header("a", 3 * GIB, tarfile.XHDTYPE))),
    case(limits.ARCHIVE_EXTRA, "global pax", lambda: packed(header("a", 3 * GIB, tarfile.XGLTYPE))),
    case(limits.ARCHIVE_EXTRA, "gzip comment", lambda: GZIP_WITH_COMMENT + b"a" * 2 * MIB),
    case(limits.ARCHIVE_EXTRA, "gzip padding", lambda: packed(meta(0)) + bytes(2 * MIB)),
    case(limits.ARCHIVE_EXTRA, "trailer", lambda: packed(meta(0), bytes(2 * MIB))),
    case(limits.ARCHIVE_HEADERS, "chain", lambda: packed(member("a", b"a", tarfile.GNUTYPE_LONGNAME) * 5000)),
    case(limits.ARCHIVE_HEADERS, "gzip members", lambda: packed() * 100_000),
    case(limits.ARCHIVE_VALUES, "empty chunks", lambda: backup_of(chunk(b"\x90") * 500_000)),
    case(limits.ARCHIVE_VALUES, "empty rows", lambda: backup_of(rows(*[[]] * 50_000) * 100)),
    case(limits.ARCHIVE_VALUES, "lists in columns", lambda: backup_of(rows([[0] * 50_000]) * 100)),
    case(limits.BACKUP, "state", lambda: packed(meta(17 * GIB), header("state.bin", 17 * GIB))),
    case(limits.BACKUP_EXPANSION, "zeros", zeros_as_a_group),
    case(limits.BACKUP_METADATA, "metadata", lambda: packed(header("meta.json", GIB))),
    case(
        limits.BACKUP_METADATA,
        "groups in groups",
        lambda: packed(member("meta.json", b'{"Groups":[{"Meta":' * 5000), member("state.bin", b"")),
        DEEP,
    ),
    case(
        limits.BACKUP_GROUPS,
        "groups",
        lambda: packed(meta(0, groups=(GroupArchive("g", "c", ()),) * 65), member("state.bin", b"")),
    ),
    case(limits.BACKUP_CHUNK, "length", lambda: packed(meta(3 * GIB), header("state.bin", 3 * GIB), b"\x7f\0\0\0")),
    case(limits.BACKUP_CHUNK_VALUES, "values", lambda: backup_of(rows([{}] * 300_000))),
    Case(limits.BACKUP_LOG_RECORD, LARGE, "log", read_long_record),
)


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_excess_is_refused(case: Case, tmp_path: Path) -> None:
    with memory_cap(), pytest.raises(InvalidError) as error:
        case.run(tmp_path)
    assert (case.limit.too_deep if case.excess == DEEP else case.limit.too_large) in str(error.value)


@pytest.mark.parametrize(
    "start",
    [
        meta(3 * GIB) + header("state.bin", 3 * GIB),
        meta(3 * GIB, others=3 * GIB) + header("state.bin", 3 * GIB),
        meta(3 * GIB, format="") + header("state.bin", 3 * GIB),
        meta(0) + header("state.bin", 3 * GIB),
        header("state.bin", 3 * GIB),
        header("other", 3 * GIB),
        header("meta.json", 0, tarfile.GNUTYPE_SPARSE),
        member("a", b"0 size=1\n", tarfile.XHDTYPE),
    ],
    ids=["chunks", "others", "format", "size", "order", "name", "sparse", "pax record"],
)
def test_junk_is_refused_before_it_is_unpacked(start: bytes) -> None:
    source, spool = io.BytesIO(packed(start) + packed(bytes(MIB), level=1) * 50), io.BytesIO()
    with measured() as cost, pytest.raises(InvalidError):
        read(source, spool)
    assert spool.tell() < 100
    assert cost.steps < 5000
    assert cost.peak < MIB


def test_metadata_is_read_without_a_huge_header() -> None:
    with memory_cap(), pytest.raises(InvalidError, match=limits.ARCHIVE_EXTRA.too_large):
        read_meta(io.BytesIO(packed(header("a", 3 * GIB, tarfile.GNUTYPE_LONGNAME))))


@pytest.mark.parametrize(("count", "columns", "size"), [(2000, 20, 0), (4, 0, MIB)], ids=["similar rows", "zeros"])
def test_compressible_backup_needs_no_free_allowance(count: int, columns: int, size: int) -> None:
    """No real backup is compressed better than these, so one of any size is within the ratios."""
    writer, out, budget = ArchiveWriter(io.BytesIO()), io.BytesIO(), Budget()
    writer.add(msgspec.msgpack.encode([["later", [[n, *[0] * columns, bytes(size)] for n in range(count)]]]))
    writer.finish(INFO, out)
    read(io.BytesIO(out.getvalue()), io.BytesIO(), budget)
    assert budget.unpacked < limits.BACKUP_EXPANSION.size * budget.packed
    assert budget.values < limits.ARCHIVE_VALUES.size * budget.packed


@pytest.mark.parametrize("form", [tarfile.PAX_FORMAT, tarfile.GNU_FORMAT])
def test_tar_stream_reads_what_tarfile_writes(form: int) -> None:
    files = {"a": b"", "long/" * 40 + "é": os.urandom(70_000), "b": b"x" * 512}
    with tarfile.open(fileobj=(out := io.BytesIO()), mode="w", format=form) as tar:
        for name, content in files.items():
            about = tarfile.TarInfo(name)
            about.size, about.mtime = len(content), 1.5
            tar.addfile(about, io.BytesIO(content))
    whole = out.getvalue()
    stream = TarStream(io.BytesIO(gzip.compress(whole[:999]) + bytes(9) + gzip.compress(whole[999:])), Budget())
    assert {about.name: stream.read(about.size) for about in stream.members()} == files
    stream.finish()


def test_size_of_a_large_member_comes_from_its_pax_header() -> None:
    about = tarfile.TarInfo("state.bin")
    about.size = 9 * GIB
    assert next(TarStream(io.BytesIO(packed(about.tobuf(tarfile.PAX_FORMAT))), Budget()).members()).size == 9 * GIB


@pytest.mark.parametrize("batch", [[0, []], [0, [[1, b""]]], [0, [[1, bytes([COMMAND])]]], "text"])
def test_log_with_a_malformed_batch_is_refused(tmp_path: Path, batch: object) -> None:
    log = BackupLog(tmp_path / "a.log", Start(1, 1, "c"))
    log._write(msgspec.msgpack.encode(batch))
    log.close()
    with pytest.raises(InvalidError, match="is damaged"):
        list(read_entries(log.path))


def test_endless_mark_of_a_log_is_ignored(tmp_path: Path) -> None:
    mark_of(tmp_path / "a.log").symlink_to("/dev/zero")
    with memory_cap():
        assert complete_until(tmp_path / "a.log", 1) == 0


@pytest.mark.parametrize("content", [b"\xc1", b"\x91\x92\xa1a\x91" + b"\x91" * 50_000 + b"\0"], ids=["junk", "deep"])
def test_malformed_chunk_of_other_tables_is_refused(content: bytes) -> None:
    state = chunk(content)
    with pytest.raises(InvalidError, match="can't be read"):
        restore(packed(meta(len(state), others=len(state)), member("state.bin", state)))


@pytest.mark.parametrize("table", ["kv", "sessions", "timeline", "key_history"])
def test_unverified_row_of_an_unknown_form_is_reported(table: str) -> None:
    is_other = table in ("timeline", "key_history")
    writer, out = ArchiveWriter(io.BytesIO()), io.BytesIO()
    writer.add(msgspec.msgpack.encode([[table, [[1]]]]), other=is_other)
    writer.finish(msgspec.structs.replace(INFO, feature_level=999), out)
    archive = read(io.BytesIO(out.getvalue()), io.BytesIO())
    with pytest.raises(InvalidError, match="unknown form"):
        list(archive.timeline_commands() if is_other else archive.keys())


@pytest.mark.parametrize("state", [b"\x01\x80\x13", b"\x80\x02\x81\x90\0", b"\x80\x02\xa5ab"])
def test_malformed_snapshot_of_consul_is_refused(tmp_path: Path, state: bytes) -> None:
    (tmp_path / "a.snap").write_bytes(consul_snapshot(state))
    with pytest.raises(ConfigError, match="its state can't be read"):
        from_file(tmp_path / "a.snap")
