"""Files that were hurt are refused, refilled or harmless; a server never tells what was not written. COORDD_CUTOFFS=9 truncates
at more lengths; more flips: `python -m tests.e2e.disks.bitflips`.
"""

import os
import random
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from coordd.messages.query import KvPair, KvPairs
from tests.e2e.disks import injuries
from tests.e2e.disks.bitflips import KINDS, SETTINGS, UNCHECKED, Campaign, NothingToHurtError, snapshot_patient
from tests.e2e.disks.flips import allocated, choose, flip
from tests.e2e.disks.injuries import KNOWN, Injury, Patient, Verdict, are_older, value_of
from tests.e2e.disks.test_damage import flip as damage
from tests.e2e.disks.test_damage import into_file
from tests.unit.storage.support import copy_of, filled

CUTOFFS = int(os.environ.get("COORDD_CUTOFFS", "1"))
"""Lengths of chance, beside nothing and all but one byte."""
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
    "import coordd.server.requests.reads as reads; go = reads.Reads._go; reads.Reads._go = lambda self, asked, now: "
    "reads.error_body(reads.BusyError('planted')) "
    "if asked.read.consistency == '{}' else go(self, asked, now)"
)
"""For the victim's process: all reads of one consistency are refused."""

pytestmark = [pytest.mark.xdist_group("injuries")]


@pytest.fixture(scope="module")
def rng() -> random.Random:
    seed = random.SystemRandom().getrandbits(32)
    print(f"seed {seed}")
    return random.Random(seed)


@pytest.fixture(scope="module")
def patient(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Patient]:
    with Patient.bootstrapped(tmp_path_factory.mktemp("injuries") / "cluster", SETTINGS) as patient:
        patient.keep()
        yield patient


@pytest.mark.timeout(600)
def test_bit_flips_never_cause_a_wrong_answer(patient: Patient, rng: random.Random) -> None:
    campaign = Campaign(patient, rng)
    for kind, count in FLIPS.items():
        campaign.flip(kind, count)
    assert not patient.contagion()
    print(campaign.table())
    assert campaign.errors == 0


@pytest.mark.timeout(600)
def test_bit_flips_in_a_snapshot_never_cause_a_wrong_answer(rng: random.Random, tmp_path: Path) -> None:
    with snapshot_patient(tmp_path / "snapshots", rng) as patient:
        campaign = Campaign(patient, rng)
        campaign.flip_snapshots(IN_SNAPSHOTS)
        assert not patient.contagion()
    print(campaign.table())
    assert campaign.errors == 0


def test_bit_flip_is_detected_where_nothing_is_checksummed(tmp_path: Path) -> None:
    """The digest of the state's rows is planted off: what the disk made of them is served."""

    def flip_a_value(directory: Path) -> str:
        """In the file itself, once nothing in the write-ahead log hides it."""
        [path] = directory.glob(KINDS["state"])
        into_file(path)
        damage(path, value_of("new", 5))
        return path.name

    with Patient.bootstrapped(tmp_path / "cluster", SETTINGS, [UNCHECKED]) as patient:
        patient.keep()
        assert patient.hurt_stopped(flip_a_value).outcome == "wrong"


@pytest.mark.parametrize("consistency", ["stale", "default"])
def test_a_server_that_answers_for_no_key_is_not_harmless(
    patient: Patient, monkeypatch: pytest.MonkeyPatch, consistency: str
) -> None:
    monkeypatch.setattr(injuries, "_PATIENCE", 3.0)
    monkeypatch.setattr(patient, "_preload", [REFUSING.format(consistency)])
    verdict = patient.hurt_stopped(lambda _: "unhurt")
    assert verdict.outcome == "refused"
    assert f"151 of 151 {consistency} reads" in verdict.detail


def test_only_values_that_a_key_has_had_are_older_ones() -> None:
    def pairs(*values: bytes) -> KvPairs:
        return KvPairs(
            tuple(KvPair(f"{KNOWN}{number:04}", value, 0, 1, 1, 0, 1) for number, value in enumerate(values))
        )

    known = pairs(value_of("newest", 0), value_of("new", 1))
    assert are_older(pairs(value_of("old", 0), value_of("new", 1)), known)
    assert not are_older(pairs(value_of("old", 0)), known)
    assert not are_older(pairs(value_of("old", 0), value_of("new", 2)), known)


def test_a_trial_in_which_nothing_was_flipped_is_none(
    patient: Patient, rng: random.Random, monkeypatch: pytest.MonkeyPatch
) -> None:
    attempts = iter([False, True])

    def hurt(_: Injury) -> Verdict:
        if next(attempts):
            return Verdict("harmless", "")
        raise NothingToHurtError

    monkeypatch.setattr(patient, "hurt_stopped", hurt)
    monkeypatch.setattr(patient, "outdated", patient.outdated)
    campaign = Campaign(patient, rng)
    campaign.flip_snapshots(1)
    assert campaign.counts == {"snapshot": {"harmless": 1}}


@pytest.mark.parametrize("kind", KINDS)
def test_truncated_file(patient: Patient, rng: random.Random, kind: str) -> None:
    campaign = Campaign(patient, rng)
    for length in (0, -1, *[None] * CUTOFFS):

        def cut(directory: Path, length: int | None = length) -> str:
            [path] = directory.glob(KINDS[kind])
            size = path.stat().st_size
            if not size:
                return f"{path.name} is empty"
            left = rng.randrange(1, size) if length is None else length % size
            os.truncate(path, left)
            return f"{path.name} cut to {left} of {size} bytes"

        campaign.note(kind, "cut", patient.hurt_stopped(cut))
    assert not patient.contagion()
    assert campaign.errors == 0


# --- which bits are flipped -------------------------------------------------------------------------------------------


def test_only_bytes_in_use_are_flipped(tmp_path: Path) -> None:
    """Every cell of every row lies in them; free pages and gaps do not."""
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
    assert used.count(b"long") > 4900  # those that lie across two overflow pages are cut in two
    assert len(used) < 0.8 * len(content)


def test_a_page_that_the_write_ahead_log_replaces_is_not_in_use(tmp_path: Path) -> None:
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
