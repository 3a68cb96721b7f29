"""Tests that a leader raises an old feature level before it serves, and which members a server refuses until then."""

import pytest
from msgspec.structs import replace

from coordd.errors import UnsupportedError
from coordd.messages import levels
from coordd.messages.client import Read
from coordd.messages.command import KvPut
from coordd.messages.query import KvGet
from coordd.storage.reserve import Reserve
from tests.support.server import harness
from tests.support.server.builders import hello, key, put, sid, write
from tests.support.server.harness import MakeServer, RequestHarness, code, get, run_until, value

FLOOR = levels.OLDEST_SERVED
OLD = FLOOR - 1


def elected(make_server: MakeServer, servers: int = 3, level: int = OLD) -> RequestHarness:
    server = make_server(servers, lead=False, level=level)
    run_until(server, lambda: server.node.is_caught_up)
    return server


def announce(server: RequestHarness, number: int, level: int = FLOOR, *, holds: bool = False) -> None:
    server.levels.heard(key(f"s{number}"), replace(hello(server.peers[number - 2]), level=level, holds_upgrade=holds))


def level_later(server: RequestHarness) -> int:
    server.advance(3)
    return server.node.machine.feature_level


def silence(monkeypatch: pytest.MonkeyPatch, server: RequestHarness, number: int) -> None:
    respond, silent = harness.agreeing_response, server.peers[number - 2]
    monkeypatch.setattr(harness, "agreeing_response", lambda sent: None if sent.receiver == silent else respond(sent))


@pytest.mark.parametrize("level", [levels.FIRST, OLD])
def test_rule_95_leader_serves_only_after_the_rise(make_server: MakeServer, level: int) -> None:
    server = elected(make_server, level=level)
    requests = [server.send(write(KvPut("a", b"1"))), server.send(Read(KvGet("a")))]
    assert level_later(server) == level
    assert [server.codes(request) for request in requests] == [["busy"]] * 2
    announce(server, 2)
    announce(server, 3)
    assert level_later(server) == FLOOR
    assert code(server.request(write(KvPut("a", b"1")))) == "Written"


def test_rise_ignores_holds_and_the_root_cluster_but_goes_no_further(
    make_server: MakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(levels, "SUPPORTED", FLOOR + 1)
    server = elected(make_server)
    server.levels.root_level = OLD
    announce(server, 2, FLOOR + 1, holds=True)
    announce(server, 3, FLOOR + 1, holds=True)
    assert level_later(server) == FLOOR


def test_rise_waits_for_the_hello_of_a_member_only_while_it_responds(
    make_server: MakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = elected(make_server)
    announce(server, 2)
    assert level_later(server) == OLD
    silence(monkeypatch, server, 3)
    assert level_later(server) == FLOOR


def test_rise_needs_hellos_from_a_quorum(make_server: MakeServer, monkeypatch: pytest.MonkeyPatch) -> None:
    server = elected(make_server)
    monkeypatch.setattr(server.node, "silence_s", lambda peer: 60.0)
    assert level_later(server) == OLD


def test_rise_needs_no_free_space(make_server: MakeServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Reserve, "whole", property(lambda self: False, lambda self, whole: None), raising=False)
    server = elected(make_server, 1)
    assert (level_later(server), server.node.lacks_space()) == (FLOOR, True)


def test_refused_rise_is_proposed_again(make_server: MakeServer) -> None:
    server = elected(make_server)
    announce(server, 2)
    announce(server, 3)
    server.node._log_full = True
    assert level_later(server) == OLD
    server.node._log_full = False
    assert level_later(server) == FLOOR


@pytest.mark.parametrize("leads", [False, True])
def test_rule_95_server_exits_beside_an_older_member(make_server: MakeServer, leads: bool) -> None:
    server = elected(make_server) if leads else make_server(lead=False, level=OLD)
    server.levels.heard(key("s4"), replace(hello(sid("s4")), level=OLD))  # no member
    with pytest.raises(UnsupportedError, match=r"server s2 runs a version before 0\.10"):
        announce(server, 2, OLD)


def test_leader_exits_if_an_older_server_has_become_a_member_since_its_hello(make_server: MakeServer) -> None:
    server = elected(make_server)
    server.levels._hellos[key("s2")] = replace(hello(server.peers[0]), level=OLD)
    announce(server, 3)
    with pytest.raises(UnsupportedError, match="server s2"):
        server.advance(1)


def test_older_member_that_returns_after_the_rise_stops_no_server(make_server: MakeServer) -> None:
    server = make_server()
    announce(server, 2, OLD)
    server.advance(1)
    assert code(server.request(write(KvPut("a", b"1")))) == "Written"


def test_stale_reads_are_answered_below_the_served_level(make_server: MakeServer) -> None:
    server = elected(make_server)
    server.commit(put("a", b"1"))
    server.depose()
    assert (value(get(server, consistency="stale")), server.node.machine.feature_level) == (b"1", OLD)
