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
from tests.unit.server.support import Bench, MakeWorld, World, ports

INTERVAL = 60.0


class Room:
    """A node, and a helper thread that works when told."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.bench = Bench()
        self.reports: list[str] = []
        self.ticks = 0.0
        around = ports(
            worker=self.bench,
            files=world.files,
            settings=replace(world.settings, storage=StorageSettings(scrub_interval_s=INTERVAL)),
            report=lambda event, text: self.reports.append(f"{event}: {text}"),
            clock=self.clock,
        )
        self.scrubbing = Scrubbing(world.node, around)

    def clock(self) -> float:
        """Each look at it takes a little, so that slices end."""
        self.ticks += 0.0001
        return self.world.now + self.ticks

    def turn(self, seconds: float = 0.02) -> None:
        self.world.now += seconds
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
def room(make_world: MakeWorld) -> Iterator[Room]:
    world = following(make_world(3), 100)
    log = world.node.raft.replica.log
    world.node.receive(_append(world, log.last, log.last_term, [put("one", b"a value")]), world.now)
    world.settle()
    world.node.machine.checkpoint()
    room = Room(world)
    yield room
    room.scrubbing.close()


def flip(world: World, text: bytes = b"a value") -> None:
    path = world.files.path(world.node.state_file)
    content = bytearray(path.read_bytes())
    content[content.rindex(text)] ^= 1
    with path.open("r+b") as file:
        file.write(content)


def test_a_whole_file_is_looked_at_in_slices_and_again_after_a_while(room: Room) -> None:
    room.turn()
    assert not room.bench.jobs
    assert room.through() > 3
    assert (room.scrubbing.done, room.reports, room.world.node.has_state) == (1, [], True)
    assert room.scrubbing.next_at == pytest.approx(room.clock() + INTERVAL, abs=1.0)


def test_a_byte_that_turned_over_takes_the_state_out_of_use(room: Room) -> None:
    flip(room.world)
    room.through()
    assert (room.scrubbing.done, room.world.node.has_state, room.world.observed.states_lost) == (0, False, 1)
    room.through()  # there is nothing to look at


def test_so_does_an_index(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrub, "integrity_error", lambda connection: "row 3 missing from index")
    room.through()
    assert not room.world.node.has_state


def test_a_server_without_others_ends(world: World) -> None:
    for n in range(20):
        world.node.propose([put(f"k{n}")], world.now)
    world.settle()
    world.node.machine.checkpoint()
    flip(world, b"k17")
    with pytest.raises(DamagedError, match="damaged"):
        Room(world).through()


def test_replaced_state_is_not_checked_against_the_old_file(room: Room) -> None:
    flip(room.world)
    room.scrubbing.now()
    room.turn()
    room.scrubbing.now()  # it is looking already
    room.world.node.state_file = "state-1-00000000000000000000000000000000.db"
    for _ in range(3):
        room.turn()
    assert not room.scrubbing._state_file
    assert room.world.node.has_state


def test_a_state_that_is_replaced_in_the_middle_ends_it(room: Room) -> None:
    room.scrubbing.now()
    room.turn()
    room.turn()
    assert room.scrubbing._scrub is not None
    room.world.node.resync.lost = True
    room.turn()
    assert (room.scrubbing._state_file, room.scrubbing.done) == ("", 0)


def test_a_file_that_can_not_be_looked_at_is_tried_again(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(scrub, "integrity_error", Mock(side_effect=StorageError("too many open files")))
        room.through()
    assert room.reports == ["scrub failed: too many open files"]
    assert room.world.node.has_state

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
    monkeypatch.setattr(room.world.node.machine, "commit", Mock(side_effect=StorageError("the disk has an error")))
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
    assert room.world.node.machine.checkpoint()
    assert room.scrubbing.next_at == pytest.approx(room.world.now + 9000.0, abs=10)
    room.through()
    assert room.scrubbing.next_at == pytest.approx(room.world.now + INTERVAL, abs=10)


def test_damage_seen_in_a_copy_is_searched_for_without_a_time_limit(room: Room) -> None:
    """Each copy for a follower ordered a scrub, each was given up, and the damaged value was answered all the time."""
    flip(room.world)
    room.scrubbing.now()
    for _ in range(1000):
        room.turn(10.0)
        if not room.world.node.has_state:
            break
    assert not room.world.node.has_state
    assert room.reports == []


def test_state_counts_as_damaged_if_too_many_writes_prevent_the_search(
    room: Room, monkeypatch: pytest.MonkeyPatch
) -> None:
    room.scrubbing.now()
    room.turn()
    monkeypatch.setattr(module, "wal_bytes", lambda path: 2 * SOURCE_WAL_LIMIT_BYTES)
    room.turn()
    assert not room.world.node.has_state


def test_a_doubt_is_over_when_the_file_was_found_whole(room: Room) -> None:
    room.through()
    room.turn(INTERVAL)
    room.turn()
    room.turn(1000.0)
    assert room.reports[0].startswith("scrub given up")
    assert room.world.node.has_state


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
        self._room.world.now += 1.0
        self.meanwhile()
        return False


def test_sqlite_integrity_check_is_abandoned_too(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    """It keeps the helper from checkpoints and snapshots, and the log from being cut."""
    disk = SlowDisk(room, monkeypatch)
    room.turn(INTERVAL)
    assert disk.seconds == pytest.approx(60, abs=3)
    assert room.reports[0].startswith("scrub given up")
    assert room.world.node.has_state


def test_it_ends_sooner_if_much_is_written_meanwhile(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = SlowDisk(room, monkeypatch)
    monkeypatch.setattr(module, "wal_bytes", lambda path: 10**9 + disk.seconds * SOURCE_WAL_LIMIT_BYTES // 10)
    room.turn(INTERVAL)
    assert disk.seconds == pytest.approx(11, abs=3)


def test_it_ends_when_the_state_is_replaced(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = SlowDisk(room, monkeypatch)
    room.world.now += INTERVAL
    room.scrubbing.turn(room.clock())
    room.world.node.resync.lost = True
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

    def __init__(self, world: World, every: int = 16) -> None:
        self.world = world
        self.sent: list[StateDigest] = []
        self.care = StateMaintenance(
            world.node,
            replace(
                world.ports,
                settings=replace(world.settings, storage=StorageSettings(compare_every_entries=every)),
                links=cast(Any, self),
                worker=cast(Any, Bench()),
                flusher=cast(Any, Bench()),
            ),
            snapshots=lambda: [],
        )

    def send(self, message: StateDigest) -> bool:
        self.sent.append(message)
        return True

    def hear(self, mine: StateDigest, kind: str = "", digest: bytes = b"another") -> None:
        """Each other server has found this digest where ours was `mine`."""
        for peer in self.world.peers:
            said = StateDigest(peer, self.world.me, mine.index, kind or mine.kind, digest)
            self.care.heard(said, self.world.now)

    def write(self, count: int) -> None:
        """Entries of the leader, applied as the daemon does it."""
        world = self.world
        log = world.node.raft.replica.log
        world.node.receive(
            _append(world, log.last, log.last_term, [put(f"w{log.last + n}") for n in range(count)]), world.now
        )
        world.persist()
        while (batch := world.apply(self.care.entries_at_once(512))) is not None:
            self.care.applied(batch, world.now)


@pytest.fixture
def care(make_world: MakeWorld) -> Care:
    return Care(make_world(3))


def _append(world: World, last: int, term: int, entries: list[bytes]) -> AppendEntries:
    return append(world, 5, (last, term), entries, last + len(entries))


def test_digests_are_sent_at_agreed_indexes_whatever_the_batch_size(care: Care) -> None:
    care.write(100)
    told = [(message.receiver, message.index) for message in care.sent]
    assert told == [(peer, index) for index in range(16, 100, 16) for peer in care.world.peers]
    assert care.world.observed.digests_compared == 6
    care.care.tick(care.world.now)
    care.care.turn(care.world.now)
    assert care.care.scrubbing.next_at > care.world.now
    assert care.care.compaction.checkpoints == 0
    care.care.scrubbing.close()


def test_a_majority_against_it_takes_the_state_out_of_use(care: Care) -> None:
    care.write(40)
    mine = care.sent[-1]
    other = StateDigest(care.world.peers[0], care.world.me, mine.index, mine.kind, b"another")
    care.care.heard(other, care.world.now)
    care.care.heard(other, care.world.now)
    assert care.world.observed.states_lost == 0
    second = StateDigest(care.world.peers[1], care.world.me, mine.index, mine.kind, b"another")
    care.care.heard(second, care.world.now)
    assert not care.world.node.has_state
    assert care.world.observed.digests_differed == 1


def test_it_knows_its_own_digests_though_it_is_made_before_the_core_knows_its_name(make_world: MakeWorld) -> None:
    """As in the daemon, where nobody was ever found to be wrong."""
    world = make_world(3)
    replica = world.node.raft.replica
    known, replica.me = replica.me, ServerId("")
    care = Care(world)
    replica.me = known
    care.write(40)
    mine = care.sent[-1]
    care.hear(mine)
    assert not world.node.has_state


def test_what_others_say_of_another_kind_or_without_a_say_counts_for_nothing(care: Care) -> None:
    care.write(40)
    mine = care.sent[-1]
    stranger = care.world.me.replace("s1", "s9")
    care.hear(mine, kind="rows-0")
    care.care.heard(StateDigest(cast(Any, stranger), care.world.me, mine.index, mine.kind, b"x"), care.world.now)
    assert care.world.observed.digests_differed == 0
    care.hear(mine, digest=mine.digest)
    assert care.world.node.has_state


@pytest.mark.parametrize("applied_since", [0, 16])
def test_of_a_state_that_was_replaced_nothing_older_is_held_against_it(care: Care, applied_since: int) -> None:
    care.write(40)
    mine = care.sent[-1]
    care.world.node.state_file = "another"
    care.write(applied_since)
    care.hear(mine)
    assert care.world.node.has_state
