"""Flip single bits in a server's files, and check that it never returns a wrong value.

    python -m tests.e2e.disks.bitflips --flips 40

Each kind of file gets this many flips, one at a time: half while the server is stopped, and half while it runs. Only
bits in use are flipped (`flips.py`), and `corruption.py` classifies the outcomes. Snapshots are corrupted both at
the sender and at a receiver that was killed during the transfer. The command exits with 1 if a trial fails.

`--control` disables the state's checksums and corrupts only the state. It exits with 1 if no wrong value is
returned.
"""

import argparse
import random
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from tests.e2e.disks.corruption import OUTCOMES, CorruptionHarness, Verdict
from tests.e2e.disks.flips import allocated, choose, flip
from tests.support.waiting import wait_for

SETTINGS = """
[raft]
compact_after_entries = 400
trailing_entries = 100

[storage]
wal_limit_bytes = 1048576
state_checkpoint_ms = 200
"""
"""Frequent compaction, so that a lost state needs a snapshot, and frequent checkpoints."""
_SNAPSHOTS = """
[raft]
compact_after_entries = 50
trailing_entries = 10
snapshot_chunk_bytes = 4096

[storage]
state_checkpoint_ms = 200
"""
KINDS = {
    "raft.db": "data/raft.db",
    "raft.db-wal": "data/raft.db-wal",
    "journal": "data/journal",
    "high_water": "data/high_water",
    "state": "data/state-*.db",
    "state-wal": "data/state-*.db-wal",
    "identity": "data/identity.json",
    "key": "key",
}
"""The path of each kind of file in the server's directory. The kind `snapshot` is handled separately."""
UNCHECKED = (
    "import coordd.state.machine as machine, coordd.state.file.tables as tables; "
    "machine.StateFile.verify = lambda self: True; "
    "tables.Table._verified = lambda self, found: (self.row._make(found[:-1]), self._hash(found[:-1]))"
)
"""Disables the checksums of the state's rows."""
_DIE_DURING_SNAPSHOT = (
    "import os, signal, coordd.storage.snapshot_store as store; write = store.IncomingSnapshot.write; left = [{chunks}]; "
    "store.IncomingSnapshot.write = lambda self, offset, chunk: (left.append(left.pop() - 1), "
    "os.kill(os.getpid(), signal.SIGKILL) if left[0] < 0 else None, write(self, offset, chunk))[-1]"
)
"""Kills the process while it receives a snapshot."""


class NoBytesInUseError(Exception):
    """The file has no bytes in use."""


class Campaign:
    """Runs trials with random bit flips, and counts their outcomes."""

    def __init__(self, harness: CorruptionHarness, rng: random.Random, report: Callable[[str], None] = print) -> None:
        self._harness = harness
        self._rng = rng
        self._report = report
        self.counts: dict[str, Counter[str]] = {}

    def flip(self, kind: str, count: int) -> None:
        """Run `count` trials on one kind of file, alternating between a stopped and a running server."""
        for number in range(count):
            if number % 2:
                self._try(kind, "running", lambda: self._harness.corrupt_running(partial(self._flipped, kind)))
            else:
                self._try(
                    kind, "stopped", lambda: self._harness.corrupt_stopped(lambda at: self._flipped(kind, at, at))
                )

    def _try(self, kind: str, when: str, trial: Callable[[], Verdict]) -> None:
        """Run a trial. If all data of the database is still in its WAL, write more and try again."""
        for _ in range(5):
            with suppress(NoBytesInUseError):
                self.record(kind, when, trial())
                return
            self._harness.outdated = True
        raise AssertionError(f"{kind} never holds anything")

    def flip_snapshots(self, count: int) -> None:
        """Alternate between corrupting the received and the sent snapshot. The cluster must come from `snapshot_harness`."""
        for number in range(count):
            when, corruption = ("sent", self._flipped_source) if number % 2 else ("arrived", self._flipped_arrival)
            self._try("snapshot", when, partial(self._harness.corrupt_stopped, corruption))

    def _flipped(self, kind: str, inspected: Path, directory: Path) -> str:
        """Flip a bit in `directory`, chosen by inspecting `inspected`: the same directory or a stable copy of it."""
        [path] = inspected.glob(KINDS[kind])
        return self._flip_one(path, directory / path.relative_to(inspected))

    def _flip_one(self, inspected: Path, path: Path) -> str:
        ranges = allocated(inspected)
        if not any(start < end for start, end in ranges):
            raise NoBytesInUseError
        offset, bit = choose(ranges, self._rng)
        flip(path, offset, bit)
        return f"{path.name} byte {offset} bit {bit}"

    def _flipped_arrival(self, directory: Path) -> str:
        [path] = directory.glob("data/incoming-*.part")
        return self._flip_one(path, path)

    def _flipped_source(self, directory: Path) -> str:
        """Corrupt the leader's snapshot file. If there is none yet, start the intact victim once so that the leader
        builds one.
        """
        harness = self._harness
        sender = harness.cluster.leader()
        if not list(sender.data.glob("snapshot-*.db")):
            harness.victim.start()
            wait_for(lambda: harness.metric("snapshots_installed") > 0, "a snapshot to be installed")
            harness.restore()
            sender = harness.cluster.leader()
        for part in directory.glob("data/incoming-*.part"):
            part.unlink()
        paths = list(sender.data.glob("snapshot-*.db"))
        if not paths:
            raise NoBytesInUseError  # the leader has changed
        return self._flip_one(paths[0], paths[0])

    def record(self, kind: str, when: str, verdict: Verdict) -> None:
        self.counts.setdefault(kind, Counter())[verdict.outcome] += 1
        self._report(f"{kind:12} {when:8} {verdict.outcome:9} {verdict.detail}")

    def table(self) -> str:
        rows = [f"{'':12}" + "".join(f"{outcome:>10}" for outcome in OUTCOMES)]
        for kind, counts in self.counts.items():
            rows.append(f"{kind:12}" + "".join(f"{counts[outcome]:10}" for outcome in OUTCOMES))
        return "\n".join(rows)

    @property
    def errors(self) -> int:
        """The number of trials that returned a wrong value or crashed."""
        return self.wrong + sum(counts["crashed"] for counts in self.counts.values())

    @property
    def wrong(self) -> int:
        """The number of trials that returned a wrong value."""
        return sum(counts["wrong"] for counts in self.counts.values())


@contextmanager
def snapshot_harness(directory: Path, rng: random.Random) -> Iterator[CorruptionHarness]:
    """Yield a cluster whose victim was killed while it received a snapshot."""
    with CorruptionHarness.bootstrapped(directory, _SNAPSHOTS, renewing=False) as harness:
        behind = harness.metric("last_index")
        harness.victim.kill()

        def is_compacted() -> bool:
            harness.write_filler(60)
            metrics = [harness.cluster.info(server) for server in harness.others]
            return all(each is not None and int(each["base_index"]) > behind for each in metrics)

        wait_for(is_compacted, "compaction past the victim's log")
        harness.victim.start(preload=[_DIE_DURING_SNAPSHOT.format(chunks=rng.randrange(5, 40))])
        wait_for(lambda: not harness.victim.running, "the victim to die during the snapshot")
        harness.save_files()
        yield harness


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.disks.bitflips", description=__doc__)
    parser.add_argument("--flips", type=int, default=40, help="in each kind of file")
    parser.add_argument("--only", nargs="+", choices=[*KINDS, "snapshot"], default=[*KINDS, "snapshot"])
    parser.add_argument("--control", action="store_true", help="with the check of the state off")
    parser.add_argument("--seed", type=int, default=None)
    parser.add_argument("--folder", default=None, help="the directory for the servers' data")
    options = parser.parse_args()
    seed = options.seed if options.seed is not None else random.SystemRandom().getrandbits(32)
    print(f"seed {seed}", flush=True)
    rng = random.Random(seed)
    with tempfile.TemporaryDirectory(dir=options.folder) as directory:
        sys.exit(
            _control(Path(directory), rng, options.flips) if options.control else _main(Path(directory), rng, options)
        )


def _control(directory: Path, rng: random.Random, flips: int) -> int:
    with CorruptionHarness.bootstrapped(directory / "files", SETTINGS, [UNCHECKED]) as harness:
        harness.save_files()
        campaign = Campaign(harness, rng, _report)
        campaign.flip("state", flips)
        _finish(campaign, harness)
    return int(not campaign.wrong)


def _main(directory: Path, rng: random.Random, options: argparse.Namespace) -> int:
    errors = 0
    if kinds := [kind for kind in options.only if kind != "snapshot"]:
        with CorruptionHarness.bootstrapped(directory / "files", SETTINGS) as harness:
            harness.save_files()
            campaign = Campaign(harness, rng, _report)
            for kind in kinds:
                campaign.flip(kind, options.flips)
            errors += _finish(campaign, harness)
    if "snapshot" in options.only:
        with snapshot_harness(directory / "snapshots", rng) as harness:
            campaign = Campaign(harness, rng, _report)
            campaign.flip_snapshots(options.flips)
            errors += _finish(campaign, harness)
    return int(errors > 0)


def _report(text: str) -> None:
    print(text, flush=True)


def _finish(campaign: Campaign, harness: CorruptionHarness) -> int:
    problems = harness.check_peers()
    print(campaign.table(), *problems, sep="\n", flush=True)
    return campaign.errors + len(problems)


if __name__ == "__main__":
    main()
