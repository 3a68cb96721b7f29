"""How long it takes to roll a backup forward: `python -m tests.bench.point_in_time [--entries 100000] [--bytes 1000]`.

Writes of keys, without a server. Told are entries a second, and the largest memory of this process.
"""

import argparse
import io
import resource
import tempfile
import time
from pathlib import Path

from coordd.backups.archive_file import ArchiveWriter, read
from coordd.backups.log_file import BackupLog, Start, log_of
from coordd.backups.point_in_time import Moment, state_at
from coordd.messages.command import KvPut, encode
from coordd.messages.entry import CommandHeader, encode_command
from coordd.state.backups.export import Export
from coordd.state.machine import Machine

_PIECE = 1000


def put(number: int, size: int) -> tuple[int, bytes]:
    value = b"%d " % number * (size // len(b"%d " % number))
    return 1, encode_command(CommandHeader(number, 0, 0, 0), encode(KvPut(f"key/{number % 10_000}", value)))


def saved(directory: Path, size: int) -> Path:
    """A backup behind one entry."""
    machine = Machine.open(str(directory / "first.db"))
    machine.apply(1, [put(1, size)])
    machine.close()
    writer, export = ArchiveWriter(io.BytesIO()), Export(directory / "first.db", whole=True)
    while chunk := export.next():
        writer.add(chunk, other=export.other)
    export.close()
    with (directory / "first.snap").open("wb") as file:
        writer.finish(export.info, file)
    return directory / "first.snap"


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--entries", type=int, default=100_000)
    parser.add_argument("--bytes", type=int, default=1000)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        backup = saved(directory, options.bytes)
        log = BackupLog(log_of(backup), Start(1, 1, ""))
        for first in range(2, options.entries + 2, _PIECE):
            log.append([put(number, options.bytes) for number in range(first, first + _PIECE)], 0)
        log.close()
        (directory / "work").mkdir()
        with backup.open("rb") as file, tempfile.TemporaryFile() as one, tempfile.TemporaryFile() as two:
            began, used = time.perf_counter(), time.process_time()
            state_at(Moment(index=options.entries + 1), backup, read(file, one), directory / "work", two)
            took, used = time.perf_counter() - began, time.process_time() - used
    memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    print(f"{options.entries} entries in {took:.1f} s ({used:.1f} s of a processor), {memory:.0f} MiB")


if __name__ == "__main__":
    main()
