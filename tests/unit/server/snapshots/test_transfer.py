"""Tests snapshot transfer between a leader and a follower over a lossy link."""

import random
from collections.abc import Callable, Iterator
from functools import partial
from itertools import pairwise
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
from tests.support.server.builders import expect, put, sid
from tests.support.server.harness import ManualWorker, member, partial_deps
from tests.support.storage.raft_log import scribble

pytestmark = pytest.mark.slow


LEADER, FOLLOWER, OTHER = sid("s1"), sid("s2"), sid("s3")
CHUNK = 4096
IDLE_S, KEEP_S = 30.0, 60.0
CHAIN = 77
RAISE = RaiseFeatureLevel(1, 2)


class Endpoint:
    """One server's `Snapshots` and its outgoing messages."""

    def __init__(self, directory: Path, me: Any, credits: int, receivers: int, pace: Throttle | None) -> None:
        directory.mkdir()
        self.me = me
        self.now = 0.0
        self.files = SnapshotStore(directory, pace)
        self.worker = ManualWorker()
        self.sent: list[PeerMessage] = []
        self.capacity = 1 << 30
        """The number of messages that fit into the send buffer."""
        self.chains: list[int] = []
        self.chain: int | None = CHAIN
        self.reports: list[str] = []
        self.state_file = self.files.new_name(0)
        self.settings = SimpleNamespace(
            raft=RaftSettings(snapshot_chunk_bytes=CHUNK, snapshot_credits=credits, snapshot_receivers=receivers)
        )
        self.begin()

    def begin(self) -> None:
        """Start from the files in the directory."""
        deps = partial_deps(
            me=self.me,
            settings=self.settings,
            files=self.files,
            worker=self.worker,
            links=self,
            writer=self,
            clock=lambda: self.now,
            report=lambda event, text: self.reports.append(f"{event}: {text}"),
            open_state=Machine.open,
            snapshot_idle_seconds=IDLE_S,
            snapshot_keep_seconds=KEEP_S,
        )
        doubt = partial(self.reports.append, "doubt")
        self.snapshots = Snapshots(deps, state=lambda: (self.state_file, 0), on_corrupt=doubt)

    def send(self, message: PeerMessage) -> bool:
        if len(self.sent) >= self.capacity:
            return False
        self.sent.append(message)
        return True

    def submit(self, job: Job) -> None:
        assert isinstance(job, FindChain)
        self.chains.append(job.index)

    def open(self, name: str) -> Machine:
        opened: list[Machine] = []
        self.snapshots.open(name, opened.append, lambda error: None)
        assert not opened  # the worker opens it, not the loop
        self.worker.run_jobs()
        return opened[0]

    def run_once(self, now: float) -> None:
        self.now = now
        self.worker.run_jobs()
        chains, self.chains = self.chains, []
        for index in chains:
            self.snapshots.builder.chain_found(ChainFound(index, self.chain))
        self.snapshots.run_once(now)


class TransferPair:
    """A leader, a follower and the link between them."""

    def __init__(
        self, directory: Path, credits: int = 4, keys: int = 60, receivers: int = 2, pace: Throttle | None = None
    ) -> None:
        self.now = 100.0
        self.leader = Endpoint(directory / "leader", LEADER, credits, receivers, pace)
        self.follower = Endpoint(directory / "follower", FOLLOWER, credits, receivers, pace)
        self.machine = Machine.open(str(self.leader.files.path(self.leader.state_file)))
        self.bootstrap()
        self.write(keys)
        self.lose: Callable[[PeerMessage], bool] = lambda message: False
        self.passed: list[PeerMessage] = []
        self.session = 1
        self.done = False
        """Whether the follower's core has the snapshot, and so ignores further announcements."""

    def bootstrap(self) -> None:
        configuration = Configuration("c1", "test", (member(LEADER), member(FOLLOWER)))
        self.machine.apply(1, [(1, encode_configuration(configuration))])

    def write(self, count: int) -> None:
        first = self.machine.applied + 1
        self.machine.apply(first, [(1, put(f"k{first + n}", bytes([n % 251]) * 1000)) for n in range(count)])

    def order(self, at_least: int = 1, peer: Any = FOLLOWER) -> None:
        """Request a transfer as the leader's core does, and finish the loop iteration."""
        self.leader.snapshots.send(SendSnapshot(peer, self.session, 3, at_least), self.now)
        self.leader.snapshots.run_once(self.now)

    def begin(self, count: int) -> None:
        """Request a transfer, and run until this many chunks have arrived."""
        self.order()
        while len(self.chunks()) < count:
            self.step()

    def step(self, seconds: float = 0.01) -> None:
        """Run one iteration on both servers, and deliver or drop every message."""
        self.now += seconds
        for endpoint in (self.leader, self.follower):
            endpoint.run_once(self.now)
        for message in self._link(self.leader):
            if isinstance(message, InstallSnapshot) and message.receiver == FOLLOWER and not self.done:
                snapshots = self.follower.snapshots
                snapshots.expect(message.sender, message.session, message.term, message.snapshot, self.now)
            elif isinstance(message, SnapshotChunk) and message.receiver == FOLLOWER:
                self.follower.snapshots.chunk(message)
        for message in self._link(self.follower):
            assert isinstance(message, SnapshotCredit)
            self.leader.snapshots.credited(message, self.now)

    def _link(self, endpoint: Endpoint) -> list[PeerMessage]:
        sent, endpoint.sent = endpoint.sent, []
        arrived = [message for message in sent if not self.lose(message)]
        self.passed += arrived
        return arrived

    def run(self, seconds: float = 60.0, step: float = 0.01) -> tuple[list[Any], list[Any]]:
        """Run until both sides have an outcome or the time is up, and return their outcomes."""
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
        """Open the state that the follower has received."""
        name = self.follower.snapshots.adopt(cast(Any, None))
        return Machine.open(str(self.follower.files.path(name)))

    def chunks(self) -> list[int]:
        return [message.offset for message in self.passed if isinstance(message, SnapshotChunk)]

    @property
    def copy(self) -> BuiltSnapshot:
        """Return the snapshot that is being sent to the follower."""
        copy = self.leader.snapshots._transfers[FOLLOWER].built
        assert copy is not None
        return copy

    def close(self) -> None:
        self.machine.close()


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[TransferPair]:
    pair = TransferPair(tmp_path)
    yield pair
    pair.close()


def check_arrived(pair: TransferPair, received: list[Any]) -> None:
    outcome = expect(SnapshotReceived, *received)
    assert (outcome.term, outcome.leader, outcome.session) == (3, LEADER, pair.session)
    machine = pair.arrived()
    assert machine.applied == outcome.snapshot.index
    assert machine.verify()
    assert outcome.snapshot.chain == CHAIN
    machine.close()


def check_retry_succeeds(pair: TransferPair) -> None:
    pair.session = 2
    pair.order()
    check_arrived(pair, pair.run()[1])


def test_snapshot_arrives_whole_and_both_sides_are_notified(pair: TransferPair) -> None:
    pair.order()
    sent, received = pair.run()
    check_arrived(pair, received)
    assert sent == [SnapshotSent(FOLLOWER, 1, pair.machine.applied)]
    assert pair.chunks() == sorted(set(pair.chunks()))  # no chunk arrived twice
    assert pair.arrived().digest == pair.machine.digest


def test_file_damaged_after_it_was_built_is_rebuilt(pair: TransferPair) -> None:
    """The receiver detects the wrong checksum and asks again, so resending the same file would never succeed."""
    pair.order()
    pair.step()
    [path] = pair.leader.files.directory.glob("snapshot-*.db")
    scribble(path, path.stat().st_size // 2)
    sent, received = pair.run(5.0)
    assert (len(sent), received) == (1, [])
    assert "snapshot failed" in pair.follower.reports[-1]
    pair.session = 2
    pair.order()
    _, received = pair.run(5.0)
    check_arrived(pair, received)


def test_file_damaged_by_the_receivers_disk_is_not_installed(pair: TransferPair) -> None:
    """Opening the state would detect the damage too late: the log and the old state are given up by then."""
    pair.begin(2)
    [part] = pair.follower.files.directory.glob("incoming-*.part")
    scribble(part, CHUNK + 100)
    assert pair.run(5.0)[1] == []
    assert "requesting it again" in pair.follower.reports[-1]


def test_index_and_configuration_are_read_from_the_built_file(pair: TransferPair) -> None:
    applied = pair.machine.applied
    pair.order()
    pair.leader.worker.run_jobs()  # built
    pair.write(5)
    _, received = pair.run()
    snapshot = received[0].snapshot
    assert (snapshot.index, snapshot.configuration_index) == (applied, 1)
    assert snapshot.configuration == pair.machine.configuration


def test_chunks_in_flight_are_limited_by_credit(pair: TransferPair) -> None:
    pair.order()
    maximum = 0
    for _ in range(2000):
        pair.step()
        in_one_step = sum(isinstance(message, SnapshotChunk) for message in pair.passed)
        pair.passed.clear()
        maximum = max(maximum, in_one_step)
        if pair.leader.snapshots.take_outcomes():
            break
    assert maximum == 4


def test_stalled_receiver_is_not_flooded(pair: TransferPair) -> None:
    pair.lose = lambda message: isinstance(message, SnapshotCredit) and message.offset > 0
    pair.order()
    for _ in range(20):
        pair.step(0.01)
    assert 0 < len(pair.chunks()) <= 4
    assert not pair.leader.snapshots.pushing


def test_congested_connection_is_retried(pair: TransferPair) -> None:
    pair.leader.capacity = 1
    pair.order()
    pushing = False
    for _ in range(5):
        pair.step()
        pushing = pushing or pair.leader.snapshots.pushing
    assert pushing
    check_arrived(pair, pair.run()[1])


@pytest.mark.parametrize("seed", range(5))
def test_transfer_completes_over_a_lossy_link(pair: TransferPair, seed: int) -> None:
    rng = random.Random(seed)
    print("seed", seed)
    pair.lose = lambda message: rng.random() < 0.3
    pair.order()
    sent, received = pair.run(300.0, 0.05)
    check_arrived(pair, received)
    assert sent in (
        [SnapshotSent(FOLLOWER, 1, pair.machine.applied)],
        [SnapshotFailed(FOLLOWER, 1)],  # the last credit was lost; the acknowledgement informs the core
    )


def test_interrupted_transfer_resumes(pair: TransferPair) -> None:
    pair.begin(6)
    pair.leader.snapshots.stop(FOLLOWER)
    pair.leader.sent.clear()
    stored = pair.follower.snapshots._expected.incoming.offset
    assert stored > 0
    pair.follower.snapshots.close()
    pair.follower.begin()
    pair.passed.clear()
    pair.session = 2
    pair.order()
    _, received = pair.run()
    check_arrived(pair, received)
    assert min(pair.chunks()) == stored


@pytest.mark.parametrize("restarted", [False, True])
def test_abandoned_partial_file_is_deleted(pair: TransferPair, restarted: bool) -> None:
    """Such a file is as large as a state, and once survived every restart."""
    pair.begin(6)
    pair.leader.snapshots.stop(FOLLOWER)
    files = pair.follower.files.directory
    if restarted:
        pair.follower.snapshots.close()
        pair.follower = Endpoint(files.with_name("restarted"), FOLLOWER, 4, 2, None)
        pair.follower.files.directory = files
    began = pair.follower.now
    pair.follower.run_once(began + 60.0)
    assert list(files.glob("incoming-*"))
    pair.follower.run_once(began + 3600.0)
    assert not list(files.glob("incoming-*"))
    pair.order()
    check_arrived(pair, pair.run()[1])


def test_verification_of_a_complete_file_has_no_timeout(pair: TransferPair) -> None:
    verifying = PausedVerification(pair)
    pair.follower.run_once(pair.now + 3600.0)
    check_verified_without_another(pair, verifying, pair.chunks())


def test_file_that_differs_from_its_announcement_is_discarded_and_resent(pair: TransferPair) -> None:
    def spoil(message: PeerMessage) -> bool:
        if isinstance(message, SnapshotChunk) and message.offset == 0:
            pair.follower.snapshots.chunk(msgspec.structs.replace(message, data=bytes(len(message.data))))
            return True
        return False

    pair.lose = spoil
    pair.order()
    sent, received = pair.run(5.0)
    assert received == []
    assert sent == [SnapshotSent(FOLLOWER, 1, pair.machine.applied)]
    assert any("not what was announced" in report for report in pair.follower.reports)
    assert not list(pair.follower.files.directory.glob("incoming-*"))
    pair.lose = lambda message: False
    check_retry_succeeds(pair)
    assert pair.leader.snapshots.builder.made == 2  # the leader's file may have been the damaged one


def test_damaged_copy_is_not_offered_and_triggers_a_scrub(pair: TransferPair) -> None:
    pair.machine.checkpoint()
    path = pair.leader.files.path(pair.leader.state_file)
    content = bytearray(path.read_bytes())
    content[content.rindex(bytes([7]) * 500)] ^= 1
    path.write_bytes(content)
    pair.order()
    sent, received = pair.run(2.0)
    assert (sent, received) == ([SnapshotFailed(FOLLOWER, 1)], [])
    assert not [message for message in pair.passed if isinstance(message, InstallSnapshot)]
    assert pair.leader.reports[-2].startswith("snapshot failed: the snapshot")
    assert pair.leader.reports[-1] == "doubt"
    assert not list(pair.leader.files.directory.glob("snapshot-*"))


def test_copy_is_verified_in_slices(pair: TransferPair, monkeypatch: pytest.MonkeyPatch) -> None:
    ticks = iter(n * 0.001 for n in range(1_000_000))
    monkeypatch.setattr(pair.leader.snapshots.builder, "_clock", lambda: next(ticks))
    pair.order()
    pair.leader.worker.run_jobs()
    slices = 0
    pair.leader.snapshots.builder.chain_found(ChainFound(pair.machine.applied, CHAIN))
    while not pair.leader.snapshots.builder.made:
        assert pair.leader.snapshots.pushing
        slices += 1
        pair.leader.snapshots.run_once(pair.now + slices)
    assert slices > 20
    monkeypatch.undo()
    check_arrived(pair, pair.run()[1])


def test_credits_of_other_transfers_are_ignored(pair: TransferPair) -> None:
    pair.begin(1)
    transfer = pair.leader.snapshots._transfers[FOLLOWER]
    stored, allowed = transfer.stored, transfer.allowed
    snapshot = pair.copy.snapshot
    for session, digest, peer in ((9, snapshot.digest, FOLLOWER), (1, "other", FOLLOWER), (1, snapshot.digest, OTHER)):
        pair.leader.snapshots.credited(SnapshotCredit(3, peer, LEADER, session, digest, 10**6, 10**6), pair.now)
    assert (transfer.stored, transfer.allowed) == (stored, allowed)


def test_chunk_of_another_file_is_ignored(pair: TransferPair) -> None:
    pair.begin(1)
    expected = pair.follower.snapshots._expected
    assert expected is not None
    offset = expected.incoming.offset
    other = msgspec.structs.replace(expected.snapshot, digest="other")
    pair.follower.snapshots.chunk(SnapshotChunk(3, LEADER, FOLLOWER, 1, other, offset, b"x" * 10))
    assert expected.incoming.offset == offset


def test_excessive_credit_does_not_enlarge_the_window(pair: TransferPair) -> None:
    pair.begin(1)
    snapshot = pair.copy.snapshot
    pair.leader.snapshots.credited(SnapshotCredit(3, FOLLOWER, LEADER, 1, snapshot.digest, 0, 1 << 40), pair.now)
    assert pair.leader.snapshots._transfers[FOLLOWER].allowed == 4 * CHUNK


def test_transfer_without_progress_fails(pair: TransferPair) -> None:
    pair.lose = lambda message: True
    pair.order()
    sent, _ = pair.run(40.0, 0.25)
    assert sent == [SnapshotFailed(FOLLOWER, 1)]


def test_build_failure_is_reported(pair: TransferPair) -> None:
    pair.leader.state_file = "state-0-" + "0" * 32 + ".db"
    pair.order()
    sent, _ = pair.run(1.0)
    assert sent == [SnapshotFailed(FOLLOWER, 1)]
    assert any(report.startswith("snapshot failed") for report in pair.leader.reports)


def test_copy_without_space_is_skipped_and_not_retried_at_once(
    pair: TransferPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the copy uses up the log's space, is deleted, and starts again."""
    size = pair.leader.files.path(pair.leader.state_file).stat().st_size
    with monkeypatch.context() as patch:
        patch.setattr(SnapshotStore, "room", lambda store: size - 1)
        patch.setattr(SnapshotStore, "_vacuum", None)
        for pair.session in range(1, 10):
            pair.order()
            pair.run(0.1)
        failed = [report for report in pair.leader.reports if report.startswith("snapshot failed: no space left")]
        assert len(failed) == 1
    check_arrived(pair, pair.run(2 * copies._RETRY_S)[1])


def test_snapshot_is_refused_until_there_is_space(pair: TransferPair, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(pair.follower.files, "room", lambda: 20 * CHUNK)
        pair.order()
        assert pair.run(2.0) == ([], [])
        assert pair.leader.snapshots.builder.made == 1
        assert pair.chunks() == []
        (report,) = pair.follower.reports
        assert report.startswith("snapshot failed: no space left")
    assert not list(pair.follower.files.directory.glob("incoming-*"))
    check_arrived(pair, pair.run(2 * module._REFUSE_S)[1])


def test_transfer_fails_if_the_log_was_compacted_meanwhile(pair: TransferPair) -> None:
    pair.leader.chain = None
    pair.order()
    sent, _ = pair.run(1.0)
    assert sent == [SnapshotFailed(FOLLOWER, 1)]
    assert pair.leader.snapshots.indexes == []
    assert not list(pair.leader.files.directory.glob("snapshot-*"))


def test_snapshot_file_is_shared_until_a_newer_one_is_needed(pair: TransferPair) -> None:
    pair.order()
    pair.run()
    pair.order(peer=OTHER)
    pair.step()
    assert pair.leader.snapshots.builder.made == 1
    pair.write(10)
    pair.order(at_least=pair.machine.applied)
    _, received = pair.run()
    assert pair.leader.snapshots.builder.made == 2
    assert received[0].snapshot.index == pair.machine.applied
    pair.leader.snapshots.stop(OTHER)
    pair.step()
    assert len(list(pair.leader.files.directory.glob("snapshot-*.db"))) == 1


def test_unneeded_file_is_removed(pair: TransferPair) -> None:
    pair.order()
    pair.run()
    pair.step(KEEP_S - 1)
    assert list(pair.leader.files.directory.glob("snapshot-*.db"))
    pair.step(2.0)
    assert not list(pair.leader.files.directory.glob("snapshot-*.db"))
    pair.session = 2
    pair.order()
    assert pair.run()[0]


def test_running_transfer_finishes_although_another_follower_needs_a_newer_snapshot(pair: TransferPair) -> None:
    """Otherwise the slower of two followers that keep falling behind would never get a complete snapshot."""
    before = pair.machine.applied
    pair.begin(6)
    pair.write(10)
    pair.order(at_least=pair.machine.applied, peer=OTHER)
    while pair.leader.snapshots.builder.made < 2:
        pair.step()
    _, received = pair.run()
    check_arrived(pair, received)
    assert received[0].snapshot.index == before
    assert pair.chunks() == sorted(set(pair.chunks()))
    pair.step()
    assert pair.leader.snapshots.indexes == [pair.machine.applied]  # the old one is gone


def test_full_disk_of_the_receiver_fails_only_the_transfer(pair: TransferPair, monkeypatch: pytest.MonkeyPatch) -> None:
    pair.begin(3)
    expected = pair.follower.snapshots._expected
    assert expected is not None

    with monkeypatch.context() as patch:
        patch.setattr(expected.incoming, "write", Mock(side_effect=DiskFullError("no space")))
        pair.step()
        pair.step()
    assert pair.follower.snapshots._expected is None
    assert any("no space" in report for report in pair.follower.reports)
    assert not list(pair.follower.files.directory.glob("incoming-*"))  # the partial file is deleted
    check_arrived(pair, pair.run()[1])


def test_rule_8_fsync_failure_of_a_received_snapshot_stops_the_server(
    pair: TransferPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is unknown which parts are durable, and the snapshot is about to replace the log."""
    fail_final_sync(pair, monkeypatch, StorageError("it can't be made durable"))
    with pytest.raises(StorageError, match="durable"):
        pair.run(5.0)


def test_full_disk_during_verification_is_retried(pair: TransferPair, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        fail_final_sync(pair, patch, DiskFullError("no space"))
        assert pair.run(5.0)[1] == []
    check_retry_succeeds(pair)


def fail_final_sync(pair: TransferPair, patch: pytest.MonkeyPatch, error: StorageError) -> None:
    """Make the follower's disk fail after the last chunk."""
    pair.order()
    while not pair.leader.snapshots.builder.made:
        pair.step()
    patch.setattr(snapshot_store, "sync_path", Mock(side_effect=error))


def test_quarantined_damaged_state_makes_space_for_the_next_one(
    pair: TransferPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    files, write = pair.follower.files, IncomingSnapshot.write
    damaged = files.new_name(1)
    files.path(damaged).touch()
    files.quarantine(damaged)

    def cramped(incoming: IncomingSnapshot, offset: int, chunk: bytes) -> bool:
        if offset >= 3 * CHUNK and files.path(EVIDENCE).exists():
            raise DiskFullError("no space")
        return write(incoming, offset, chunk)

    monkeypatch.setattr(IncomingSnapshot, "write", cramped)
    pair.order()
    check_arrived(pair, pair.run()[1])
    assert pair.chunks().count(0) == 1  # the transfer did not restart


def test_installed_state_is_opened_once_there_is_space(pair: TransferPair, monkeypatch: pytest.MonkeyPatch) -> None:
    """The snapshot has already replaced log and state, so the server waits for space and does not exit."""
    pair.order()
    pair.run()
    endpoint, opened, full = pair.follower, list[Machine](), list[DiskFullError]()
    name = endpoint.snapshots.adopt(cast(Any, None))

    with monkeypatch.context() as patch:
        patch.setattr(endpoint.snapshots, "_open_state", Mock(side_effect=DiskFullError("no space")))
        endpoint.snapshots.open(name, opened.append, full.append)
        endpoint.run_once(pair.now)
        endpoint.run_once(pair.now)
        assert (len(opened), len(full)) == (0, 1), "the retry is delayed"
    for seconds in range(3):
        endpoint.run_once(pair.now + seconds)
    (machine,) = opened
    assert machine.applied == pair.machine.applied
    machine.close()


def test_file_that_is_never_installed_is_removed(pair: TransferPair) -> None:
    pair.order()
    _, received = pair.run()
    assert received
    pair.follower.snapshots.discard_unwanted(taken=False)
    assert not list(pair.follower.files.directory.glob("state-*"))


def test_file_that_is_being_installed_is_kept(pair: TransferPair) -> None:
    pair.order()
    pair.run()
    name = pair.follower.snapshots.adopt(cast(Any, None))
    pair.follower.snapshots.discard_unwanted(taken=True)
    assert pair.follower.files.path(name).exists()
    machine = pair.follower.open(name)
    assert machine.applied == pair.machine.applied
    machine.close()


def test_replacing_the_state_during_verification_does_not_cancel_a_later_build(pair: TransferPair) -> None:
    pair.order()
    pair.leader.worker.run_jobs()
    pair.leader.snapshots.stop(FOLLOWER)  # it is deposed, and installs its successor's snapshot
    other = pair.leader.files.new_name(7)
    pair.leader.open(other).close()
    assert pair.leader.snapshots.indexes == []
    assert not list(pair.leader.files.directory.glob("snapshot-*"))
    pair.machine.close()
    pair.leader.state_file = other
    pair.machine = Machine.open(str(pair.leader.files.path(other)))
    pair.bootstrap()
    pair.order()
    check_arrived(pair, pair.run()[1])


@pytest.mark.parametrize("core_notified", [True, False])
def test_snapshot_received_during_another_install_is_kept(pair: TransferPair, core_notified: bool) -> None:
    """Otherwise the log would name a missing file: the next snapshot is on disk before the core learns of it."""
    pair.order()
    pair.run()
    first = pair.follower.snapshots.adopt(cast(Any, None))
    pair.follower.snapshots.discard_unwanted(taken=True)
    pair.write(5)
    pair.session = 2
    pair.order(at_least=pair.machine.applied)
    received: list[Any] = []
    while not (core_notified and received) and len(list(pair.follower.files.directory.glob("state-*.db"))) < 2:
        pair.step()
        received += pair.follower.snapshots.take_outcomes() if core_notified else []
        assert pair.now < 200.0
    pair.follower.open(first).close()
    while not received:
        pair.step()
        received += pair.follower.snapshots.take_outcomes()
        assert pair.now < 300.0
    check_arrived(pair, received)


def test_rule_95_snapshot_of_a_higher_level_stops_the_server_before_install(
    pair: TransferPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(levels, "SUPPORTED", 2)
    pair.machine.apply(pair.machine.applied + 1, [(1, encode_command(CommandHeader(1, 0, 0, 0), encode(RAISE)))])
    pair.order()
    while not pair.leader.snapshots.builder.made:
        pair.step()
    monkeypatch.setattr(levels, "SUPPORTED", 1)
    with pytest.raises(UnsupportedError, match="is of feature level 2"):
        pair.run()
    assert pair.follower.snapshots.take_outcomes() == []


# --- slow verification ---


class PausedVerification:
    """A follower that has a complete snapshot, and does not verify it until `finish`."""

    def __init__(self, pair: TransferPair) -> None:
        self.pair = pair
        pair.order()
        while not pair.leader.snapshots._transfers[FOLLOWER].verifying:
            pair.step()
        self.jobs, pair.follower.worker.jobs = pair.follower.worker.jobs, []
        assert len(self.jobs) == 1

    def finish(self) -> None:
        self.pair.follower.worker.jobs = self.jobs


def check_verified_without_another(pair: TransferPair, verifying: PausedVerification, chunks: list[int]) -> None:
    """Finish the verification, and check that nothing was resent or rebuilt."""
    verifying.finish()
    sent, received = pair.run(1.0)
    check_arrived(pair, received)
    assert sent == [SnapshotSent(FOLLOWER, 1, pair.machine.applied)]
    assert pair.chunks() == chunks
    assert pair.leader.snapshots.builder.made == 1


def test_rule_82_snapshot_counts_as_sent_only_once_verified(pair: TransferPair) -> None:
    """Otherwise the core requests the same snapshot again, which is then rebuilt and resent."""
    verifying = PausedVerification(pair)
    chunks = pair.chunks()
    assert pair.run(IDLE_S / 2, 0.1) == ([], [])
    check_verified_without_another(pair, verifying, chunks)


def test_slow_verifier_is_asked_again_and_sent_nothing_twice(pair: TransferPair) -> None:
    verifying = PausedVerification(pair)
    chunks = pair.chunks()
    assert pair.run(IDLE_S + 1.0, 0.1) == ([SnapshotFailed(FOLLOWER, 1)], [])
    pair.order()
    assert pair.run(1.0) == ([], [])
    check_verified_without_another(pair, verifying, chunks)


def test_verifying_follower_blocks_no_other_transfer(tmp_path: Path) -> None:
    pair = TransferPair(tmp_path, receivers=1)
    PausedVerification(pair)
    pair.order(peer=OTHER)
    pair.order(peer=sid("s4"))
    assert pair.run(module._GIVE_WAY_S / 2) == ([], [])
    assert OTHER in announced_to(pair)
    assert pair.run(module._GIVE_WAY_S)[0] == [SnapshotFailed(OTHER, 1)]  # the verifying follower keeps its slot
    pair.close()


def test_older_receiver_counts_as_done_after_the_last_chunk(pair: TransferPair) -> None:
    """Its credits don't report whether it is verifying."""
    PausedVerification(pair)
    snapshot = pair.copy.snapshot
    credit = msgspec.to_builtins(SnapshotCredit(3, FOLLOWER, LEADER, 1, snapshot.digest, snapshot.size, CHUNK))
    pair.leader.snapshots.credited(msgspec.convert(credit[:-1], SnapshotCredit), pair.now)
    assert pair.leader.snapshots.take_outcomes() == [SnapshotSent(FOLLOWER, 1, pair.machine.applied)]


# --- limits -----------------------------------------------------------------------------------------------------------


def announced_to(pair: TransferPair) -> list[Any]:
    return [message.receiver for message in pair.passed if isinstance(message, InstallSnapshot)]


def test_rule_82_concurrent_transfers_are_limited(tmp_path: Path) -> None:
    pair = TransferPair(tmp_path, receivers=1)
    pair.order()
    pair.order(peer=OTHER)
    while not pair.leader.snapshots._transfers[FOLLOWER].verifying:
        assert OTHER not in announced_to(pair)
        pair.step()
    assert OTHER not in announced_to(pair)
    pair.step()
    assert OTHER in announced_to(pair)
    pair.close()


def test_rule_82_queued_follower_is_kept_and_takes_the_slot_of_a_stalled_one(tmp_path: Path) -> None:
    """Found by seed 2200, where a commit waited for the queued follower."""
    pair = TransferPair(tmp_path, receivers=1)
    pair.order(peer=OTHER)  # never responds
    pair.order()
    pair.order(peer=sid("s4"))  # so that a third follower is queued too
    for _ in range(15):
        pair.step(0.1)
    assert pair.leader.snapshots.take_outcomes() == []
    for _ in range(15):
        pair.step(0.1)
    assert FOLLOWER in announced_to(pair)
    sent, received = pair.run()
    check_arrived(pair, received)
    assert SnapshotFailed(OTHER, 1) in sent
    assert SnapshotFailed(FOLLOWER, 1) not in sent
    pair.close()


def test_follower_without_space_loses_its_slot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The follower stores what fits and then starts over, so it would otherwise hold the only transfer slot forever."""
    write = IncomingSnapshot.write

    def cramped(incoming: IncomingSnapshot, offset: int, chunk: bytes) -> bool:
        if offset >= 3 * CHUNK:
            raise DiskFullError("no space")
        return write(incoming, offset, chunk)

    monkeypatch.setattr(IncomingSnapshot, "write", cramped)
    pair = TransferPair(tmp_path, receivers=1)
    pair.order()
    pair.order(peer=OTHER)
    assert pair.run(3 * module._GIVE_WAY_S)[0][0] == SnapshotFailed(FOLLOWER, 1)
    assert pair.chunks().count(0) > 1
    assert OTHER in announced_to(pair)
    pair.close()


def test_rule_100_transfer_is_rate_limited(tmp_path: Path) -> None:
    rate = 8 * CHUNK
    pauses: list[tuple[bool, float]] = []
    pair = TransferPair(tmp_path, pace=Throttle(rate, clock=lambda: 0.0, wait=lambda seconds: None))
    pair.order()
    sizes: list[int] = []
    received: list[Any] = []
    while not received:
        before = sum(len(message.data) for message in pair.passed if isinstance(message, SnapshotChunk))
        for _ in range(100):
            pair.step(0.01)
            pauses.append((pair.leader.snapshots.pushing, pair.leader.snapshots.quota.pause(pair.now)))
        sizes.append(sum(len(m.data) for m in pair.passed if isinstance(m, SnapshotChunk)) - before)
        received += pair.follower.snapshots.take_outcomes()
        pair.done = bool(received)
    check_arrived(pair, received)
    assert len(sizes) > 2
    assert max(sizes) <= rate + 2 * CHUNK
    assert min(sizes[1:-1]) >= rate - 2 * CHUNK
    assert 0.0 < max(pause for pushing, pause in pauses if pushing) <= CHUNK / rate + 1e-9  # the loop's sleep
    pair.close()


def test_rule_100_received_chunks_are_written_back_as_they_arrive(
    pair: TransferPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes = [0]
    monkeypatch.setattr(snapshot_store, "_SYNC_BYTES", 4 * CHUNK)
    monkeypatch.setattr(snapshot_store, "start_writeback", lambda part: sizes.append(part.stat().st_size))
    pair.order()
    [received] = pair.run()[1]
    assert max(after - before for before, after in pairwise([*sizes, received.snapshot.size])) <= 8 * CHUNK


def test_transfer_duration_is_logged(tmp_path: Path) -> None:
    pair = TransferPair(tmp_path)
    pair.order()
    before = pair.now
    pair.run()
    took = pair.now - before
    assert 0 < pair.leader.snapshots.send_seconds <= took
    assert 0 < pair.follower.snapshots.receive_seconds <= took
    name = pair.follower.snapshots.adopt(cast(Any, None))
    pair.follower.now += 3.0
    pair.follower.open(name).close()
    assert pair.follower.snapshots.install_seconds == pytest.approx(3.0)
    pair.close()


def test_leader_without_descriptors_sends_its_snapshot_later(pair: TransferPair) -> None:
    turn = pair.leader.run_once

    def without(now: float) -> None:
        with no_descriptors():
            turn(now)

    pair.order()
    while not pair.leader.snapshots.builder.made:
        pair.step()
    pair.leader.run_once = without
    for _ in range(5):
        pair.step()
    pair.leader.run_once = turn
    pair.run()
    pair.arrived().close()


def test_follower_without_descriptors_receives_a_snapshot_later(pair: TransferPair) -> None:
    expect = pair.follower.snapshots.expect

    def without(*announced: object) -> None:
        with no_descriptors():
            expect(*announced)

    pair.order()
    pair.follower.snapshots.expect = without
    for _ in range(100):
        pair.step()
    pair.follower.snapshots.expect = expect
    pair.run()
    pair.arrived().close()


def test_follower_without_descriptors_verifies_a_snapshot_later(
    pair: TransferPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    def without(path: Path) -> Position:
        with no_descriptors():
            return read_position(path)

    pair.order()
    with monkeypatch.context() as patch:
        patch.setattr(module, "read_position", without)
        assert pair.run(5.0)[1] == []
    assert not list(pair.follower.files.directory.glob("state-*"))
    check_retry_succeeds(pair)


def test_follower_without_descriptors_opens_an_installed_state_later(pair: TransferPair) -> None:
    """The snapshot has already replaced log and state."""
    pair.order()
    pair.run()
    endpoint, opened = pair.follower, list[Machine]()
    endpoint.snapshots.open(endpoint.snapshots.adopt(cast(Any, None)), opened.append, lambda error: None)
    with no_descriptors():
        endpoint.worker.run_jobs()
    endpoint.run_once(pair.now + 1.0)
    [(work, then, _)] = endpoint.worker.jobs
    machine = work()
    with no_descriptors():
        then(machine)  # the previous state's files can't be listed
    assert opened == [machine]
    machine.close()
