"""Tests which commands and reads a server serves while its disk is full."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from coordd.errors import DiskFullError
from coordd.messages import command as c
from coordd.messages.client import Error, Written
from coordd.messages.command import KvPut
from coordd.raft.output import Accepted
from coordd.server.consensus import disk_space
from coordd.storage.reserve import Reserve
from tests.support.server.builders import expect, put, write
from tests.support.server.harness import MakeServer, NodeHarness, get, value
from tests.support.small_disk import small_disk
from tests.unit.server.maintenance.compaction_harness import CompactionFixture

MIB = 1 << 20


@pytest.fixture
def on_small_disk(tmp_path: Path) -> Iterator[CompactionFixture]:
    """Yield a sole server with its reserve, on the smallest supported volume."""
    with small_disk(tmp_path / "disk", 24) as disk, closing(NodeHarness(disk / "data")) as harness:
        harness.become_leader()
        harness.node.reserve = Reserve(harness.directory, 64 * MIB)
        harness.node.renew_reserve(harness.now)
        yield CompactionFixture(harness, compact_after_bytes=3 * MIB)


def run_maintenance(fixture: CompactionFixture, seconds: int) -> None:
    harness = fixture.harness
    for _ in range(seconds * 2):
        harness.now += 0.5
        fixture.round()
        harness.settle()
        while harness.store.upkeep_due:
            harness.store.upkeep()
        harness.node.renew_reserve(harness.now)


def test_full_disk_accepts_commands_that_free_space(make_server: MakeServer) -> None:
    """A client's registration is accepted too, because it precedes the client's first write."""
    server = make_server(1)
    server.request(write(c.KvPut("a", b"1")))
    server.node.reserve.whole = False
    refused = expect(Error, server.request(write(c.KvPut("b", b"1"))))
    assert (refused.code, "no space left" in refused.text) == ("busy", True)
    for command in (c.RegisterClient(id=7), c.KvDelete("a"), c.KvDeleteTree("")):
        assert isinstance(expect(Written, server.request(write(command))).result, c.Done)
    server.node.reserve.whole = True
    assert isinstance(server.request(write(c.KvPut("b", b"1"))), Written)


def test_full_disk_still_expires_sessions(make_server: MakeServer) -> None:
    """The leader's other commands are retried once there is space."""
    server = make_server(1)
    server.request(write(c.CreateSession("s", "", ttl_ms=1_000, node_checks=())))
    server.node.reserve.whole = False
    server.advance(2.0)
    assert server.node.machine.sessions_alive() == []


def test_applied_entries_stay_readable_until_they_can_be_committed(
    make_server: MakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = make_server(1)
    node = server.node
    server.write(KvPut("a", b"new"))

    with monkeypatch.context() as patch:
        patch.setattr(node.machine, "commit", Mock(side_effect=DiskFullError("no space")))
        assert not node.commit_state(server.now)
        assert node.disk_full
        assert value(get(server, consistency="stale")) == b"new"
    assert not node.commit_state(server.now), "the retry is delayed"
    assert node.commit_state(server.now + 1.0)
    assert not node.disk_full
    assert value(get(server)) == b"new"


def test_disk_stays_full_until_the_state_commits(harness: NodeHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """No further entries are applied meanwhile, because they would enlarge the transaction that doesn't fit."""
    node = harness.node
    events: list[str] = []
    node.on_event = lambda event: events.append(event.name)

    assert isinstance(node.propose([put(f"k{number}") for number in range(3)], harness.now), Accepted)
    harness.persist()
    monkeypatch.setattr(node.machine, "_finish", Mock(side_effect=DiskFullError("no space")))
    assert harness.apply(1) is not None
    for _ in range(3):
        assert not node.commit_state(harness.now)
        assert node.disk_full
        harness.now += 0.3
        assert harness.apply(1) is None
        harness.now += 0.3
    assert events == ["disk full"]


@pytest.mark.slow
@pytest.mark.needs("mounts")
@pytest.mark.parametrize("delay", ["no tick", "slow checkpoint", "applying paused"])
def test_writes_are_refused_while_a_checkpoint_still_fits(on_small_disk: CompactionFixture, delay: str) -> None:
    """Only a checkpoint frees the log and the state's WAL, so a server without space for one is stuck."""
    harness, node = on_small_disk.harness, on_small_disk.node
    node.holding = delay == "applying paused"
    written = 0
    while not node.lacks_space():
        harness.commit(put(f"k{written}", bytes(200_000)))
        harness.store.checkpoint()
        written += 1
        if delay != "no tick":
            harness.now += 1.0
            node.renew_reserve(harness.now)
    assert written > 25, "a quarter of the volume is usable without a checkpoint"
    harness.now += 2.0
    node.renew_reserve(harness.now)
    assert node.lacks_space()
    node.holding = False
    run_maintenance(on_small_disk, 2)
    assert on_small_disk.reports == []
    assert node.machine.row_counts["kv"] == written
    on_small_disk.delete_all()
    run_maintenance(on_small_disk, 12)
    assert (node.machine.row_counts["kv"], node.disk_full) == (0, False)


def test_long_backlog_is_estimated_from_its_newest_entries(
    harness: NodeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness.become_leader()
    harness.node.holding = True
    for number in range(8):
        harness.commit(put(f"k{number}", bytes(10_000)))
    replica, machine = harness.node.raft.replica, harness.node.machine
    exact = disk_space.pending_bytes(replica, machine)
    monkeypatch.setattr(disk_space, "_MAX_SAMPLED_ENTRIES", 2)
    assert exact > 160_000
    assert disk_space.pending_bytes(replica, machine) == pytest.approx(exact, rel=0.2)
