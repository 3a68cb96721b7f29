"""What a server takes and shows while its disk is full."""

from unittest.mock import Mock

import pytest

from coordd.errors import DiskFullError
from coordd.messages import command as c
from coordd.messages.client import Error, Written
from coordd.messages.command import KvPut
from coordd.raft.output import Accepted
from tests.unit.server.builders import expect, put, write
from tests.unit.server.support import MakeServer, NodeHarness, get, value


def test_what_frees_space_is_taken_while_there_is_none(make_server: MakeServer) -> None:
    """Also from a client that is not registered yet."""
    server = make_server(1)
    server.request(write(c.KvPut("a", b"1")))
    server.node.reserve.whole = False
    refused = expect(Error, server.request(write(c.KvPut("b", b"1"))))
    assert (refused.code, "no space left" in refused.text) == ("busy", True)
    for command in (c.RegisterClient(id=7), c.KvDelete("a"), c.KvDeleteTree("")):
        assert isinstance(expect(Written, server.request(write(command))).result, c.Done)
    server.node.reserve.whole = True
    assert isinstance(server.request(write(c.KvPut("b", b"1"))), Written)


def test_what_the_leader_itself_removes_is_taken_too(make_server: MakeServer) -> None:
    """Its other commands are due again once there is space."""
    server = make_server(1)
    server.request(write(c.CreateSession("s", "", ttl_ms=1_000, node_checks=())))
    server.node.reserve.whole = False
    server.advance(2.0)
    assert server.node.machine.sessions_alive() == []


def test_what_was_applied_stays_readable_until_there_is_space_for_it(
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
    assert not node.commit_state(server.now), "not again at once"
    assert node.commit_state(server.now + 1.0)
    assert not node.disk_full
    assert value(get(server)) == b"new"


def test_a_disk_stays_full_while_what_is_applied_can_not_be_committed(
    harness: NodeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A leader goes on sending entries. They wait, since what is held must find space all at once."""
    node = harness.node
    facts: list[str] = []
    node.on_fact = lambda fact: facts.append(fact.name)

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
    assert facts == ["disk full"]
