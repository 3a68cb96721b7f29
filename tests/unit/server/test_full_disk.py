"""Tests which commands and reads a server serves while its disk is full."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from coordd.errors import DiskFullError
from coordd.messages import command as c
from coordd.messages import keyspace
from coordd.messages.client import Error, Written
from coordd.messages.command import KvPut
from coordd.messages.key_versions import EnableVersions
from coordd.raft.output import Accepted
from coordd.server.consensus import disk_space
from coordd.state.access.permissions import INTERNAL
from coordd.state.commands import _KINDS, frees_space
from coordd.storage.reserve import Reserve
from tests.support.server.builders import expect, put, write
from tests.support.server.harness import MakeServer, NodeHarness, RequestHarness, get, value
from tests.support.small_disk import small_disk
from tests.unit.server.acl_setup import ROOT, secured
from tests.unit.server.maintenance.compaction_harness import CompactionFixture
from tests.unit.server.requests.examples import COMMANDS

MIB = 1 << 20
FREEING: list[c.Command] = [
    *filter(frees_space, COMMANDS.values()),
    c.KvPut("mine/lock", b"", release="session1"),
    c.KvDeleteTree("other/", in_parts=True),
    c.Transaction((c.Step(change=c.KvDelete("other/0")),)),
    keyspace.KvChange(keyspace.DeleteRange("other/0")),
    keyspace.SetHistory(enabled=False),
    c.SetDrain("n1"),
    c.SetNodeStatus(1, (c.NodeStatus("n1", "critical"),)),
]
"""An example of each command that claims to free space, and of those that do so only in some forms."""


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
    server.write_all(c.KvPut("a", b"1"), c.Register("n1", "10.0.0.1"), c.SetDrain("n1", reason=""))
    server.node.reserve.whole = False
    assert expect(Error, server.request(write(c.SetDrain("n1", reason="")))).code == "busy"
    refused = expect(Error, server.request(write(c.KvPut("b", b"1"))))
    assert (refused.code, "no space left" in refused.text) == ("busy", True)
    for command in (c.RegisterClient(id=7), c.KvDelete("a"), c.KvDeleteTree(""), c.SetDrain("n1")):
        assert isinstance(expect(Written, server.request(write(command))).result, c.Done)
    server.node.reserve.whole = True
    assert isinstance(server.request(write(c.KvPut("b", b"1"))), Written)


@pytest.mark.slow
@pytest.mark.needs("mounts")
@pytest.mark.parametrize("command", FREEING, ids=lambda command: type(command).__name__)
def test_command_that_frees_space_is_applied_on_a_full_volume(tmp_path: Path, command: c.Command) -> None:
    """The server's own keys have filled the volume, with the watch history and versions on."""
    with small_disk(tmp_path / "disk", 24) as disk, closing(RequestHarness(disk / "data", 1)) as server:
        server.become_leader()
        secured(lambda: server)
        server.write_all(EnableVersions(""), c.KvPut("mine/lock", b"", acquire="session1"), token=ROOT)
        server.write_all(c.SetDrain("n1", reason=""), token=ROOT)
        node, fixture = server.node, CompactionFixture(server, compact_after_bytes=3 * MIB)
        node.reserve = Reserve(server.directory, 64 * MIB)
        node.renew_reserve(server.now)
        keys = (f"other/{number}" for number in range(1000))
        while not node.lacks_space():
            server.commit(put(next(keys), bytes(200_000)))
            server.store.checkpoint()
            if node.lacks_space():
                run_maintenance(fixture, 2)  # a checkpoint ends the first refusals
        before = server.last_index
        if _KINDS[type(command)].needs is INTERNAL:
            server.clients.writes.propose(command, server.now)
            server.run()
        else:
            expect(Written, server.request(write(command), token=ROOT))
        run_maintenance(fixture, 1)
        assert before < server.last_index == node.machine.applied
        assert node.commit_state(server.now)


def test_full_disk_accepts_a_release_only_with_a_small_value(make_server: MakeServer) -> None:
    server = make_server(1)
    server.node.reserve.whole = False
    replies = [server.request(write(c.KvPut("a", bytes(size), release="s"))) for size in (4096, 4097)]
    assert [type(reply) for reply in replies] == [Written, Error]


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
