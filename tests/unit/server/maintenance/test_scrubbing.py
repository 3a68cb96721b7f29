"""Tests that scrubbing and digest comparison discard a damaged state, and never a healthy one."""

import math
import sqlite3
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import count
from typing import Any, cast
from unittest.mock import Mock

import pytest

from coordd.errors import DamagedError, StorageError
from coordd.messages.peer import AppendEntries, StateDigest
from coordd.server.maintenance import scrubbing as module
from coordd.server.maintenance.scrubbing import Scrubbing
from coordd.server.maintenance.state_maintenance import StateMaintenance
from coordd.server.settings import StorageSettings
from coordd.state.file import scrub
from coordd.types import ServerId
from tests.support.server.builders import put
from tests.support.server.harness import MakeNode, ManualWorker, NodeHarness, partial_deps
from tests.support.state.harness import execute_sql
from tests.unit.server.follower import append, following

pytestmark = pytest.mark.slow


INTERVAL = 60.0


class ScrubFixture:
    """A node with its `Scrubbing`, whose worker the test runs."""

    def __init__(self, harness: NodeHarness) -> None:
        self.harness, self.node = harness, harness.node
        self.worker = ManualWorker()
        self.reports: list[str] = []
        self.ticks = 0.0
        deps = partial_deps(
            worker=self.worker,
            files=harness.files,
            settings=replace(harness.settings, storage=StorageSettings(scrub_interval_s=INTERVAL)),
            report=lambda event, text: self.reports.append(f"{event}: {text}"),
            clock=self.clock,
        )
        self.scrubbing = Scrubbing(harness.node, deps)

    def clock(self) -> float:
        """Advance the clock slightly on each call, so that time slices end."""
        self.ticks += 0.0001
        return self.harness.now + self.ticks

    def run_once(self, seconds: float = 0.02) -> None:
        self.harness.now += seconds
        self.scrubbing.run_once(self.clock())
        self.worker.run_jobs()

    def run_until(self, condition: Callable[[], bool], seconds: float = 1.0) -> None:
        for _ in range(1000):
            self.run_once(seconds)
            if condition():
                return
        raise AssertionError("the condition never holds")

    def run_scrub(self) -> int:
        """Run a whole scrub, and return the number of iterations."""
        self.scrubbing.now()
        self.run_once()
        for turns in range(1, 10_000):
            if not self.scrubbing._state_file:
                return turns
            self.run_once()
        raise AssertionError("the scrub never finishes")


@pytest.fixture
def fixture(make_node: MakeNode) -> Iterator[ScrubFixture]:
    harness = following(make_node(3), 100)
    log = harness.node.raft.replica.log
    harness.receive(_append(harness, log.last, log.last_term, [put("one", b"a value")]))
    harness.settle()
    harness.node.machine.checkpoint()
    fixture = ScrubFixture(harness)
    yield fixture
    fixture.scrubbing.close()


def flip(harness: NodeHarness, text: bytes = b"a value") -> None:
    path = harness.files.path(harness.node.state_file)
    content = bytearray(path.read_bytes())
    content[content.rindex(text)] ^= 1
    with path.open("r+b") as file:
        file.write(content)


def test_scrub_runs_in_slices_and_is_rescheduled(fixture: ScrubFixture) -> None:
    fixture.run_once()
    assert not fixture.worker.jobs
    assert fixture.run_scrub() > 3
    assert (fixture.scrubbing.done, fixture.reports, fixture.node.has_state) == (1, [], True)
    assert fixture.scrubbing.next_at == pytest.approx(fixture.clock() + INTERVAL, abs=1.0)


@pytest.mark.parametrize(
    ("work_s", "interval_s", "delay_s"),
    [(0.02, 60, 60), (3, 60, 600), (3, 1, 10), (500, 60, 21_600), (9, 86_400, 86_400)],
)
def test_costly_scrub_delays_the_next_one(work_s: float, interval_s: float, delay_s: float) -> None:
    assert module.delay_after(work_s, interval_s) == pytest.approx(delay_s)


def test_sqlite_checks_only_what_is_small() -> None:
    assert module.inspected_tables({"kv": 50_000, "nodes": 10}) is None
    assert module.inspected_tables({"kv": 500_000, "nodes": 10, "checks": 0}) == ["nodes", "checks"]


def test_age_counts_from_the_start_the_last_scrub_or_a_new_state(fixture: ScrubFixture) -> None:
    scrubbing, harness = fixture.scrubbing, fixture.harness
    assert scrubbing.age(harness.now + 50) == pytest.approx(50, abs=1)
    harness.now += 1000
    fixture.run_scrub()
    assert scrubbing.age(fixture.clock() + 5) == pytest.approx(5, abs=1)
    fixture.node.state_file = "state-1-00000000000000000000000000000000.db"
    assert scrubbing.age(harness.now + 100) == 0


def test_scrub_outruns_keys_that_are_inserted_ahead_of_it(harness: NodeHarness) -> None:
    """Each loop iteration inserts more rows than a step at the usual pace verifies."""
    harness.commit(put("z"))
    fixture, numbers = ScrubFixture(harness), count()
    fixture.run_once(INTERVAL + 1)
    for _ in range(400):
        harness.commit(*(put(f"k{next(numbers):09}") for _ in range(25)))
        assert fixture.node.writable.checkpoint(), "the scrub blocks no checkpoint"
        fixture.run_once()
        if fixture.scrubbing.done:
            break
    assert (fixture.scrubbing.done, fixture.reports) == (1, [])


def test_scrub_detects_a_bit_flip(fixture: ScrubFixture) -> None:
    flip(fixture.harness)
    fixture.run_scrub()
    assert (fixture.scrubbing.done, fixture.node.has_state, fixture.harness.metrics.states_lost) == (0, False, 1)
    fixture.run_scrub()  # no state is left to scrub


def test_scrub_detects_a_damaged_structure(fixture: ScrubFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrub, "integrity_error", lambda connection, table: "Page 3 is never used")
    fixture.run_scrub()
    assert not fixture.node.has_state


def test_damage_on_a_single_server_is_fatal(harness: NodeHarness) -> None:
    harness.commit(*(put(f"k{n}") for n in range(20)))
    harness.node.machine.checkpoint()
    flip(harness, b"k17")
    with pytest.raises(DamagedError, match="damaged"):
        ScrubFixture(harness).run_scrub()


def test_replaced_state_is_not_checked_against_the_old_file(fixture: ScrubFixture) -> None:
    fixture.scrubbing.now()
    fixture.run_once()
    fixture.scrubbing.now()  # a scrub is already running
    fixture.harness.files.path(fixture.node.state_file).write_bytes(b"no database" * 1000)
    fixture.node.state_file = "state-1-00000000000000000000000000000000.db"
    for _ in range(3):
        fixture.run_once()
    assert not fixture.scrubbing._state_file
    assert fixture.node.has_state


def test_scrub_stops_if_the_state_is_lost(fixture: ScrubFixture) -> None:
    fixture.scrubbing.now()
    fixture.run_once()
    assert fixture.scrubbing._scrub is not None
    fixture.node.resync.lost = True
    fixture.run_once()
    assert (fixture.scrubbing._state_file, fixture.scrubbing.done) == ("", 0)


def test_failed_scrub_is_retried(fixture: ScrubFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(scrub, "integrity_error", Mock(side_effect=StorageError("too many open files")))
        fixture.run_scrub()
    assert fixture.reports == ["scrub failed: too many open files"]
    assert fixture.node.has_state

    assert fixture.scrubbing.done == 0
    fixture.scrubbing.now()
    fixture.run_once()
    running = fixture.scrubbing._scrub
    with monkeypatch.context() as patch:
        patch.setattr(running, "step", Mock(side_effect=StorageError("no memory")))
        for _ in range(3):
            fixture.run_once(2.0)
    assert fixture.reports[1:] == ["scrub failed: no memory"]
    assert fixture.scrubbing._scrub is running, "it continues where it stopped"
    fixture.run_until(lambda: fixture.scrubbing.done == 1)


def test_scrub_with_an_unchecked_index_is_not_complete(fixture: ScrubFixture) -> None:
    execute_sql(fixture.harness.files.path(fixture.node.state_file), "CREATE INDEX handmade ON kv (length(key) DESC)")
    fixture.run_scrub()
    assert (fixture.scrubbing.done, fixture.node.has_state) == (0, True)
    assert fixture.reports[0].startswith("scrub failed: an index can't be checked")


def test_scrub_does_not_commit_the_state(fixture: ScrubFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    """A state whose commit fails must not be used again, but a scrub continues after errors."""
    monkeypatch.setattr(fixture.node.machine, "commit", Mock(side_effect=StorageError("the disk has an error")))
    fixture.run_scrub()
    assert (fixture.scrubbing.done, fixture.reports) == (1, [])


def test_unexpected_exception_is_not_swallowed(fixture: ScrubFixture) -> None:
    with pytest.raises(ZeroDivisionError):
        fixture.scrubbing._failed(ZeroDivisionError())


def test_slow_scrub_is_not_abandoned(fixture: ScrubFixture) -> None:
    fixture.run_until(lambda: fixture.scrubbing.done == 1, seconds=1000.0)
    assert fixture.reports == []


def test_damaged_copy_makes_sqlite_check_a_large_file_too(
    fixture: ScrubFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The running scrub may have passed the damage, so another one follows at once."""
    monkeypatch.setattr(module, "_SMALL_WORK", 0)
    monkeypatch.setattr(scrub, "integrity_error", lambda connection, table: "" if table else "Page 3 is never used")
    fixture.run_once(INTERVAL + 1)
    fixture.scrubbing.now()
    fixture.run_until(lambda: not fixture.node.has_state, seconds=0.02)
    assert fixture.scrubbing.done == 1


class SlowDisk:
    """Makes each instruction of SQLite's check take 0.1 s, during which the loop keeps running."""

    def __init__(self, fixture: ScrubFixture, patch: pytest.MonkeyPatch) -> None:
        self._fixture = fixture
        self.steps = 0
        self.meanwhile: Callable[[], None] = lambda: fixture.scrubbing.run_once(fixture.clock())
        check = scrub.integrity_error

        def checking(connection: sqlite3.Connection, table: str) -> str:
            connection.execute("SELECT 1 FROM sqlite_schema").fetchall()
            connection.set_progress_handler(self._step, 1)
            return check(connection, table)

        patch.setattr(scrub, "integrity_error", checking)

    def _step(self) -> bool:
        self.steps += 1
        self._fixture.harness.now += 0.1
        self.meanwhile()
        return False


@pytest.mark.parametrize("is_waiting", [True, False])
def test_integrity_check_yields_to_a_checkpoint(
    fixture: ScrubFixture, monkeypatch: pytest.MonkeyPatch, is_waiting: bool
) -> None:
    disk = SlowDisk(fixture, monkeypatch)
    fixture.node.checkpoint_began_at = fixture.harness.now if is_waiting else math.inf
    fixture.run_until(lambda: fixture.scrubbing.done == 1)
    assert (disk.steps < 150) == is_waiting
    assert (fixture.reports, fixture.node.has_state) == ([], True)


def test_integrity_check_after_a_damaged_copy_yields_only_to_a_large_wal(
    fixture: ScrubFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = SlowDisk(fixture, monkeypatch)
    fixture.node.checkpoint_began_at = fixture.harness.now
    monkeypatch.setattr(module, "log_bytes", lambda machine: 10**9 + disk.steps * module._SUSPECT_WAL_BYTES // 200)
    fixture.run_scrub()
    assert 200 < disk.steps < 300
    assert fixture.node.has_state, "nothing was found"


def test_integrity_check_stops_if_the_state_is_lost(fixture: ScrubFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = SlowDisk(fixture, monkeypatch)

    def lose() -> None:
        fixture.node.resync.lost = True
        fixture.scrubbing.run_once(fixture.clock())

    disk.meanwhile = lose
    fixture.run_scrub()
    assert 0 < disk.steps < 150
    assert (fixture.reports, fixture.scrubbing.done) == ([], 0)


def test_integrity_check_stops_at_shutdown(fixture: ScrubFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = SlowDisk(fixture, monkeypatch)
    disk.meanwhile = fixture.scrubbing.close
    fixture.run_scrub()
    assert 0 < disk.steps < 150


# --- digest comparison ---


class ComparisonFixture:
    """A node's `StateMaintenance`, and the digests that it has sent."""

    def __init__(self, harness: NodeHarness, every: int = 16) -> None:
        self.harness = harness
        self.sent: list[StateDigest] = []
        self.maintenance = StateMaintenance(
            harness.node,
            replace(
                harness.deps,
                settings=replace(harness.settings, storage=StorageSettings(compare_every_entries=every)),
                links=cast(Any, self),
                worker=cast(Any, ManualWorker()),
                flusher=cast(Any, ManualWorker()),
            ),
            snapshots=lambda: [],
        )

    def send(self, message: StateDigest) -> bool:
        self.sent.append(message)
        return True

    def receive_digests(self, mine: StateDigest, kind: str = "", digest: bytes = b"another") -> None:
        """Deliver this digest from every peer, for the index of `mine`."""
        for peer in self.harness.peers:
            message = StateDigest(peer, self.harness.me, mine.index, kind or mine.kind, digest)
            self.maintenance.heard(message, self.harness.now)

    def write(self, count: int) -> None:
        """Receive entries from the leader, and apply them as the daemon does."""
        harness = self.harness
        log = harness.node.raft.replica.log
        harness.receive(_append(harness, log.last, log.last_term, [put(f"w{log.last + n}") for n in range(count)]))
        harness.persist()
        while (batch := harness.apply(self.maintenance.max_batch_entries(512))) is not None:
            self.maintenance.applied(batch, harness.now)


@pytest.fixture
def comparison(make_node: MakeNode) -> ComparisonFixture:
    return ComparisonFixture(make_node(3))


def _append(harness: NodeHarness, last: int, term: int, entries: list[bytes]) -> AppendEntries:
    return append(harness, 5, (last, term), entries, last + len(entries))


def test_server_that_never_scrubs_reports_a_growing_age(comparison: ComparisonFixture) -> None:
    comparison.maintenance.tick(comparison.harness.now + 500)
    assert comparison.harness.metrics.values()["scrub_age_seconds"] == pytest.approx(500, abs=1)


def test_scrub_continues_between_long_entries(comparison: ComparisonFixture) -> None:
    """The loop may always find a long entry in progress."""
    harness, maintenance = comparison.harness, comparison.maintenance
    comparison.write(1)
    harness.budget.entry = 1
    maintenance.scrubbing.now()
    comparison.write(1)
    while harness.node.behind:
        if (batch := harness.apply(1)) is not None:
            maintenance.applied(batch, harness.now)
    assert harness.metrics.long_entries
    assert maintenance.scrubbing._scrub is not None
    maintenance.scrubbing.close()


def test_digests_are_sent_at_agreed_indexes_whatever_the_batch_size(comparison: ComparisonFixture) -> None:
    comparison.write(100)
    sent = [(message.receiver, message.index) for message in comparison.sent]
    assert sent == [(peer, index) for index in range(16, 100, 16) for peer in comparison.harness.peers]
    assert comparison.harness.metrics.digests_compared == 6
    comparison.maintenance.tick(comparison.harness.now)
    comparison.maintenance.run_once(comparison.harness.now)
    assert comparison.maintenance.scrubbing.next_at > comparison.harness.now
    assert comparison.maintenance.compaction.checkpoints == 0
    comparison.maintenance.scrubbing.close()


def test_state_is_discarded_if_a_majority_disagrees(comparison: ComparisonFixture) -> None:
    comparison.write(40)
    mine = comparison.sent[-1]
    other = StateDigest(comparison.harness.peers[0], comparison.harness.me, mine.index, mine.kind, b"another")
    comparison.maintenance.heard(other, comparison.harness.now)
    comparison.maintenance.heard(other, comparison.harness.now)
    assert comparison.harness.metrics.states_lost == 0
    second = StateDigest(comparison.harness.peers[1], comparison.harness.me, mine.index, mine.kind, b"another")
    comparison.maintenance.heard(second, comparison.harness.now)
    assert not comparison.harness.node.has_state
    assert comparison.harness.metrics.digests_differed == 1


def test_comparison_works_if_created_before_the_core_has_its_id(make_node: MakeNode) -> None:
    """The daemon creates the comparison before the Raft core knows its server id."""
    harness = make_node(3)
    replica = harness.node.raft.replica
    known, replica.me = replica.me, ServerId("")
    comparison = ComparisonFixture(harness)
    replica.me = known
    comparison.write(40)
    mine = comparison.sent[-1]
    comparison.receive_digests(mine)
    assert not harness.node.has_state


def test_digests_of_another_kind_or_a_non_voter_are_ignored(comparison: ComparisonFixture) -> None:
    comparison.write(40)
    mine = comparison.sent[-1]
    outsider = comparison.harness.me.replace("s1", "s9")
    comparison.receive_digests(mine, kind="rows-0")
    comparison.maintenance.heard(
        StateDigest(cast(Any, outsider), comparison.harness.me, mine.index, mine.kind, b"x"), comparison.harness.now
    )
    assert comparison.harness.metrics.digests_differed == 0
    comparison.receive_digests(mine, digest=mine.digest)
    assert comparison.harness.node.has_state


@pytest.mark.parametrize("applied_since", [0, 16])
def test_digests_of_a_replaced_state_are_forgotten(comparison: ComparisonFixture, applied_since: int) -> None:
    comparison.write(40)
    mine = comparison.sent[-1]
    comparison.harness.node.state_file = "another"
    comparison.write(applied_since)
    comparison.receive_digests(mine)
    assert comparison.harness.node.has_state
