"""Tests which commands and reads a server serves while its disk is full."""

from unittest.mock import Mock

import pytest

from coordd.errors import DiskFullError
from coordd.messages import command as c
from coordd.messages.client import Error, Written
from coordd.messages.command import KvPut
from coordd.raft.output import Accepted
from tests.unit.server.builders import expect, put, write
from tests.unit.server.support import MakeServer, NodeHarness, get, value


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
