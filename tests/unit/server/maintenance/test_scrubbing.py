"""The state's file is read again now and then; what is found there takes the state out of use, and nothing else does."""

import sqlite3
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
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
from coordd.storage.snapshot_store import SOURCE_WAL_LIMIT_BYTES
from coordd.types import ServerId
from tests.unit.server.builders import put
from tests.unit.server.follower import append, following
from tests.unit.server.support import MakeNode, ManualWorker, NodeHarness, partial_deps

INTERVAL = 60.0


class Room:
    """A node, and a helper thread that works when told."""

    def __init__(self, harness: NodeHarness) -> None:
        self.harness = harness
        self.bench = ManualWorker()
        self.reports: list[str] = []
        self.ticks = 0.0
        around = partial_deps(
            worker=self.bench,
            files=harness.files,
            settings=replace(harness.settings, storage=StorageSettings(scrub_interval_s=INTERVAL)),
            report=lambda event, text: self.reports.append(f"{event}: {text}"),
            clock=self.clock,
        )
        self.scrubbing = Scrubbing(harness.node, around)

    def clock(self) -> float:
        """Each look at it takes a little, so that slices end."""
        self.ticks += 0.0001
        return self.harness.now + self.ticks

    def turn(self, seconds: float = 0.02) -> None:
        self.harness.now += seconds
        self.scrubbing.turn(self.clock())
        self.bench.turn()

    def through(self) -> int:
        """One whole look at the file, in so many turns."""
        self.scrubbing.now()
        self.turn()
        for turns in range(1, 10_000):
            if not self.scrubbing._state_file:
                return turns
            self.turn()
        raise AssertionError("it never ends")


@pytest.fixture
def room(make_node: MakeNode) -> Iterator[Room]:
    harness = following(make_node(3), 100)
    log = harness.node.raft.replica.log
    harness.node.receive(_append(harness, log.last, log.last_term, [put("one", b"a value")]), harness.now)
    harness.settle()
    harness.node.machine.checkpoint()
    room = Room(harness)
    yield room
    room.scrubbing.close()


def flip(harness: NodeHarness, text: bytes = b"a value") -> None:
    path = harness.files.path(harness.node.state_file)
    content = bytearray(path.read_bytes())
    content[content.rindex(text)] ^= 1
    with path.open("r+b") as file:
        file.write(content)


def test_a_whole_file_is_looked_at_in_slices_and_again_after_a_while(room: Room) -> None:
    room.turn()
    assert not room.bench.jobs
    assert room.through() > 3
    assert (room.scrubbing.done, room.reports, room.harness.node.has_state) == (1, [], True)
    assert room.scrubbing.next_at == pytest.approx(room.clock() + INTERVAL, abs=1.0)


def test_a_byte_that_turned_over_takes_the_state_out_of_use(room: Room) -> None:
    flip(room.harness)
    room.through()
    assert (room.scrubbing.done, room.harness.node.has_state, room.harness.metrics.states_lost) == (0, False, 1)
    room.through()  # there is nothing to look at


def test_so_does_an_index(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrub, "integrity_error", lambda connection: "row 3 missing from index")
    room.through()
    assert not room.harness.node.has_state


def test_a_server_without_others_ends(harness: NodeHarness) -> None:
    for n in range(20):
        harness.node.propose([put(f"k{n}")], harness.now)
    harness.settle()
    harness.node.machine.checkpoint()
    flip(harness, b"k17")
    with pytest.raises(DamagedError, match="damaged"):
        Room(harness).through()


def test_replaced_state_is_not_checked_against_the_old_file(room: Room) -> None:
    flip(room.harness)
    room.scrubbing.now()
    room.turn()
    room.scrubbing.now()  # it is looking already
    room.harness.node.state_file = "state-1-00000000000000000000000000000000.db"
    for _ in range(3):
        room.turn()
    assert not room.scrubbing._state_file
    assert room.harness.node.has_state


def test_a_state_that_is_replaced_in_the_middle_ends_it(room: Room) -> None:
    room.scrubbing.now()
    room.turn()
    room.turn()
    assert room.scrubbing._scrub is not None
    room.harness.node.resync.lost = True
    room.turn()
    assert (room.scrubbing._state_file, room.scrubbing.done) == ("", 0)


def test_a_file_that_can_not_be_looked_at_is_tried_again(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(scrub, "integrity_error", Mock(side_effect=StorageError("too many open files")))
        room.through()
    assert room.reports == ["scrub failed: too many open files"]
    assert room.harness.node.has_state

    class Failing:
        def __init__(self, path: Path, digests: Callable[[], object]) -> None: ...

        def step(self, enough: Callable[[], bool]) -> str:
            raise StorageError("no memory")

        def close(self) -> None: ...

    with monkeypatch.context() as patch:
        patch.setattr(module, "Scrub", Failing)
        room.through()
    assert room.reports[1:] == ["scrub failed: no memory"]
    room.through()
    assert room.scrubbing.done == 1


def test_what_fails_while_the_state_is_committed_is_not_taken_for_a_failed_scrub(
    room: Room, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After that the state must not be used any more, so a scrub, which goes on after errors, commits nothing."""
    monkeypatch.setattr(room.harness.node.machine, "commit", Mock(side_effect=StorageError("the disk has an error")))
    room.through()
    assert (room.scrubbing.done, room.reports) == (1, [])


def test_a_bug_is_not_hidden(room: Room) -> None:
    with pytest.raises(ZeroDivisionError):
        room.scrubbing._failed(ZeroDivisionError())


def test_slow_scrub_is_abandoned_and_followed_by_a_long_delay(room: Room) -> None:
    """It holds up checkpoints, which must go on most of the time."""
    room.turn(INTERVAL)
    room.turn()
    room.turn(1000.0)
    assert room.reports[0].startswith("scrub given up")
    assert room.harness.node.machine.checkpoint()
    assert room.scrubbing.next_at == pytest.approx(room.harness.now + 9000.0, abs=10)
    room.through()
    assert room.scrubbing.next_at == pytest.approx(room.harness.now + INTERVAL, abs=10)


def test_damage_seen_in_a_copy_is_searched_for_without_a_time_limit(room: Room) -> None:
    """Each copy for a follower ordered a scrub, each was given up, and the damaged value was answered all the time."""
    flip(room.harness)
    room.scrubbing.now()
    for _ in range(1000):
        room.turn(10.0)
        if not room.harness.node.has_state:
            break
    assert not room.harness.node.has_state
    assert room.reports == []


def test_state_counts_as_damaged_if_too_many_writes_prevent_the_search(
    room: Room, monkeypatch: pytest.MonkeyPatch
) -> None:
    room.scrubbing.now()
    room.turn()
    monkeypatch.setattr(module, "wal_bytes", lambda path: 2 * SOURCE_WAL_LIMIT_BYTES)
    room.turn()
    assert not room.harness.node.has_state


def test_a_doubt_is_over_when_the_file_was_found_whole(room: Room) -> None:
    room.through()
    room.turn(INTERVAL)
    room.turn()
    room.turn(1000.0)
    assert room.reports[0].startswith("scrub given up")
    assert room.harness.node.has_state


class SlowDisk:
    """Each step of SQLite's look at a file takes a second, in which the loop goes on turning."""

    def __init__(self, room: Room, patch: pytest.MonkeyPatch) -> None:
        self._room = room
        self.seconds = 0
        self.meanwhile: Callable[[], None] = lambda: room.scrubbing.turn(room.clock())
        connect = sqlite3.connect

        def connecting(*where: Any, **options: Any) -> sqlite3.Connection:
            connection: sqlite3.Connection = connect(*where, **options)
            connection.set_progress_handler(self._step, 1)
            return connection

        patch.setattr(sqlite3, "connect", connecting)

    def _step(self) -> bool:
        self.seconds += 1
        self._room.harness.now += 1.0
        self.meanwhile()
        return False


def test_sqlite_integrity_check_is_abandoned_too(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    """It keeps the helper from checkpoints and snapshots, and the log from being cut."""
    disk = SlowDisk(room, monkeypatch)
    room.turn(INTERVAL)
    assert disk.seconds == pytest.approx(60, abs=3)
    assert room.reports[0].startswith("scrub given up")
    assert room.harness.node.has_state


def test_it_ends_sooner_if_much_is_written_meanwhile(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = SlowDisk(room, monkeypatch)
    monkeypatch.setattr(module, "wal_bytes", lambda path: 10**9 + disk.seconds * SOURCE_WAL_LIMIT_BYTES // 10)
    room.turn(INTERVAL)
    assert disk.seconds == pytest.approx(11, abs=3)


def test_it_ends_when_the_state_is_replaced(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = SlowDisk(room, monkeypatch)
    room.harness.now += INTERVAL
    room.scrubbing.turn(room.clock())
    room.harness.node.resync.lost = True
    room.bench.turn()
    assert disk.seconds < 30
    assert room.reports == []


def test_it_ends_with_the_server(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = SlowDisk(room, monkeypatch)
    disk.meanwhile = room.scrubbing.close
    room.turn(INTERVAL)
    assert disk.seconds < 30


# --- the comparison with others ---------------------------------------------------------------------------------------


class Care:
    """`StateMaintenance` of a node, and what it told the others."""

    def __init__(self, harness: NodeHarness, every: int = 16) -> None:
        self.harness = harness
        self.sent: list[StateDigest] = []
        self.care = StateMaintenance(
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

    def hear(self, mine: StateDigest, kind: str = "", digest: bytes = b"another") -> None:
        """Each other server has found this digest where ours was `mine`."""
        for peer in self.harness.peers:
            said = StateDigest(peer, self.harness.me, mine.index, kind or mine.kind, digest)
            self.care.heard(said, self.harness.now)

    def write(self, count: int) -> None:
        """Entries of the leader, applied as the daemon does it."""
        harness = self.harness
        log = harness.node.raft.replica.log
        harness.node.receive(
            _append(harness, log.last, log.last_term, [put(f"w{log.last + n}") for n in range(count)]), harness.now
        )
        harness.persist()
        while (batch := harness.apply(self.care.entries_at_once(512))) is not None:
            self.care.applied(batch, harness.now)


@pytest.fixture
def care(make_node: MakeNode) -> Care:
    return Care(make_node(3))


def _append(harness: NodeHarness, last: int, term: int, entries: list[bytes]) -> AppendEntries:
    return append(harness, 5, (last, term), entries, last + len(entries))


def test_digests_are_sent_at_agreed_indexes_whatever_the_batch_size(care: Care) -> None:
    care.write(100)
    told = [(message.receiver, message.index) for message in care.sent]
    assert told == [(peer, index) for index in range(16, 100, 16) for peer in care.harness.peers]
    assert care.harness.metrics.digests_compared == 6
    care.care.tick(care.harness.now)
    care.care.turn(care.harness.now)
    assert care.care.scrubbing.next_at > care.harness.now
    assert care.care.compaction.checkpoints == 0
    care.care.scrubbing.close()


def test_a_majority_against_it_takes_the_state_out_of_use(care: Care) -> None:
    care.write(40)
    mine = care.sent[-1]
    other = StateDigest(care.harness.peers[0], care.harness.me, mine.index, mine.kind, b"another")
    care.care.heard(other, care.harness.now)
    care.care.heard(other, care.harness.now)
    assert care.harness.metrics.states_lost == 0
    second = StateDigest(care.harness.peers[1], care.harness.me, mine.index, mine.kind, b"another")
    care.care.heard(second, care.harness.now)
    assert not care.harness.node.has_state
    assert care.harness.metrics.digests_differed == 1


def test_it_knows_its_own_digests_though_it_is_made_before_the_core_knows_its_name(make_node: MakeNode) -> None:
    """As in the daemon, where nobody was ever found to be wrong."""
    harness = make_node(3)
    replica = harness.node.raft.replica
    known, replica.me = replica.me, ServerId("")
    care = Care(harness)
    replica.me = known
    care.write(40)
    mine = care.sent[-1]
    care.hear(mine)
    assert not harness.node.has_state


def test_what_others_say_of_another_kind_or_without_a_say_counts_for_nothing(care: Care) -> None:
    care.write(40)
    mine = care.sent[-1]
    stranger = care.harness.me.replace("s1", "s9")
    care.hear(mine, kind="rows-0")
    care.care.heard(StateDigest(cast(Any, stranger), care.harness.me, mine.index, mine.kind, b"x"), care.harness.now)
    assert care.harness.metrics.digests_differed == 0
    care.hear(mine, digest=mine.digest)
    assert care.harness.node.has_state


@pytest.mark.parametrize("applied_since", [0, 16])
def test_of_a_state_that_was_replaced_nothing_older_is_held_against_it(care: Care, applied_since: int) -> None:
    care.write(40)
    mine = care.sent[-1]
    care.harness.node.state_file = "another"
    care.write(applied_since)
    care.hear(mine)
    assert care.harness.node.has_state
