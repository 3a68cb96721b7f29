"""Checks `--at TIME` against the true time of each write, in random histories on virtual time.

A real server dates the entries, batches and saves, and the real archiver stores them. The histories have
elections, outages, idle periods, backlogs, overlapping and stale saves, and a stopped archiver. All clocks
are right and the log has no gap, so no restore may be refused.
"""

import io
import random
from bisect import bisect_right
from contextlib import closing
from itertools import count
from pathlib import Path
from unittest import mock

import pytest
from msgspec.structs import replace

from coordd.backups.archive_file import ArchiveWriter
from coordd.backups.log_file import BackupLog, Start, log_of
from coordd.backups.point_in_time import Moment
from coordd.errors import CoorddError
from coordd.messages.archive import SaveRequest, StateChunk
from coordd.messages.command import KvPut
from coordd_cli.backups import log_follower
from coordd_cli.backups.clusters import Origin
from coordd_cli.backups.moments import opened_at
from tests.support.seeds import SEED, seeds
from tests.support.server.builders import expect
from tests.support.server.harness import RequestHarness

pytestmark = pytest.mark.slow

PRECISION_S = 0.01


class Server(RequestHarness):
    """A server whose wall clock advances with its monotonic clock."""

    wall = property(lambda self: 1e9 + self.now, lambda self, _: None)


class History:
    def __init__(self, server: Server, directory: Path, rng: random.Random) -> None:
        self.server, self.directory, self.rng = server, directory, rng
        self.writes: list[float] = []
        """The true time of each write. Its value is its position in this list."""
        self.unfinished: list[tuple[int, bytes]] = []
        """The index and content of each backup that is not in the directory yet."""
        self.seconds = count()
        self.is_archiving = False
        server.become_leader()
        self.wait(1)
        self.write()
        self.begin_save()
        machine = server.node.machine
        BackupLog(log_of(self.finish_save()), Start(machine.applied, machine.applied_term, "c1")).close()
        link = mock.Mock()
        link.client.timeout, link.client.ask = 10, lambda request: server.request(request.body)
        with mock.patch.object(log_follower, "fetch_origin", return_value=Origin("c1", "test")):
            self.archiver = log_follower.LogFollower(link, directory, mock.Mock())

    def close(self) -> None:
        self.archiver._log.close()

    def wait(self, seconds: float) -> None:
        steps = 1 + int(seconds / 100)
        for _ in range(steps):
            self.server.now += seconds / steps
            self.server.advance(0.05)
            while self.is_archiving and self.archiver.run_once():
                pass

    def write(self, padding: int = 0) -> None:
        self.server.now += self.rng.uniform(0.05, 1)
        self.server.write_all(KvPut("k", (b"%d" % len(self.writes)).ljust(padding)))
        self.writes.append(self.server.wall)

    def elect(self, outage: float) -> None:
        self.server.close()
        self.server.now += outage
        self.server.open()
        if self.rng.random() < 0.2:
            self.begin_save(stale=True)
        self.server.become_leader()
        self.server.run()

    def begin_save(self, *, stale: bool = False, is_dated: bool = True) -> None:
        """Without `is_dated`, the backup has the replicated time, like a stale save up to 0.7.0."""
        first = expect(StateChunk, self.server.request(SaveRequest(stale=stale, whole=True)))
        if stale and not self.server.node.ready:
            assert first.info.time / 1e9 > self.writes[-1] - PRECISION_S
        writer, content = ArchiveWriter(io.BytesIO()), io.BytesIO()
        writer.cluster_id = first.cluster_id
        for number in count(1):
            chunk = expect(StateChunk, self.server.request(SaveRequest(first.save, number, stale)))
            if not chunk.data:
                break
            writer.add(chunk.data, other=chunk.other)
        writer.finish(
            first.info if is_dated else replace(first.info, time=self.server.node.machine.state_time), content
        )
        self.unfinished.append((first.info.index, content.getvalue()))

    def finish_save(self) -> Path:
        index, content = self.unfinished.pop(self.rng.randrange(len(self.unfinished)))
        file = self.directory / f"state-20010909T{next(self.seconds):06}Z-{index}.snap"
        file.write_bytes(content)
        return file

    def step(self) -> None:
        rng = self.rng
        match rng.choice(["write", "write", "backlog", "idle", "elect", "elect", "save", "archiver"]):
            case "write":
                self.write()
            case "backlog":
                for padding in (400_000, 400_000, 400_000, 400_000, 0):
                    self.write(padding)
            case "idle":
                self.wait(rng.choice([7, 325, 1500]))
                self.write()
            case "elect":
                self.elect(rng.choice([0.1, 1.3, 3, 14, 600]))
            case "save":
                self.wait(rng.choice([0, 0, 200]))
                self.begin_save(stale=rng.random() < 0.5, is_dated=rng.random() < 0.6)
            case "archiver":
                self.is_archiving = not self.is_archiving
        if self.unfinished and rng.random() < 0.3:
            self.finish_save()
        if rng.random() < 0.6:
            self.wait(0.5)


def record_history(directory: Path, rng: random.Random) -> dict[float, int]:
    """Fill `directory/backups`, and return the true value at times just before and after each write."""
    for name in ("server", "backups"):
        (directory / name).mkdir()
    with (
        closing(Server(directory / "server")) as server,
        closing(History(server, directory / "backups", rng)) as history,
    ):
        for _ in range(30):
            history.step()
        history.write()
        history.is_archiving = True
        history.wait(1)
    times = [time + offset for time in history.writes[1:] for offset in (-PRECISION_S, PRECISION_S)]
    return {time: bisect_right(history.writes, time) - 1 for time in rng.sample(times, min(len(times), 16))}


def restored_value(backups: Path, time: float) -> int | str:
    """Return the value at a time, or why the restore was refused."""
    try:
        with opened_at(mock.Mock(), backups, Moment(time=int(time * 1e9)), "", offline=True) as backup:
            return int(dict(backup.first.values())["k"].strip())
    except CoorddError as error:
        return str(error)


@seeds(20)
def test_restore_has_exactly_the_writes_up_to_its_time(tmp_path: Path, seed: int) -> None:
    expected = record_history(tmp_path, random.Random(f"{SEED}/{seed}"))
    assert {time: restored_value(tmp_path / "backups", time) for time in expected} == expected
