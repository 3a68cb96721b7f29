"""Helpers that write backups for the tests of point-in-time restore."""

import io
from pathlib import Path

import msgspec

from coordd.backups.archive_file import Archive, ArchiveWriter, read
from coordd.state.machine import Machine
from tests.support.state.exported import export_of


def saved(machine: Machine, file: Path, *, whole: bool = True, ahead: int = 0) -> Archive:
    """Write a backup to `file`, with the leader's clock `ahead` by that many nanoseconds."""
    writer, export = ArchiveWriter(io.BytesIO()), export_of(machine, whole=whole)
    writer.cluster_id, writer.group_of = "c1", "root"
    while chunk := export.next():
        writer.add(chunk, other=export.other)
    export.close()
    with file.open("wb") as out:
        writer.finish(msgspec.structs.replace(export.info, time=export.info.time + ahead), out)
    return read(io.BytesIO(file.read_bytes()), io.BytesIO())
