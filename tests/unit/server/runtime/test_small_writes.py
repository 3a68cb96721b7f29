"""Which writes of the log the loop does itself, and when."""

from unittest.mock import MagicMock

from coordd.server.daemon import Daemon
from coordd.server.runtime.small_writes import SmallWrites
from coordd.storage.writer import Job, ReadLog
from coordd.types import HardState, LogSlice, LogWrite, ServerId


class Disk:
    """A `LogWriter` that notes what it was given."""

    def __init__(self) -> None:
        self.usual_seconds = 0.0002
        self.submitted: list[Job] = []
        self.at_once: list[LogWrite] = []
        self.pending_since: float | None = None

    def submit(self, job: Job) -> None:
        self.submitted.append(job)

    def write_at_once(self, writes: list[LogWrite]) -> bool:
        self.at_once += writes
        return True


def write(sequence: int, entries: int = 1, size: int = 100) -> LogWrite:
    return LogWrite(sequence, HardState(1), LogSlice(sequence, [bytes(size)] * entries, ((sequence, 1),)))


def made() -> tuple[Disk, SmallWrites]:
    disk = Disk()
    return disk, SmallWrites(disk)  # type: ignore[arg-type]


def test_little_is_written_at_the_end_of_the_turn() -> None:
    disk, small = made()
    small.submit(write(1))
    small.submit(write(2))
    assert not disk.at_once, "messages leave first"
    assert small.write()
    assert [each.sequence for each in disk.at_once] == [1, 2]
    assert not small.waiting
    assert not disk.submitted


def test_what_comes_after_the_turns_write_asks_for_another_turn() -> None:
    _, small = made()
    assert not small.waiting
    small.submit(write(1))
    assert small.waiting
    small.write()
    assert not small.waiting


def test_much_is_for_the_thread_and_so_is_what_came_before_it() -> None:
    for large in (write(2, entries=9), write(2, size=40_000)):
        disk, small = made()
        small.submit(write(1))
        small.submit(large)
        assert not small.waiting
        assert disk.submitted == [write(1), large]


def test_after_much_the_loop_writes_what_is_little_again() -> None:
    """It asks for a write only in turns that have `waiting` ones."""
    disk, small = made()
    small.submit(write(1, entries=9))
    assert not small.waiting
    small.submit(write(2))
    assert small.waiting
    assert small.write()
    assert disk.at_once == [write(2)]


def test_whatever_else_the_log_is_to_do_keeps_its_order() -> None:
    disk, small = made()
    small.submit(write(1))
    read = ReadLog(ServerId("s2"), 1, 1, 100)
    small.submit(read)
    assert disk.submitted == [write(1), read]


def test_while_writes_take_long_the_thread_does_them() -> None:
    disk, small = made()
    disk.usual_seconds = 0.02
    small.submit(write(1))
    assert not small.write()
    assert disk.submitted == [write(1)]
    disk.usual_seconds = 0.001
    small.submit(write(2))
    assert small.write()
    assert disk.at_once == [write(2)]


def test_the_loop_does_not_sleep_over_what_came_late_in_a_turn() -> None:
    """Such as the first entry of who leads alone, or the end of a session."""
    _, small = made()
    daemon = MagicMock(_small_writes=small, _often_at=float("inf"))
    daemon._node.behind = daemon._clients.awake = daemon._clients.has_backlog = daemon._snapshots.active = False
    daemon._node.machine.applied = daemon._node.committed = 0
    daemon._node.next_deadline = daemon._care.scrubbing.next_at = float("inf")
    assert Daemon._sleep(daemon) > 0
    small.submit(write(2))
    assert Daemon._sleep(daemon) == 0


def test_a_stop_leaves_nothing_out() -> None:
    daemon = MagicMock()
    Daemon.close(daemon)
    calls = [name for name, _, _ in daemon.mock_calls]
    assert calls.index("_small_writes.pass_on") < calls.index("_writer.close")
