"""Tests that a server with corrupted or truncated files never returns a wrong value.

COORDD_CUTOFFS=9 truncates at more lengths, and `python -m tests.e2e.disks.bitflips` flips more bits.
"""

import os
import random
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from coordd.messages.query import KvPair, KvPairs
from tests.e2e.disks import corruption
from tests.e2e.disks.bitflips import KINDS, SETTINGS, UNCHECKED, Campaign, NoBytesInUseError, snapshot_harness
from tests.e2e.disks.corruption import KNOWN, Corruption, CorruptionHarness, Verdict, are_older, value_of
from tests.e2e.disks.flips import allocated, choose, flip
from tests.e2e.state_files import checkpoint, corrupt
from tests.support.seeds import seeded_rng
from tests.support.storage.raft_log import copy_of, filled

CUTOFFS = int(os.environ.get("COORDD_CUTOFFS", "1"))
"""The number of random lengths, in addition to zero and all but one byte."""
FLIPS = {
    "raft.db": 2,
    "raft.db-wal": 2,
    "journal": 2,
    "high_water": 2,
    "state": 4,
    "state-wal": 2,
    "identity": 2,
    "key": 2,
}
IN_SNAPSHOTS = 2
REFUSING = (
    "from coordd.errors import BusyError; from coordd.server.rpc.replies import error_body; "
    "import coordd.server.requests.reads as reads; go = reads.Reads._dispatch; reads.Reads._dispatch = lambda self, request, now: "
    "error_body(BusyError('planted')) "
    "if request.read.consistency == '{}' else go(self, request, now)"
)
"""Makes the victim refuse all reads of one consistency level."""

pytestmark = [pytest.mark.xdist_group("corruption")]


@pytest.fixture(scope="module")
def rng() -> random.Random:
    return seeded_rng()


@pytest.fixture(scope="module")
def harness(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CorruptionHarness]:
    with CorruptionHarness.bootstrapped(tmp_path_factory.mktemp("corruption") / "cluster", SETTINGS) as harness:
        harness.save_files()
        yield harness


@pytest.mark.timeout(600)
def test_bit_flips_never_cause_a_wrong_answer(harness: CorruptionHarness, rng: random.Random) -> None:
    campaign = Campaign(harness, rng)
    for kind, count in FLIPS.items():
        campaign.flip(kind, count)
    assert not harness.check_peers()
    print(campaign.table())
    assert campaign.errors == 0


@pytest.mark.timeout(600)
def test_bit_flips_in_a_snapshot_never_cause_a_wrong_answer(rng: random.Random, tmp_path: Path) -> None:
    with snapshot_harness(tmp_path / "snapshots", rng) as harness:
        campaign = Campaign(harness, rng)
        campaign.flip_snapshots(IN_SNAPSHOTS)
        assert not harness.check_peers()
    print(campaign.table())
    assert campaign.errors == 0


def test_checker_detects_a_bit_flip_when_checksums_are_disabled(tmp_path: Path) -> None:

    def flip_a_value(directory: Path) -> str:
        """Checkpoint first, so that no WAL frame hides the corrupted value."""
        [path] = directory.glob(KINDS["state"])
        checkpoint(path)
        corrupt(path, value_of("new", 5))
        return path.name

    with CorruptionHarness.bootstrapped(tmp_path / "cluster", SETTINGS, [UNCHECKED]) as harness:
        harness.save_files()
        assert harness.corrupt_stopped(flip_a_value).outcome == "wrong"


@pytest.mark.parametrize("consistency", ["stale", "default"])
def test_checker_reports_a_server_that_refuses_all_reads(
    harness: CorruptionHarness, monkeypatch: pytest.MonkeyPatch, consistency: str
) -> None:
    monkeypatch.setattr(corruption, "_RETRY_S", 3.0)
    monkeypatch.setattr(harness, "_preload", [REFUSING.format(consistency)])
    verdict = harness.corrupt_stopped(lambda _: "intact")
    assert verdict.outcome == "refused"
    assert f"151 of 151 {consistency} reads" in verdict.detail


def test_are_older_accepts_only_earlier_values() -> None:
    def pairs(*values: bytes) -> KvPairs:
        return KvPairs(
            tuple(KvPair(f"{KNOWN}{number:04}", value, 0, 1, 1, 0, 1) for number, value in enumerate(values))
        )

    known = pairs(value_of("newest", 0), value_of("new", 1))
    assert are_older(pairs(value_of("old", 0), value_of("new", 1)), known)
    assert not are_older(pairs(value_of("old", 0)), known)
    assert not are_older(pairs(value_of("old", 0), value_of("new", 2)), known)


def test_trial_without_a_flip_is_not_counted(
    harness: CorruptionHarness, rng: random.Random, monkeypatch: pytest.MonkeyPatch
) -> None:
    attempts = iter([False, True])

    def corrupt_stopped(_: Corruption) -> Verdict:
        if next(attempts):
            return Verdict("harmless", "")
        raise NoBytesInUseError

    monkeypatch.setattr(harness, "corrupt_stopped", corrupt_stopped)
    monkeypatch.setattr(harness, "outdated", harness.outdated)
    campaign = Campaign(harness, rng)
    campaign.flip_snapshots(1)
    assert campaign.counts == {"snapshot": {"harmless": 1}}


@pytest.mark.parametrize("kind", KINDS)
def test_truncated_file_never_causes_a_wrong_answer(harness: CorruptionHarness, rng: random.Random, kind: str) -> None:
    campaign = Campaign(harness, rng)
    for length in (0, -1, *[None] * CUTOFFS):

        def truncate(directory: Path, length: int | None = length) -> str:
            [path] = directory.glob(KINDS[kind])
            size = path.stat().st_size
            if not size:
                return f"{path.name} is empty"
            left = rng.randrange(1, size) if length is None else length % size
            os.truncate(path, left)
            return f"{path.name} cut to {left} of {size} bytes"

        campaign.record(kind, "cut", harness.corrupt_stopped(truncate))
    assert not harness.check_peers()
    assert campaign.errors == 0


# --- choice of bits ---


def test_only_bytes_in_use_are_flipped(tmp_path: Path) -> None:
    """The ranges include every cell of every row, but no free pages or gaps."""
    path = tmp_path / "some.db"
    with closing(sqlite3.connect(path)) as database:
        database.execute("CREATE TABLE kept (id INTEGER PRIMARY KEY, text TEXT)")
        database.execute("CREATE TABLE dropped (id INTEGER PRIMARY KEY, text TEXT)")
        database.executemany("INSERT INTO dropped VALUES (?, ?)", [(n, f"gone{n}" * 50) for n in range(50)])
        database.executemany("INSERT INTO kept VALUES (?, ?)", [(n, f"<{n:04}>" * 30) for n in range(200)])
        database.execute("INSERT INTO kept VALUES (1000, ?)", ("long" * 5000,))
        database.execute("DELETE FROM kept WHERE id % 3 = 0")
        database.execute("DROP TABLE dropped")
        database.commit()
    content = path.read_bytes()
    used = b"".join(content[start:end] for start, end in allocated(path))
    assert all(used.count(f"<{n:04}>".encode()) == 30 for n in range(200) if n % 3)
    assert b"gone" not in used
    assert used.count(b"long") > 4900  # some are split between two overflow pages
    assert len(used) < 0.8 * len(content)


def test_page_superseded_by_the_wal_is_not_in_use(tmp_path: Path) -> None:
    store = filled(tmp_path / "data", 50, size=600)
    killed = copy_of(tmp_path / "data")
    store.close()
    assert sum(end - start for start, end in allocated(killed / "raft.db")) < 200
    [(start, end)] = allocated(killed / "raft.db-wal")
    assert (start, end > 50 * 600) == (0, True)
    assert sum(end - start for start, end in allocated(tmp_path / "data" / "raft.db")) > 50 * 600


def test_one_bit_is_flipped(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(bytes(100))
    offset, bit = choose([(10, 20), (50, 51)], random.Random(1))
    flip(path, offset, bit)
    assert 10 <= offset < 20 or offset == 50
    assert path.read_bytes() == bytes(offset) + bytes([1 << bit]) + bytes(99 - offset)
