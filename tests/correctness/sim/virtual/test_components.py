"""Tests of the simulator's own components: schedule, network, partitions, disk and mutations."""

import shutil
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from coordd.errors import DamagedError
from coordd.messages.command import KvPut, encode
from coordd.messages.entry import NOOP_ENTRY, CommandHeader, encode_command
from coordd.raft import quorum
from coordd.state.file.checkpoint import checkpoint_file
from coordd.state.machine import Machine
from coordd.storage.writer import Completion, DiskFull, InstallBase, WriterFailed, WritesDone
from coordd.types import Base, HardState, LogSlice, LogWrite
from tests.correctness.sim.checkers.ledger import TermLog
from tests.correctness.sim.checkers.violation import Violation
from tests.correctness.sim.faults import Faults
from tests.correctness.sim.mutation import Edit, planted
from tests.correctness.sim.randomness import SeededRandom
from tests.correctness.sim.run import run
from tests.correctness.sim.simulation import Simulation, memory_directory
from tests.correctness.sim.trace import describe
from tests.correctness.sim.virtual.clock import Clock, Schedule
from tests.correctness.sim.virtual.disk import Disk
from tests.correctness.sim.virtual.environment import Options
from tests.correctness.sim.virtual.machine import WatchedMachine
from tests.correctness.sim.virtual.network import Conditions, Network
from tests.correctness.sim.virtual.partitions import SHAPES
from tests.correctness.sim.virtual.server import VirtualServer
from tests.correctness.sim.virtual.torn_writes import SECTOR, mixed, torn
from tests.correctness.sim.virtual.worker import VirtualWorker
from tests.correctness.sim.virtual.writer import VirtualWriter
from tests.support.seeds import seeds
from tests.support.storage.wal import read_frames

NAMES = ["s1", "s2", "s3", "s4", "s5"]


@pytest.fixture
def directory() -> Iterator[Path]:
    with memory_directory() as path:
        yield path


def test_schedule_orders_by_time_then_by_insertion() -> None:
    schedule, seen = Schedule(), list[str]()
    for time, name in [(2.0, "c"), (1.0, "a"), (1.0, "b"), (9.0, "late")]:
        schedule.at(time, seen.append, name)
    schedule.at(1.0, lambda: schedule.at(0.5, seen.append, "past means now"))
    schedule.run(5.0)
    assert seen == ["a", "b", "past means now", "c"]
    assert schedule.now == 5.0


def test_schedule_detects_a_livelock() -> None:
    schedule = Schedule()

    def again() -> None:
        schedule.after(1e-6, again)

    again()
    with pytest.raises(Violation, match="livelock"):
        schedule.run(5.0)


def test_monotonic_clock_drifts_and_ignores_wall_clock_steps() -> None:
    schedule = Schedule()
    clock = Clock(schedule, 100.0, 1.01)
    schedule.run(clock.virtual(101.0))
    assert clock.now() == pytest.approx(101.0)
    before = clock.wall()
    clock.set_wall(-3600.0)
    assert clock.wall() == pytest.approx(before - 3600.0)
    assert clock.now() == pytest.approx(101.0)


def sent_through(conditions: Conditions, count: int = 500) -> tuple[list[int], Network]:
    schedule, arrived = Schedule(), list[int]()

    def deliver(_: str, message: object) -> None:
        assert isinstance(message, int)
        arrived.append(message)

    network = Network(schedule, SeededRandom("network"), deliver, conditions)
    for number in range(count):
        schedule.at(number * 0.001, network.send, "a", "b", number)
    schedule.run(60.0)
    return arrived, network


def test_perfect_link_is_fifo() -> None:
    assert sent_through(Conditions(mean_delay=0.05))[0] == list(range(500))


def test_bad_link_drops_duplicates_and_reorders() -> None:
    arrived, network = sent_through(Conditions(0.001, 0.05, loss=0.2, duplication=0.2, reordering=0.3))
    assert len(set(arrived)) == 500 - network.fates["lost"] < 450
    assert max(Counter(arrived).values()) == 2
    assert arrived != sorted(arrived)


def test_partitions_nest_and_drop_messages_in_flight() -> None:
    schedule, arrived = Schedule(), list[object]()
    network = Network(schedule, SeededRandom("cuts"), lambda _, message: arrived.append(message))
    network.send("a", "b", "in flight")
    network.cut([("a", "b")])
    network.cut([("a", "b"), ("b", "a")])
    assert not network.send("a", "b", "cut")
    schedule.run(1.0)
    network.reconnect([("a", "b")])
    assert not network.send("a", "b", "still cut once")
    network.reconnect([("a", "b"), ("b", "a")])
    assert network.connected("a", "b")
    assert network.send("a", "b", "healed")
    schedule.run(2.0)
    assert arrived == ["healed"]


@pytest.mark.parametrize("shape", sorted(SHAPES))
def test_partition_shape_cuts_some_links_but_not_all(shape: str) -> None:
    links = SHAPES[shape](NAMES, "s1", SeededRandom(shape))
    assert links
    assert {name for link in links for name in link} <= set(NAMES)
    assert all(sender != receiver for sender, receiver in links)
    assert len(set(links)) < len(NAMES) * (len(NAMES) - 1)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(25))
def test_power_failure_keeps_finished_writes_and_a_prefix_of_the_others(seed: int, directory: Path) -> None:
    sim = Simulation(Options(seed), directory)
    disk = Disk(sim.env, "d1", SeededRandom(f"disk/{seed}"))
    store = disk.open()
    finished: list[object] = []
    writer = VirtualWriter(sim.env, store, disk.health, SeededRandom(f"writer/{seed}"), lambda: 0.0, finished.append)
    checker = sim.env.invariants
    record = checker.ledger.record(store.identity.server)
    writes = [write(number) for number in range(1, 30)]
    for log_write in writes:
        record.in_flight.append(log_write)
        sim.env.schedule.after(0.001 * log_write.sequence, writer.submit, log_write)
    sim.env.schedule.run(SeededRandom(f"cut/{seed}").uniform(0.0, 0.04))
    durable = record.durable.last
    disk.power_off(writer)
    reopened = disk.open()
    assert durable <= reopened.last <= 29
    stored = reopened.read(1, 1 << 20)
    assert stored is not None
    assert stored[1].entries == [entry(index) for index in range(1, reopened.last + 1)]
    reopened.close()


@pytest.mark.slow
@seeds(25)
def test_power_failure_during_background_work_keeps_the_state_intact(seed: int, directory: Path) -> None:
    env, rng = Simulation(Options(seed), directory).env, SeededRandom(f"helper/{seed}")
    disk = Disk(env, "d1", rng)
    store, files = disk.open(), disk.files
    writer = VirtualWriter(env, store, disk.health, rng.branch("writer"), lambda: 0.0, lambda _: None)
    name = files.new_name(0)
    machine = WatchedMachine.open(str(files.path(name)))
    assert isinstance(machine, WatchedMachine)
    machine.watched(lambda *_: None, lambda _: disk.state_synced(name), disk.health)
    worker = VirtualWorker(env, disk.health, rng, lambda: disk.state_synced(name), lambda: worker.run_once())
    safe = 0

    def moved(_: object) -> None:
        nonlocal safe
        safe = machine.applied

    for index in range(1, 21):
        machine.apply(index, [(1, NOOP_ENTRY)])
        if index % 4 == 0:
            worker.run(lambda: checkpoint_file(files.path(name)), moved, lambda _: None)
        if index % 5 == 0:
            worker.run(lambda: files.build(name), lambda _: None, lambda _: None)
        env.schedule.run(env.schedule.now + rng.uniform(0.0, 0.002))
    disk.power_off(writer, worker, name)
    machine.close()
    again = Machine.open(str(disk.files.path(name)))
    assert safe <= again.applied <= 20
    again.close()
    disk.files.remove_all_but({name})
    assert not list(disk.directory.glob("snapshot-*"))


@pytest.mark.parametrize("seed", range(10))
def test_torn_write_keeps_old_or_new_content_per_sector(seed: int) -> None:
    rng = SeededRandom(f"torn/{seed}")
    before, after = rng.randbytes(3 * SECTOR), rng.randbytes(5 * SECTOR)
    old = before.ljust(len(after), b"\0")
    for left in (mixed(before, after, rng), mixed(before, after, rng)):
        assert all(
            left[at : at + SECTOR] in (old[at : at + SECTOR], after[at : at + SECTOR])
            for at in range(0, len(after), SECTOR)
        )
    assert torn(before, before + after, rng)[: len(before)] == before
    assert torn(after, after, rng) == after


@pytest.mark.parametrize("seed", range(30))
def test_torn_write_spares_unwritten_bytes_of_a_sector(seed: int) -> None:
    """In seeds 1739, 1934, 1951 and 1986, noise overwrote the end of a synced frame, which no real disk does."""
    rng = SeededRandom(f"torn/{seed}")
    before = rng.randbytes(SECTOR + 400)
    assert torn(before, before + b"new", rng)[: len(before)] == before


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(25))
def test_bit_flip_in_the_log_never_loses_entries_silently(seed: int, directory: Path) -> None:
    env, rng = Simulation(Options(seed), directory).env, SeededRandom(f"flip/{seed}")
    disk = Disk(env, "d1", rng)
    store = disk.open()
    writer = VirtualWriter(env, store, disk.health, rng.branch("writer"), lambda: 0.0, lambda _: None)
    for number in range(1, 30):
        store.write([write(number)])
        if number == 15:
            store.checkpoint()
    disk.power_off(writer)
    before = {path: path.read_bytes() for path in disk.directory.iterdir()}
    assert disk.flip() in ("log", "log wal", "mark")
    assert disk.flip() == ""
    changed = [path for path, content in before.items() if path.read_bytes() != content]
    assert len(changed) == 1
    try:
        again = disk.open()
    except DamagedError:
        assert disk.resync() or changed[0].name == "high_water"
        return
    promised = again.recover().promised
    assert again.last == 29 or again.last < promised == 29
    again.close()


@pytest.mark.slow
@pytest.mark.parametrize("flipped", [8, 2000])
def test_bit_flip_in_an_unread_wal_frame_is_detected_at_the_next_start(flipped: int, directory: Path) -> None:
    """In seed 4215, the flip was in a WAL that had been checkpointed completely."""
    disk = Disk(Simulation(Options(1), directory).env, "d1", SeededRandom("unread"))
    disk.open().close()
    path = disk.files.path(disk.files.new_name(0))
    wal = path.with_name(f"{path.name}-wal")
    machine = Machine.open(str(path))
    end = 0
    for index, key in enumerate([*range(20), 0, 19], start=1):
        if index == 21:
            machine.checkpoint()
        end = read_frames(wal).end
        put = encode(KvPut(f"k{key:02}", bytes([index]) * 1000))
        machine.apply(index, [(1, encode_command(CommandHeader(1, 0, 0, 0), put))])
    checkpoint_file(path)
    with wal.open("r+b") as file:
        file.seek(end + flipped)
        (byte,) = file.read(1)
        file.seek(end + flipped)
        file.write(bytes([byte ^ 1]))
    assert disk.damage(path.name) == ""
    with pytest.raises(DamagedError):
        Machine.open(str(shutil.copytree(disk.directory, directory / "next") / path.name))
    machine.close()


def test_full_disk_delays_writes_and_failing_disk_stops_the_writer(directory: Path) -> None:
    env, rng = Simulation(Options(1), directory).env, SeededRandom("full")
    disk = Disk(env, "d1", rng)
    done: list[Completion] = []
    store = disk.open()
    writer = VirtualWriter(env, store, disk.health, rng, lambda: 0.0, done.append)
    record = env.invariants.ledger.record(store.identity.server)

    def submit(log_write: LogWrite) -> None:
        record.in_flight.append(log_write)
        writer.submit(log_write)
        env.schedule.run(env.schedule.now + 1.0)

    disk.health.full = True
    writer.space_changed()
    submit(big := write(1, 50_000))
    assert [type(completion) for completion in done] == [DiskFull]
    assert record.durable.last == 0
    disk.health.full = False
    writer.space_changed()
    env.schedule.run(env.schedule.now + 1.0)
    assert [type(completion) for completion in done] == [DiskFull, WritesDone]
    assert record.durable.last == big.sequence == 1
    disk.health.writable = 0
    submit(write(2))
    assert isinstance(done[-1], WriterFailed)
    assert record.durable.last == 1
    writer.submit(write(3))  # the server has not learned of the failure yet (seeds 1719, 1927, 2046)
    assert not writer.end()
    disk.power_off(writer)
    again = disk.open()
    assert again.last in (1, 2)
    again.close()


def test_base_stored_before_a_failed_mark_is_not_data_loss(directory: Path) -> None:
    """In seeds 1717, 1849 and 1945, the process exited before the checker learned of the new base."""
    env, rng = Simulation(Options(1), directory).env, SeededRandom("base")
    disk = Disk(env, "d1", rng)
    store = disk.open()
    server, checker = store.identity.server, env.invariants
    checker.ledger.record(server).durable = TermLog(0, 0, [1, 1])
    store.write([write(1), write(2)])
    done: list[Completion] = []
    writer = VirtualWriter(env, store, disk.health, rng, lambda: 0.0, done.append)
    disk.health.writable = 1 << 30  # only the mark fails
    base = Base(3, 1, 7, None, 0, "state-x.db")
    writer.submit(InstallBase(base))
    env.schedule.run(env.schedule.now + 1.0)
    assert isinstance(done[-1], WriterFailed)
    assert checker.ledger.records[server].pending_base == base


def entry(index: int) -> bytes:
    return b"\1" + str(index).encode() * 100


def write(number: int, padding: int = 0) -> LogWrite:
    data = entry(number) + bytes(padding)
    return LogWrite(number, HardState(1), LogSlice(number, [data], ((number, 1),)))


def test_mutation_is_undone_and_must_match_the_source() -> None:
    half = (("a", "b", "c"),)

    def reached(_: object) -> int:
        return 7

    edit = Edit("coordd.raft.quorum:agreed", "return lowest or 0", "return -1")
    with planted(edit):
        assert quorum.agreed(half, reached) == -1
    assert quorum.agreed(half, reached) == 7
    with pytest.raises(LookupError), planted(edit._replace(old="not in there")):
        pass


def test_trace_line_omits_entry_bytes() -> None:
    assert describe(write(3)) == "LogWrite(sequence=3 hard_state=HardState(term=1) slice=[3..3: 3@1])"


def test_memory_directory_is_removed() -> None:
    with memory_directory() as directory:
        assert directory.is_dir()
    assert not directory.exists()
    assert directory.parent in (Path("/dev/shm"), Path(tempfile.gettempdir()))


def test_liveness_timeout_covers_the_longest_election_timer() -> None:
    """In seed 3686, a stalled disk had raised two servers' election timers to between 10 and 40 seconds."""
    for seed in range(20):
        with memory_directory() as directory:
            sim = Simulation(Options(seed), directory)
            raft = sim.env.tuning.raft
            longest = raft.max_election_timeout * (2 + (len(sim.env.tuning.priorities) > 1) * 2)
            assert sim.liveness_timeout >= longest + 20.0


@pytest.mark.slow
def test_convergence_waits_for_a_leadership_transfer() -> None:
    """In seeds 11815 and 12938, the leader was handing over to a server of higher priority when all had caught up."""
    converge = Simulation._converge

    def without_a_leader_at_first(sim: Simulation) -> None:
        no_leader = iter([None, None])

        def leader() -> VirtualServer | None:
            return next(no_leader, Simulation.leader(sim))

        with mock.patch.object(sim, "leader", leader):
            converge(sim)

    with mock.patch.object(Simulation, "_converge", without_a_leader_at_first):
        assert not run(Options(4, 2.0)).failure


@pytest.mark.slow
def test_disk_stall_ends_with_the_first_phase() -> None:
    """In seed 4473, a healed disk completed its pending write only at the original end of the stall."""
    with mock.patch.object(Faults, "_draw_duration", return_value=100.0):
        outcome = run(Options(4, 4.0))
    assert outcome.summary.counts["fault stall"]
    assert not outcome.failure
