"""The parts of the virtual world, each alone: time, network, partitions, disk, mutation."""

import shutil
import tempfile
from collections import Counter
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
from tests.correctness.sim.randomness import Chance
from tests.correctness.sim.run import run
from tests.correctness.sim.trace import describe
from tests.correctness.sim.virtual.clock import Clock, Schedule
from tests.correctness.sim.virtual.disk import Disk
from tests.correctness.sim.virtual.environment import Options
from tests.correctness.sim.virtual.helper import VirtualHelper
from tests.correctness.sim.virtual.machine import WatchedMachine
from tests.correctness.sim.virtual.network import Conditions, Network
from tests.correctness.sim.virtual.partitions import SHAPES
from tests.correctness.sim.virtual.server import Server
from tests.correctness.sim.virtual.tearing import SECTOR, mixed, torn
from tests.correctness.sim.virtual.writer import VirtualWriter
from tests.correctness.sim.world import World, memory_directory
from tests.unit.storage.wal import read_frames

NAMES = ["s1", "s2", "s3", "s4", "s5"]


def test_things_happen_in_order_and_ties_in_the_order_of_scheduling() -> None:
    schedule, seen = Schedule(), list[str]()
    for time, name in [(2.0, "c"), (1.0, "a"), (1.0, "b"), (9.0, "late")]:
        schedule.at(time, seen.append, name)
    schedule.at(1.0, lambda: schedule.at(0.5, seen.append, "past means now"))
    schedule.run(5.0)
    assert seen == ["a", "b", "past means now", "c"]
    assert schedule.now == 5.0


def test_a_world_that_never_comes_to_rest_is_noticed() -> None:
    schedule = Schedule()

    def again() -> None:
        schedule.after(1e-6, again)

    again()
    with pytest.raises(Violation, match="busy with nothing"):
        schedule.run(5.0)


def test_a_clock_with_drift_meets_its_deadlines() -> None:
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

    network = Network(schedule, Chance("network"), deliver, conditions)
    for number in range(count):
        schedule.at(number * 0.001, network.send, "a", "b", number)
    schedule.run(60.0)
    return arrived, network


def test_a_perfect_link_keeps_everything_in_order() -> None:
    assert sent_through(Conditions(mean_delay=0.05))[0] == list(range(500))


def test_a_bad_link_loses_doubles_and_reorders() -> None:
    arrived, network = sent_through(Conditions(0.001, 0.05, loss=0.2, doubling=0.2, reordering=0.3))
    assert len(set(arrived)) == 500 - network.fates["lost"] < 450
    assert max(Counter(arrived).values()) == 2
    assert arrived != sorted(arrived)


def test_cuts_add_up_and_take_what_is_under_way() -> None:
    schedule, arrived = Schedule(), list[object]()
    network = Network(schedule, Chance("cuts"), lambda _, message: arrived.append(message))
    network.send("a", "b", "under way")
    network.cut([("a", "b")])
    network.cut([("a", "b"), ("b", "a")])
    assert not network.send("a", "b", "cut")
    schedule.run(1.0)
    network.reconnect([("a", "b")])
    assert not network.send("a", "b", "still cut once")
    network.reconnect([("a", "b"), ("b", "a")])
    assert network.connected("a", "b")
    assert network.send("a", "b", "mended")
    schedule.run(2.0)
    assert arrived == ["mended"]


@pytest.mark.parametrize("shape", sorted(SHAPES))
def test_partitions_cut_some_links_between_members_and_not_all(shape: str) -> None:
    links = SHAPES[shape](NAMES, "s1", Chance(shape))
    assert links
    assert {name for link in links for name in link} <= set(NAMES)
    assert all(one != other for one, other in links)
    assert len(set(links)) < len(NAMES) * (len(NAMES) - 1)


@pytest.mark.parametrize("seed", range(25))
def test_power_failure_keeps_finished_writes_and_a_prefix_of_the_others(seed: int) -> None:
    with memory_directory() as directory:
        world = World(Options(seed), directory)
        disk = Disk(world.around, "d1", Chance(f"disk/{seed}"))
        store = disk.open()
        finished: list[object] = []
        writer = VirtualWriter(
            world.around, store, disk.condition, Chance(f"writer/{seed}"), lambda: 0.0, finished.append
        )
        judge = world.around.invariants
        record = judge.ledger.record(store.identity.server)
        writes = [write(number) for number in range(1, 30)]
        for one in writes:
            record.in_flight.append(one)
            world.around.schedule.after(0.001 * one.sequence, writer.submit, one)
        world.around.schedule.run(Chance(f"cut/{seed}").uniform(0.0, 0.04))
        durable = record.durable.last
        disk.cut(writer)
        again = disk.open()
        assert durable <= again.last <= 29
        found = again.read(1, 1 << 20)
        assert found is not None
        assert found[1].entries == [entry(index) for index in range(1, again.last + 1)]
        again.close()


@pytest.mark.parametrize("seed", range(25))
def test_power_failure_during_background_work_leaves_the_state_whole_without_unsynced_data(seed: int) -> None:
    with memory_directory() as directory:
        world = World(Options(seed), directory)
        around, rng = world.around, Chance(f"helper/{seed}")
        disk = Disk(around, "d1", rng)
        store, files = disk.open(), disk.files
        writer = VirtualWriter(around, store, disk.condition, rng.branch("writer"), lambda: 0.0, lambda _: None)
        name = files.new_name(0)
        machine = WatchedMachine.open(str(files.path(name)))
        assert isinstance(machine, WatchedMachine)
        machine.watched(lambda *_: None, lambda _: disk.state_synced(name), disk.condition)
        helper = VirtualHelper(around, disk.condition, rng, lambda: disk.state_synced(name), lambda done: done())
        safe = 0

        def moved(_: object) -> None:
            nonlocal safe
            safe = machine.applied

        for index in range(1, 21):
            machine.apply(index, [(1, NOOP_ENTRY)])
            if index % 4 == 0:
                helper.run(lambda: checkpoint_file(files.path(name)), moved, lambda _: None)
            if index % 5 == 0:
                helper.run(lambda: files.build(name), lambda _: None, lambda _: None)
            around.schedule.run(around.schedule.now + rng.uniform(0.0, 0.002))
        disk.cut(writer, helper, name)
        machine.close()
        again = Machine.open(str(disk.files.path(name)))
        assert safe <= again.applied <= 20
        again.close()
        disk.files.remove_all_but({name})
        assert not list(disk.directory.glob("snapshot-*"))


@pytest.mark.parametrize("seed", range(10))
def test_of_each_sector_under_way_the_old_or_the_new_content_stays(seed: int) -> None:
    rng = Chance(f"torn/{seed}")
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
def test_what_was_not_written_stays_also_in_a_sector_that_was(seed: int) -> None:
    """Found by seeds 1739, 1934, 1951, 1986: noise fell on the end of a synced frame, which no disk does to it."""
    rng = Chance(f"torn/{seed}")
    before = rng.randbytes(SECTOR + 400)
    assert torn(before, before + b"new", rng)[: len(before)] == before


@pytest.mark.parametrize("seed", range(25))
def test_after_a_flipped_bit_the_log_is_refused_or_whole_or_knows_what_it_lacks(seed: int) -> None:
    with memory_directory() as directory:
        around, rng = World(Options(seed), directory).around, Chance(f"flip/{seed}")
        disk = Disk(around, "d1", rng)
        store = disk.open()
        writer = VirtualWriter(around, store, disk.condition, rng.branch("writer"), lambda: 0.0, lambda _: None)
        for number in range(1, 30):
            store.write([write(number)])
            if number == 15:
                store.checkpoint()
        disk.cut(writer)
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


@pytest.mark.parametrize("flipped", [8, 2000])
def test_flipped_bit_that_is_never_read_is_not_damage_before_the_next_start(flipped: int) -> None:
    """Found by seed 4215: it lay in the WAL, of which the file already had all pages."""
    with memory_directory() as directory:
        disk = Disk(World(Options(1), directory).around, "d1", Chance("unread"))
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


def test_a_full_disk_holds_writes_up_until_there_is_space_and_a_failing_one_ends_the_process() -> None:
    with memory_directory() as directory:
        world = World(Options(1), directory)
        around, rng = world.around, Chance("full")
        disk = Disk(around, "d1", rng)
        done: list[Completion] = []
        store = disk.open()
        writer = VirtualWriter(around, store, disk.condition, rng, lambda: 0.0, done.append)
        record = around.invariants.ledger.record(store.identity.server)

        def submit(one: LogWrite) -> None:
            record.in_flight.append(one)
            writer.submit(one)
            around.schedule.run(around.schedule.now + 1.0)

        disk.condition.full = True
        writer.space_changed()
        submit(big := write(1, 50_000))
        assert [type(one) for one in done] == [DiskFull]
        assert record.durable.last == 0
        disk.condition.full = False
        writer.space_changed()
        around.schedule.run(around.schedule.now + 1.0)
        assert [type(one) for one in done] == [DiskFull, WritesDone]
        assert record.durable.last == big.sequence == 1
        disk.condition.writable = 0
        submit(write(2))
        assert isinstance(done[-1], WriterFailed)
        assert record.durable.last == 1
        writer.submit(write(3))  # by a server that has not yet heard of it: seeds 1719, 1927 and 2046
        assert not writer.end()
        disk.cut(writer)
        again = disk.open()
        assert again.last in (1, 2)
        again.close()


def test_a_base_that_was_stored_before_the_mark_failed_is_not_taken_for_forgetting() -> None:
    """Found by seeds 1717, 1849 and 1945: the judge was never told of the base, as the process ended."""
    with memory_directory() as directory:
        world = World(Options(1), directory)
        around, rng = world.around, Chance("base")
        disk = Disk(around, "d1", rng)
        store = disk.open()
        server, judge = store.identity.server, around.invariants
        judge.ledger.record(server).durable = TermLog(0, 0, [1, 1])
        store.write([write(1), write(2)])
        done: list[Completion] = []
        writer = VirtualWriter(around, store, disk.condition, rng, lambda: 0.0, done.append)
        disk.condition.writable = 1 << 30  # only the mark fails
        base = Base(3, 1, 7, None, 0, "state-x.db")
        writer.submit(InstallBase(base))
        around.schedule.run(around.schedule.now + 1.0)
        assert isinstance(done[-1], WriterFailed)
        assert judge.ledger.records[server].doubt == base


def entry(index: int) -> bytes:
    return b"\1" + str(index).encode() * 100


def write(number: int, padding: int = 0) -> LogWrite:
    data = entry(number) + bytes(padding)
    return LogWrite(number, HardState(1), LogSlice(number, [data], ((number, 1),)))


def test_a_mutation_lasts_as_long_as_its_block_and_must_fit() -> None:
    half = (("a", "b", "c"),)

    def reached(_: object) -> int:
        return 7

    edit = Edit("coordd.raft.quorum:agreed", "return lowest or 0", "return -1")
    with planted(edit):
        assert quorum.agreed(half, reached) == -1  # type: ignore[arg-type]
    assert quorum.agreed(half, reached) == 7  # type: ignore[arg-type]
    with pytest.raises(LookupError), planted(edit._replace(old="not in there")):
        pass


def test_lines_of_a_trace_hold_no_bytes() -> None:
    assert describe(write(3)) == "LogWrite(sequence=3 hard_state=HardState(term=1) slice=[3..3: 3@1])"


def test_nothing_is_left_in_memory_backed_storage() -> None:
    with memory_directory() as directory:
        assert directory.is_dir()
    assert not directory.exists()
    assert directory.parent in (Path("/dev/shm"), Path(tempfile.gettempdir()))


def test_a_healed_cluster_has_time_for_the_longest_election_timer() -> None:
    """Found by seed 3686: a stalled disk had taught two servers to wait for ten seconds, or up to forty."""
    for seed in range(20):
        with memory_directory() as directory:
            world = World(Options(seed), directory)
            raft = world.around.tuning.raft
            longest = raft.max_election_timeout * (2 + (len(world.around.tuning.priorities) > 1) * 2)
            assert world.patience >= longest + 20.0


def test_a_healed_cluster_may_just_be_handing_over() -> None:
    """Found by seeds 11815 and 12938: a leader was giving its office to a server of higher priority when all had caught up."""
    converge = World._converge

    def without_a_leader_at_first(world: World) -> None:
        nobody = iter([None, None])

        def leader() -> Server | None:
            return next(nobody, World.leader(world))

        with mock.patch.object(world, "leader", leader):
            converge(world)

    with mock.patch.object(World, "_converge", without_a_leader_at_first):
        assert not run(Options(4, 2.0)).failure


def test_no_disk_stays_stalled_beyond_the_first_phase() -> None:
    """Found by seed 4473: a healed disk went on with what was under way when its stall would have ended."""
    with mock.patch.object(Faults, "_lasting", return_value=100.0):
        outcome = run(Options(4, 4.0))
    assert outcome.summary.counts["fault stall"]
    assert not outcome.failure
