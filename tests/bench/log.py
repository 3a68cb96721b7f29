"""How fast is the log alone, with everything on: for each batch its latency, the processor's time and the fdatasyncs.

python -m tests.bench.log [--seconds S] [--folder F] [--batches N …]
"""

import argparse
import statistics
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from coordd.storage.journaled_log import JournaledLog
from coordd.storage.log_store import LogStore
from coordd.types import Base, HardState, LogSlice, LogWrite

ENTRY_BYTES = 256
KEPT = 10_000


class Metrics(NamedTuple):
    """Of one batch, compaction, checkpoints and the way into raft.db included in all but the first two."""

    p50_us: float
    p99_us: float
    processor_us: float
    fdatasyncs: float
    entries_per_second: float


def tend(log: JournaledLog) -> None:
    """As the writer's thread does between two groups."""
    while log.upkeep_due:
        log.upkeep()


def measure(directory: Path, batch: int, seconds: float) -> Metrics:
    store = LogStore.open(directory, "bench")
    store.recover()
    log = JournaledLog(store)
    tend(log)
    payload = b"\x01" + bytes(ENTRY_BYTES - 1)
    syncs = log.fdatasyncs
    durations = []
    began, worked = time.perf_counter(), time.process_time()
    while (now := time.perf_counter()) - began < seconds:
        first = log.last + 1
        # One write for each entry, as a busy server's loop would hand them over at worst.
        writes = [
            LogWrite(index, HardState(1, None, index - 1), LogSlice(index, [payload], ((index, 1),)))
            for index in range(first, first + batch)
        ]
        log.write(writes)
        durations.append((time.perf_counter() - now) * 1e6)
        if log.last - log.base.index > 2 * KEPT:
            log.set_base(Base(log.last - KEPT))
        tend(log)
    elapsed, worked = time.perf_counter() - began, time.process_time() - worked
    count = len(durations)
    used = log.fdatasyncs - syncs
    log.close()
    p99 = statistics.quantiles(durations, n=100)[98]
    return Metrics(statistics.median(durations), p99, worked / count * 1e6, used / count, count * batch / elapsed)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=5.0, help="for each batch size (default %(default)s)")
    parser.add_argument("--folder", type=Path, help="on the disk to measure (default: the system's temporary folder)")
    parser.add_argument("--batches", type=int, nargs="+", default=[1, 32, 256], metavar="N", help="entries in each")
    options = parser.parse_args()
    for batch in options.batches:
        with tempfile.TemporaryDirectory(dir=options.folder) as directory:
            found = measure(Path(directory) / "data", batch, options.seconds)
        print(
            f"batch {batch:4}: p50 {found.p50_us:6.0f} µs, p99 {found.p99_us:6.0f} µs, processor {found.processor_us:5.0f} µs,"
            f" {found.fdatasyncs:.2f} fdatasyncs; {found.entries_per_second:9,.0f} entries/s"
        )


if __name__ == "__main__":
    main()
