"""A snapshot on its way: two servers' halves of the protocol over a link that loses what it is told to lose."""

import random
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import msgspec
import pytest

from coordd.errors import DiskFullError, StorageError, UnsupportedError
from coordd.messages import levels
from coordd.messages.command import RaiseFeatureLevel, encode
from coordd.messages.entry import CommandHeader, encode_command, encode_configuration
from coordd.messages.peer import InstallSnapshot, PeerMessage, SnapshotChunk, SnapshotCredit
from coordd.raft.events import SnapshotFailed, SnapshotReceived, SnapshotSent
from coordd.raft.output import SendSnapshot
from coordd.server.settings import RaftSettings
from coordd.server.snapshots import builder as copies
from coordd.server.snapshots import transfer as module
from coordd.server.snapshots.builder import BuiltSnapshot
from coordd.server.snapshots.transfer import Snapshots
from coordd.state.file.position import Position, read_position
from coordd.state.machine import Machine
from coordd.storage import snapshot_store
from coordd.storage.snapshot_store import EVIDENCE, IncomingSnapshot, SnapshotStore
from coordd.storage.throttle import Throttle
from coordd.storage.writer import ChainFound, FindChain, Job
from coordd.types import Configuration
from tests.support.descriptors import no_descriptors
from tests.unit.server.builders import expect, put, sid
from tests.unit.server.support import ManualWorker, member, partial_deps
from tests.unit.storage.support import scribble

LEADER, FOLLOWER, OTHER = sid("s1"), sid("s2"), sid("s3")
CHUNK = 4096
IDLE_SECONDS, KEEP_SECONDS = 30.0, 60.0
CHAIN = 77
RAISE = RaiseFeatureLevel(1, 2)


class Half:
    """One server's `Snapshots`, and what it puts on the link."""

    def __init__(self, directory: Path, me: Any, credits: int, receivers: int, pace: Throttle | None) -> None:
        directory.mkdir()
        self.me = me
        self.now = 0.0
        self.files = SnapshotStore(directory, pace)
        self.bench = ManualWorker()
        self.sent: list[PeerMessage] = []
        self.room = 1 << 30
        """Messages that fit into the connection before it is full."""
        self.chains: list[int] = []
        self.chain: int | None = CHAIN
        self.reports: list[str] = []
        self.state_file = self.files.new_name(0)
        self.settings = SimpleNamespace(
            raft=RaftSettings(snapshot_chunk_bytes=CHUNK, snapshot_credits=credits, snapshot_receivers=receivers)
        )
        self.begin()

    def begin(self) -> None:
        """Start, with what the folder holds."""
        around = partial_deps(
            me=self.me,
            settings=self.settings,
            files=self.files,
            worker=self.bench,
            links=self,
            writer=self,
            clock=lambda: self.now,
            report=lambda event, text: self.reports.append(f"{event}: {text}"),
            open_state=Machine.open,
            snapshot_idle_seconds=IDLE_SECONDS,
            snapshot_keep_seconds=KEEP_SECONDS,
        )
        doubt = partial(self.reports.append, "doubt")
        self.snapshots = Snapshots(around, state=lambda: (self.state_file, 0), doubt=doubt)

    def send(self, message: PeerMessage) -> bool:
        if len(self.sent) >= self.room:
            return False
        self.sent.append(message)
        return True

    def submit(self, job: Job) -> None:
        assert isinstance(job, FindChain)
        self.chains.append(job.index)

    def open(self, name: str) -> Machine:
        opened: list[Machine] = []
        self.snapshots.open(name, opened.append, lambda error: None)
        assert not opened  # the helper does it, not the loop
        self.bench.turn()
        return opened[0]

    def turn(self, now: float) -> None:
        self.now = now
        self.bench.turn()
        chains, self.chains = self.chains, []
        for index in chains:
            self.snapshots.builder.chain_found(ChainFound(index, self.chain))
        self.snapshots.turn(now)


class Way:
    """Leader, follower and the link between them."""

    def __init__(
        self, directory: Path, credits: int = 4, keys: int = 60, receivers: int = 2, pace: Throttle | None = None
    ) -> None:
        self.now = 100.0
        self.leader = Half(directory / "leader", LEADER, credits, receivers, pace)
        self.follower = Half(directory / "follower", FOLLOWER, credits, receivers, pace)
        self.machine = Machine.open(str(self.leader.files.path(self.leader.state_file)))
        self.found()
        self.write(keys)
        self.lose: Callable[[PeerMessage], bool] = lambda message: False
        self.passed: list[PeerMessage] = []
        self.session = 1
        self.done = False
        """The follower's core has the snapshot, and passes no more announcements on."""

    def found(self) -> None:
        configuration = Configuration("c1", "test", (member(LEADER), member(FOLLOWER)))
        self.machine.apply(1, [(1, encode_configuration(configuration))])

    def write(self, count: int) -> None:
        first = self.machine.applied + 1
        self.machine.apply(first, [(1, put(f"k{first + n}", bytes([n % 251]) * 1000)) for n in range(count)])

    def order(self, at_least: int = 1, peer: Any = FOLLOWER) -> None:
        """The leader's core wants it, and the loop's turn ends."""
        self.leader.snapshots.send(SendSnapshot(peer, self.session, 3, at_least), self.now)
        self.leader.snapshots.turn(self.now)

    def begin(self, pieces: int) -> None:
        """Order it, and go on until so many pieces have come."""
        self.order()
        while len(self.chunks()) < pieces:
            self.step()

    def step(self, seconds: float = 0.01) -> None:
        """One turn of both, and everything on the link arrives or is lost."""
        self.now += seconds
        for half in (self.leader, self.follower):
            half.turn(self.now)
        for message in self._link(self.leader):
            if isinstance(message, InstallSnapshot) and message.receiver == FOLLOWER and not self.done:
                snapshots = self.follower.snapshots
                snapshots.expect(message.sender, message.session, message.term, message.snapshot, self.now)
            elif isinstance(message, SnapshotChunk) and message.receiver == FOLLOWER:
                self.follower.snapshots.chunk(message)
        for message in self._link(self.follower):
            assert isinstance(message, SnapshotCredit)
            self.leader.snapshots.credited(message, self.now)

    def _link(self, half: Half) -> list[PeerMessage]:
        sent, half.sent = half.sent, []
        arrived = [message for message in sent if not self.lose(message)]
        self.passed += arrived
        return arrived

    def run(self, seconds: float = 60.0, step: float = 0.01) -> tuple[list[Any], list[Any]]:
        """Until both have an outcome, or time is up."""
        sent: list[Any] = []
        received: list[Any] = []
        end = self.now + seconds
        while self.now < end and not (sent and received):
            self.step(step)
            sent += self.leader.snapshots.take_outcomes()
            received += self.follower.snapshots.take_outcomes()
            self.done = bool(received)
        self.done = False
        return sent, received

    def arrived(self) -> Machine:
        """What the follower would open."""
        name = self.follower.snapshots.adopt(cast(Any, None))
        return Machine.open(str(self.follower.files.path(name)))

    def chunks(self) -> list[int]:
        return [message.offset for message in self.passed if isinstance(message, SnapshotChunk)]

    @property
    def copy(self) -> BuiltSnapshot:
        """What the follower is being sent."""
        copy = self.leader.snapshots._transfers[FOLLOWER].built
        assert copy is not None
        return copy

    def close(self) -> None:
        self.machine.close()


@pytest.fixture
def way(tmp_path: Path) -> Iterator[Way]:
    way = Way(tmp_path)
    yield way
    way.close()


def check_arrived(way: Way, received: list[Any]) -> None:
    outcome = expect(SnapshotReceived, *received)
    assert (outcome.term, outcome.leader, outcome.session) == (3, LEADER, way.session)
    machine = way.arrived()
    assert machine.applied == outcome.snapshot.index
    assert machine.verify()
    assert outcome.snapshot.chain == CHAIN
    machine.close()


def check_second(way: Way) -> None:
    """Another attempt succeeds."""
    way.session = 2
    way.order()
    check_arrived(way, way.run()[1])


def test_snapshot_arrives_whole_and_both_sides_are_notified(way: Way) -> None:
    way.order()
    sent, received = way.run()
    check_arrived(way, received)
    assert sent == [SnapshotSent(FOLLOWER, 1, way.machine.applied)]
    assert way.chunks() == sorted(set(way.chunks()))  # no piece came twice
    assert way.arrived().digest == way.machine.digest


def test_file_damaged_after_it_was_built_is_rebuilt(way: Way) -> None:
    """The receiver finds that its checksum is wrong and asks again; the same file would be as wrong again."""
    way.order()
    way.step()
    [path] = way.leader.files.directory.glob("snapshot-*.db")
    scribble(path, path.stat().st_size // 2)
    sent, received = way.run(5.0)
    assert (len(sent), received) == (1, [])
    assert "snapshot failed" in way.follower.reports[-1]
    way.session = 2
    way.order()
    _, received = way.run(5.0)
    check_arrived(way, received)


def test_index_and_configuration_are_read_from_the_file_that_was_made(way: Way) -> None:
    applied = way.machine.applied
    way.order()
    way.leader.bench.turn()  # built
    way.write(5)
    _, received = way.run()
    snapshot = received[0].snapshot
    assert (snapshot.index, snapshot.configuration_index) == (applied, 1)
    assert snapshot.configuration == way.machine.configuration


def test_no_more_is_under_way_than_the_receiver_allows(way: Way) -> None:
    way.order()
    maximum = 0
    for _ in range(2000):
        way.step()
        in_one_step = sum(isinstance(message, SnapshotChunk) for message in way.passed)
        way.passed.clear()
        maximum = max(maximum, in_one_step)
        if way.leader.snapshots.take_outcomes():
            break
    assert maximum == 4


def test_a_receiver_that_takes_nothing_is_not_flooded(way: Way) -> None:
    way.lose = lambda message: isinstance(message, SnapshotCredit) and message.offset > 0
    way.order()
    for _ in range(20):
        way.step(0.01)
    assert 0 < len(way.chunks()) <= 4
    assert not way.leader.snapshots.pushing


def test_congested_connection_is_retried(way: Way) -> None:
    way.leader.room = 1
    way.order()
    pushing = False
    for _ in range(5):
        way.step()
        pushing = pushing or way.leader.snapshots.pushing
    assert pushing
    check_arrived(way, way.run()[1])


@pytest.mark.parametrize("seed", range(5))
def test_a_lossy_link_costs_time_and_nothing_else(way: Way, seed: int) -> None:
    rng = random.Random(seed)
    print("seed", seed)
    way.lose = lambda message: rng.random() < 0.3
    way.order()
    sent, received = way.run(300.0, 0.05)
    check_arrived(way, received)
    assert sent in (
        [SnapshotSent(FOLLOWER, 1, way.machine.applied)],
        [SnapshotFailed(FOLLOWER, 1)],  # the last credit was lost; the core hears of it by the acknowledgement
    )


def test_interrupted_transfer_resumes(way: Way) -> None:
    way.begin(6)
    way.leader.snapshots.stop(FOLLOWER)
    way.leader.sent.clear()
    stored = way.follower.snapshots._expected.incoming.offset  # type: ignore[union-attr]
    assert stored > 0
    way.follower.snapshots.close()
    way.follower.begin()
    way.passed.clear()
    way.session = 2
    way.order()
    _, received = way.run()
    check_arrived(way, received)
    assert min(way.chunks()) == stored


@pytest.mark.parametrize("restarted", [False, True])
def test_abandoned_partial_file_is_deleted(way: Way, restarted: bool) -> None:
    """It stayed through every start, as large as a state."""
    way.begin(6)
    way.leader.snapshots.stop(FOLLOWER)
    files = way.follower.files.directory
    if restarted:
        way.follower.snapshots.close()
        way.follower = Half(files.with_name("restarted"), FOLLOWER, 4, 2, None)
        way.follower.files.directory = files
    began = way.follower.now
    way.follower.turn(began + 60.0)
    assert list(files.glob("incoming-*"))
    way.follower.turn(began + 3600.0)
    assert not list(files.glob("incoming-*"))
    way.order()
    check_arrived(way, way.run()[1])


def test_a_whole_one_is_verified_for_as_long_as_it_takes(way: Way) -> None:
    verifying = Verifying(way)
    way.follower.turn(way.now + 3600.0)
    check_verified_without_another(way, verifying, way.chunks())


def test_file_that_differs_from_its_announcement_is_discarded_and_resent(way: Way) -> None:
    def spoil(message: PeerMessage) -> bool:
        if isinstance(message, SnapshotChunk) and message.offset == 0:
            broken = SnapshotChunk(
                message.term,
                message.sender,
                message.receiver,
                message.session,
                message.snapshot,
                0,
                bytes(len(message.data)),
            )
            way.follower.snapshots.chunk(broken)
            return True
        return False

    way.lose = spoil
    way.order()
    sent, received = way.run(5.0)
    assert received == []
    assert sent == [SnapshotSent(FOLLOWER, 1, way.machine.applied)]
    assert any("not what was announced" in report for report in way.follower.reports)
    assert not list(way.follower.files.directory.glob("incoming-*"))
    way.lose = lambda message: False
    check_second(way)
    assert way.leader.snapshots.builder.made == 2  # nothing tells whether the file was right


def test_damaged_copy_is_not_offered_and_triggers_a_scrub(way: Way) -> None:
    way.machine.checkpoint()
    path = way.leader.files.path(way.leader.state_file)
    content = bytearray(path.read_bytes())
    content[content.rindex(bytes([7]) * 500)] ^= 1
    path.write_bytes(content)
    way.order()
    sent, received = way.run(2.0)
    assert (sent, received) == ([SnapshotFailed(FOLLOWER, 1)], [])
    assert not [message for message in way.passed if isinstance(message, InstallSnapshot)]
    assert way.leader.reports[-2].startswith("snapshot failed: the snapshot")
    assert way.leader.reports[-1] == "doubt"
    assert not list(way.leader.files.directory.glob("snapshot-*"))


def test_a_copy_is_verified_in_slices(way: Way, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each ends after a moment of the loop's clock."""
    ticks = iter(n * 0.001 for n in range(1_000_000))
    monkeypatch.setattr(way.leader.snapshots.builder, "_clock", lambda: next(ticks))
    way.order()
    way.leader.bench.turn()
    slices = 0
    way.leader.snapshots.builder.chain_found(ChainFound(way.machine.applied, CHAIN))
    while not way.leader.snapshots.builder.made:
        assert way.leader.snapshots.pushing
        slices += 1
        way.leader.snapshots.turn(way.now + slices)
    assert slices > 20
    monkeypatch.undo()
    check_arrived(way, way.run()[1])


def test_pieces_and_credits_of_other_transfers_count_for_nothing(way: Way) -> None:
    way.begin(1)
    transfer = way.leader.snapshots._transfers[FOLLOWER]
    stored, allowed = transfer.stored, transfer.allowed
    snapshot = way.copy.snapshot
    for session, digest, peer in ((9, snapshot.digest, FOLLOWER), (1, "other", FOLLOWER), (1, snapshot.digest, OTHER)):
        way.leader.snapshots.credited(SnapshotCredit(3, peer, LEADER, session, digest, 10**6, 10**6), way.now)
    assert (transfer.stored, transfer.allowed) == (stored, allowed)


def test_a_piece_of_another_file_is_not_taken_for_the_next_one(way: Way) -> None:
    way.begin(1)
    expected = way.follower.snapshots._expected
    assert expected is not None
    offset = expected.incoming.offset
    other = msgspec.structs.replace(expected.snapshot, digest="other")
    way.follower.snapshots.chunk(SnapshotChunk(3, LEADER, FOLLOWER, 1, other, offset, b"x" * 10))
    assert expected.incoming.offset == offset


def test_a_greedy_credit_opens_no_larger_window(way: Way) -> None:
    way.begin(1)
    snapshot = way.copy.snapshot
    way.leader.snapshots.credited(SnapshotCredit(3, FOLLOWER, LEADER, 1, snapshot.digest, 0, 1 << 40), way.now)
    assert way.leader.snapshots._transfers[FOLLOWER].allowed == 4 * CHUNK


def test_without_progress_it_is_given_up(way: Way) -> None:
    way.lose = lambda message: True
    way.order()
    sent, _ = way.run(40.0, 0.25)
    assert sent == [SnapshotFailed(FOLLOWER, 1)]


def test_build_failure_is_reported(way: Way) -> None:
    way.leader.state_file = "state-0-" + "0" * 32 + ".db"
    way.order()
    sent, _ = way.run(1.0)
    assert sent == [SnapshotFailed(FOLLOWER, 1)]
    assert any(report.startswith("snapshot failed") for report in way.leader.reports)


def test_copy_without_space_is_skipped_and_not_retried_at_once(way: Way, monkeypatch: pytest.MonkeyPatch) -> None:
    """It took all that the log had left, was deleted, and begun again."""
    size = way.leader.files.path(way.leader.state_file).stat().st_size
    with monkeypatch.context() as patch:
        patch.setattr(SnapshotStore, "room", lambda store: size - 1)
        patch.setattr(SnapshotStore, "_vacuum", None)
        for way.session in range(1, 10):
            way.order()
            way.run(0.1)
        failed = [report for report in way.leader.reports if report.startswith("snapshot failed: no space left")]
        assert len(failed) == 1
    check_arrived(way, way.run(2 * copies._RETRY_SECONDS)[1])


def test_snapshot_is_refused_until_there_is_space(way: Way, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(way.follower.files, "room", lambda: 20 * CHUNK)
        way.order()
        assert way.run(2.0) == ([], [])
        assert way.leader.snapshots.builder.made == 1
        assert way.chunks() == []
        (report,) = way.follower.reports
        assert report.startswith("snapshot failed: no space left")
    assert not list(way.follower.files.directory.glob("incoming-*"))
    check_arrived(way, way.run(2 * module._REFUSE_SECONDS)[1])


def test_transfer_fails_if_the_log_was_compacted_meanwhile(way: Way) -> None:
    way.leader.chain = None
    way.order()
    sent, _ = way.run(1.0)
    assert sent == [SnapshotFailed(FOLLOWER, 1)]
    assert way.leader.snapshots.indexes == []
    assert not list(way.leader.files.directory.glob("snapshot-*"))


def test_one_file_serves_many_and_a_newer_one_is_made_when_it_is_too_old(way: Way) -> None:
    way.order()
    way.run()
    way.order(peer=OTHER)
    way.step()
    assert way.leader.snapshots.builder.made == 1
    way.write(10)
    way.order(at_least=way.machine.applied)
    _, received = way.run()
    assert way.leader.snapshots.builder.made == 2
    assert received[0].snapshot.index == way.machine.applied
    way.leader.snapshots.stop(OTHER)
    way.step()
    assert len(list(way.leader.files.directory.glob("snapshot-*.db"))) == 1


def test_unneeded_file_is_removed(way: Way) -> None:
    way.order()
    way.run()
    way.step(KEEP_SECONDS - 1)
    assert list(way.leader.files.directory.glob("snapshot-*.db"))
    way.step(2.0)
    assert not list(way.leader.files.directory.glob("snapshot-*.db"))
    way.session = 2
    way.order()
    assert way.run()[0]


def test_running_transfer_finishes_although_another_follower_needs_a_newer_snapshot(way: Way) -> None:
    """Of two followers that lag too far again and again the slower one would never have a whole one."""
    before = way.machine.applied
    way.begin(6)
    way.write(10)
    way.order(at_least=way.machine.applied, peer=OTHER)
    while way.leader.snapshots.builder.made < 2:
        way.step()
    _, received = way.run()
    check_arrived(way, received)
    assert received[0].snapshot.index == before
    assert way.chunks() == sorted(set(way.chunks()))
    way.step()
    assert way.leader.snapshots.indexes == [way.machine.applied]  # the old one is gone


def test_a_full_disk_of_the_receiver_ends_the_transfer_and_not_the_server(
    way: Way, monkeypatch: pytest.MonkeyPatch
) -> None:
    way.begin(3)
    expected = way.follower.snapshots._expected
    assert expected is not None

    with monkeypatch.context() as patch:
        patch.setattr(expected.incoming, "write", Mock(side_effect=DiskFullError("no space")))
        way.step()
        way.step()
    assert way.follower.snapshots._expected is None
    assert any("no space" in report for report in way.follower.reports)
    assert not list(way.follower.files.directory.glob("incoming-*"))  # what is of no use takes no space
    check_arrived(way, way.run()[1])


def test_rule_8_a_received_snapshot_that_can_not_be_synced_ends_the_server(
    way: Way, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nothing tells what of it is on the disk, and the log is to be replaced by it."""
    failing_to_finish(way, monkeypatch, StorageError("it can't be made durable"))
    with pytest.raises(StorageError, match="durable"):
        way.run(5.0)


def test_a_full_disk_met_by_verifying_is_waited_out(way: Way, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        failing_to_finish(way, patch, DiskFullError("no space"))
        assert way.run(5.0)[1] == []
    check_second(way)


def failing_to_finish(way: Way, patch: pytest.MonkeyPatch, error: StorageError) -> None:
    """The follower has the last piece, and its disk fails."""
    way.order()
    while not way.leader.snapshots.builder.made:
        way.step()
    patch.setattr(snapshot_store, "sync_path", Mock(side_effect=error))


def test_quarantined_damaged_state_makes_space_for_the_next_one(way: Way, monkeypatch: pytest.MonkeyPatch) -> None:
    files, write = way.follower.files, IncomingSnapshot.write
    damaged = files.new_name(1)
    files.path(damaged).touch()
    files.quarantine(damaged)

    def cramped(incoming: IncomingSnapshot, offset: int, chunk: bytes) -> bool:
        if offset >= 3 * CHUNK and files.path(EVIDENCE).exists():
            raise DiskFullError("no space")
        return write(incoming, offset, chunk)

    monkeypatch.setattr(IncomingSnapshot, "write", cramped)
    way.order()
    check_arrived(way, way.run()[1])
    assert way.chunks().count(0) == 1  # and what had come stayed


def test_an_installed_state_is_opened_when_there_is_space(way: Way, monkeypatch: pytest.MonkeyPatch) -> None:
    """It was verified, and log and state are already replaced by it: without space the server waits, and does not end."""
    way.order()
    way.run()
    half, opened, full = way.follower, list[Machine](), list[DiskFullError]()
    name = half.snapshots.adopt(cast(Any, None))

    with monkeypatch.context() as patch:
        patch.setattr(half.snapshots, "_open_state", Mock(side_effect=DiskFullError("no space")))
        half.snapshots.open(name, opened.append, full.append)
        half.turn(way.now)
        half.turn(way.now)
        assert (len(opened), len(full)) == (0, 1), "a pause"
    for seconds in range(3):
        half.turn(way.now + seconds)
    (machine,) = opened
    assert machine.applied == way.machine.applied
    machine.close()


def test_file_that_is_never_installed_is_removed(way: Way) -> None:
    way.order()
    _, received = way.run()
    assert received
    way.follower.snapshots.discard_unwanted(taken=False)
    assert not list(way.follower.files.directory.glob("state-*"))


def test_a_file_that_is_being_installed_stays(way: Way) -> None:
    way.order()
    way.run()
    name = way.follower.snapshots.adopt(cast(Any, None))
    way.follower.snapshots.discard_unwanted(taken=True)
    assert way.follower.files.path(name).exists()
    machine = way.follower.open(name)
    assert machine.applied == way.machine.applied
    machine.close()


def test_replacing_the_state_during_verification_does_not_cancel_a_later_build(way: Way) -> None:
    way.order()
    way.leader.bench.turn()
    way.leader.snapshots.stop(FOLLOWER)  # it leads no more, and a snapshot of its successor becomes its state
    other = way.leader.files.new_name(7)
    way.leader.open(other).close()
    assert way.leader.snapshots.indexes == []
    assert not list(way.leader.files.directory.glob("snapshot-*"))
    way.machine.close()
    way.leader.state_file = other
    way.machine = Machine.open(str(way.leader.files.path(other)))
    way.found()
    way.order()
    check_arrived(way, way.run()[1])


@pytest.mark.parametrize("told", [True, False])
def test_one_that_comes_while_another_is_installed_stays(way: Way, told: bool) -> None:
    """Or the log would name a file that is not there: what is installed next was in place before the core heard of it."""
    way.order()
    way.run()
    first = way.follower.snapshots.adopt(cast(Any, None))
    way.follower.snapshots.discard_unwanted(taken=True)
    way.write(5)
    way.session = 2
    way.order(at_least=way.machine.applied)
    received: list[Any] = []
    while not (told and received) and len(list(way.follower.files.directory.glob("state-*.db"))) < 2:
        way.step()
        received += way.follower.snapshots.take_outcomes() if told else []
        assert way.now < 200.0
    way.follower.open(first).close()
    while not received:
        way.step()
        received += way.follower.snapshots.take_outcomes()
        assert way.now < 300.0
    check_arrived(way, received)


def test_rule_95_a_snapshot_of_a_higher_level_ends_the_server_before_anything_is_replaced(
    way: Way, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(levels, "SUPPORTED", 2)
    way.machine.apply(way.machine.applied + 1, [(1, encode_command(CommandHeader(1, 0, 0, 0), encode(RAISE)))])
    way.order()
    while not way.leader.snapshots.builder.made:
        way.step()
    monkeypatch.setattr(levels, "SUPPORTED", 1)
    with pytest.raises(UnsupportedError, match="is of feature level 2"):
        way.run()
    assert way.follower.snapshots.take_outcomes() == []


# --- a receiver that takes its time to verify -------------------------------------------------------------------------


class Verifying:
    """The follower has all of a snapshot, and its helper does not come to look at it until `finish`."""

    def __init__(self, way: Way) -> None:
        self.route = way
        way.order()
        while not way.leader.snapshots._transfers[FOLLOWER].verifying:
            way.step()
        self.jobs, way.follower.bench.jobs = way.follower.bench.jobs, []
        assert len(self.jobs) == 1

    def finish(self) -> None:
        self.route.follower.bench.jobs = self.jobs


def check_verified_without_another(way: Way, verifying: Verifying, chunks: list[int]) -> None:
    """Once the receiver is done the transfer is over: nothing was sent twice, nothing made anew."""
    verifying.finish()
    sent, received = way.run(1.0)
    check_arrived(way, received)
    assert sent == [SnapshotSent(FOLLOWER, 1, way.machine.applied)]
    assert way.chunks() == chunks
    assert way.leader.snapshots.builder.made == 1


def test_rule_82_a_snapshot_is_sent_when_it_is_verified_and_not_before(way: Way) -> None:
    """Else the core asks for what is there already, and gets it made and sent anew."""
    verifying = Verifying(way)
    chunks = way.chunks()
    assert way.run(IDLE_SECONDS / 2, 0.1) == ([], [])
    check_verified_without_another(way, verifying, chunks)


def test_slow_verifier_is_asked_again_and_sent_nothing_twice(way: Way) -> None:
    verifying = Verifying(way)
    chunks = way.chunks()
    assert way.run(IDLE_SECONDS + 1.0, 0.1) == ([SnapshotFailed(FOLLOWER, 1)], [])
    way.order()
    assert way.run(1.0) == ([], [])
    check_verified_without_another(way, verifying, chunks)


def test_verifying_follower_blocks_no_other_transfer(tmp_path: Path) -> None:
    way = Way(tmp_path, receivers=1)
    Verifying(way)
    way.order(peer=OTHER)
    way.order(peer=sid("s4"))
    assert way.run(module._GIVE_WAY_SECONDS / 2) == ([], [])
    assert OTHER in announced_to(way)
    assert way.run(module._GIVE_WAY_SECONDS)[0] == [SnapshotFailed(OTHER, 1)]  # and it does not have to give way
    way.close()


def test_a_receiver_of_an_older_version_is_believed_when_it_has_all(way: Way) -> None:
    """Its credits do not tell whether it verifies."""
    Verifying(way)
    snapshot = way.copy.snapshot
    credit = msgspec.to_builtins(SnapshotCredit(3, FOLLOWER, LEADER, 1, snapshot.digest, snapshot.size, CHUNK))
    way.leader.snapshots.credited(msgspec.convert(credit[:-1], SnapshotCredit), way.now)
    assert way.leader.snapshots.take_outcomes() == [SnapshotSent(FOLLOWER, 1, way.machine.applied)]


# --- limits -----------------------------------------------------------------------------------------------------------


def announced_to(way: Way) -> list[Any]:
    return [message.receiver for message in way.passed if isinstance(message, InstallSnapshot)]


def test_rule_82_only_so_many_followers_are_sent_to_at_once(tmp_path: Path) -> None:
    way = Way(tmp_path, receivers=1)
    way.order()
    way.order(peer=OTHER)
    while not way.leader.snapshots._transfers[FOLLOWER].verifying:
        assert OTHER not in announced_to(way)
        way.step()
    assert OTHER not in announced_to(way)
    way.step()
    assert OTHER in announced_to(way)
    way.close()


def test_rule_82_queued_follower_is_kept_and_takes_the_slot_of_a_stalled_one(
    tmp_path: Path,
) -> None:
    """Soon: found by seed 2200, where a commit waited for who waited."""
    way = Way(tmp_path, receivers=1)
    way.order(peer=OTHER)  # never answers
    way.order()
    way.order(peer=sid("s4"))  # so that one waits for the second too
    for _ in range(15):
        way.step(0.1)
    assert way.leader.snapshots.take_outcomes() == []
    for _ in range(15):
        way.step(0.1)
    assert FOLLOWER in announced_to(way)
    sent, received = way.run()
    check_arrived(way, received)
    assert SnapshotFailed(OTHER, 1) in sent
    assert SnapshotFailed(FOLLOWER, 1) not in sent
    way.close()


def test_follower_without_space_loses_its_slot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It stores what fits, begins again, and would have the only place for ever."""
    write = IncomingSnapshot.write

    def cramped(incoming: IncomingSnapshot, offset: int, chunk: bytes) -> bool:
        if offset >= 3 * CHUNK:
            raise DiskFullError("no space")
        return write(incoming, offset, chunk)

    monkeypatch.setattr(IncomingSnapshot, "write", cramped)
    way = Way(tmp_path, receivers=1)
    way.order()
    way.order(peer=OTHER)
    assert way.run(3 * module._GIVE_WAY_SECONDS)[0][0] == SnapshotFailed(FOLLOWER, 1)
    assert way.chunks().count(0) > 1
    assert OTHER in announced_to(way)
    way.close()


def test_rule_100_no_more_is_sent_in_a_second_than_the_rate_allows(tmp_path: Path) -> None:
    rate = 8 * CHUNK
    pauses: list[tuple[bool, float]] = []
    way = Way(tmp_path, pace=Throttle(rate, clock=lambda: 0.0, wait=lambda seconds: None))
    way.order()
    sizes: list[int] = []
    received: list[Any] = []
    while not received:
        before = sum(len(message.data) for message in way.passed if isinstance(message, SnapshotChunk))
        for _ in range(100):
            way.step(0.01)
            pauses.append((way.leader.snapshots.pushing, way.leader.snapshots.quota.pause(way.now)))
        sizes.append(sum(len(m.data) for m in way.passed if isinstance(m, SnapshotChunk)) - before)
        received += way.follower.snapshots.take_outcomes()
        way.done = bool(received)
    check_arrived(way, received)
    assert len(sizes) > 2
    assert max(sizes) <= rate + 2 * CHUNK
    assert min(sizes[1:-1]) >= rate - 2 * CHUNK
    assert 0.0 < max(pause for pushing, pause in pauses if pushing) <= CHUNK / rate + 1e-9  # the loop sleeps so long
    way.close()


def test_transfer_duration_is_logged(tmp_path: Path) -> None:
    way = Way(tmp_path)
    way.order()
    before = way.now
    way.run()
    took = way.now - before
    assert 0 < way.leader.snapshots.send_seconds <= took
    assert 0 < way.follower.snapshots.receive_seconds <= took
    name = way.follower.snapshots.adopt(cast(Any, None))
    way.follower.now += 3.0
    way.follower.open(name).close()
    assert way.follower.snapshots.install_seconds == pytest.approx(3.0)
    way.close()


def test_a_leader_without_descriptors_sends_its_snapshot_later(way: Way) -> None:
    turn = way.leader.turn

    def without(now: float) -> None:
        with no_descriptors():
            turn(now)

    way.order()
    while not way.leader.snapshots.builder.made:
        way.step()
    way.leader.turn = without  # type: ignore[method-assign]
    for _ in range(5):
        way.step()
    way.leader.turn = turn  # type: ignore[method-assign]
    way.run()
    way.arrived().close()


def test_a_follower_without_descriptors_takes_a_snapshot_later(way: Way) -> None:
    expect = way.follower.snapshots.expect

    def without(*announced: object) -> None:
        with no_descriptors():
            expect(*announced)  # type: ignore[arg-type]

    way.order()
    way.follower.snapshots.expect = without  # type: ignore[method-assign, assignment]
    for _ in range(100):
        way.step()
    way.follower.snapshots.expect = expect  # type: ignore[method-assign]
    way.run()
    way.arrived().close()


def test_a_follower_without_descriptors_verifies_a_snapshot_later(way: Way, monkeypatch: pytest.MonkeyPatch) -> None:
    def without(path: Path) -> Position:
        with no_descriptors():
            return read_position(path)

    way.order()
    with monkeypatch.context() as patch:
        patch.setattr(module, "read_position", without)
        assert way.run(5.0)[1] == []
    assert not list(way.follower.files.directory.glob("state-*"))
    check_second(way)


def test_a_follower_without_descriptors_opens_an_installed_state_later(way: Way) -> None:
    """Log and state are already replaced by it."""
    way.order()
    way.run()
    half, opened = way.follower, list[Machine]()
    half.snapshots.open(half.snapshots.adopt(cast(Any, None)), opened.append, lambda error: None)
    with no_descriptors():
        half.bench.turn()
    half.turn(way.now + 1.0)
    [(work, then, _)] = half.bench.jobs
    machine = work()
    with no_descriptors():
        then(machine)  # the files of the state before can't be listed
    assert opened == [machine]
    machine.close()
