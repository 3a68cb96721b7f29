"""Tests when the leader raises the feature level, and which commands and servers must wait for it."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordd.errors import ConflictError, InvariantError
from coordd.messages import levels
from coordd.messages.client import (
    AddServerRequest,
    Error,
    Info,
    InfoRequest,
    LogRequest,
    LogTail,
    ReplyBody,
    UpgradeRequest,
    Written,
)
from coordd.messages.codec import decode_peer, encode_peer
from coordd.messages.command import KvDeleteTree, KvPut, RaiseFeatureLevel
from coordd.server.members.feature_levels import next_level
from tests.support.server import harness as support
from tests.support.server.builders import expect, hello, key, sid, write
from tests.support.server.harness import MakeServer, RequestHarness, run_until

NEW, OLD = levels.SUPPORTED + 1, levels.SUPPORTED


@pytest.fixture(autouse=True)
def new_version(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make this process the next version, which knows one more command than its peers."""
    monkeypatch.setattr(levels, "SUPPORTED", NEW)
    monkeypatch.setitem(levels.INTRODUCED, KvDeleteTree, NEW)
    monkeypatch.setattr(levels, "fully_known", levels.fully_known.__wrapped__)  # without its cache


def announce(server: RequestHarness, number: int, level: int, boot: int = 1) -> None:
    """Deliver a peer's hello. Its acknowledgements always carry boot 1."""
    greeting = msgspec.structs.replace(
        hello(server.peers[number - 2]), level=level, boot=boot, reached_at="10.0.0.1:8310"
    )
    server.levels.heard(key(f"s{number}"), greeting)


def level(server: RequestHarness) -> int:
    return server.node.machine.feature_level


def tick(server: RequestHarness) -> None:
    server.clients.tick(server.now)
    server.run()


def refusal(body: ReplyBody) -> tuple[str, str]:
    assert isinstance(body, Error), body
    return body.code, body.text


@given(st.integers(1, 5), st.lists(st.none() | st.integers(1, 5), max_size=5))
def test_next_level_is_the_highest_that_all_support(active: int, supported: list[int | None]) -> None:
    fit = [
        level for level in range(active + 1, 6) if supported and all(s is not None and s >= level for s in supported)
    ]
    assert next_level(active, supported) == max(fit, default=None)


def test_rule_95_level_rises_when_the_last_server_was_upgraded(server: RequestHarness) -> None:
    tick(server)
    assert sorted(server.levels.to_ask()) == [key("s2"), key("s3")]
    announce(server, 2, NEW)
    announce(server, 3, OLD)
    assert server.levels.to_ask() == []
    tick(server)
    assert level(server) == OLD
    announce(server, 3, NEW)
    tick(server)
    assert level(server) == NEW
    log = expect(LogTail, server.request(LogRequest()))
    assert [record.kind for record in log.records].count("RaiseFeatureLevel") == 2  # the first is the bootstrap's
    tick(server)
    assert server.levels.due() is None


def test_rule_95_level_of_an_earlier_boot_does_not_count(server: RequestHarness) -> None:
    announce(server, 2, NEW)
    announce(server, 3, NEW, boot=9)  # not the boot that sends the acknowledgements
    assert server.levels.to_ask() == [key("s3")]
    server.levels.heard(key("s3"), msgspec.structs.replace(hello(sid("s3", 77)), level=NEW))  # another incarnation
    assert server.levels.to_ask() == [key("s3")]
    tick(server)
    assert level(server) == OLD


def test_rule_95_learners_count_too(server: RequestHarness) -> None:
    announce(server, 2, OLD)
    announce(server, 3, OLD)
    number = add(server, OLD)
    run_until(server, lambda: bool(server.replies.to(number)))
    announce(server, 2, NEW)
    announce(server, 3, NEW)
    tick(server)
    assert level(server) == OLD


def test_follower_asks_no_server_for_its_level(make_server: MakeServer) -> None:
    server = make_server(lead=False)
    assert not server.node.leading
    assert server.levels.to_ask() == []


def test_refused_proposal_is_made_again(server: RequestHarness) -> None:
    announce(server, 2, NEW)
    announce(server, 3, NEW)
    assert server.levels.due() == RaiseFeatureLevel(server.node.raft.replica.term, NEW)
    assert server.levels.due() is None
    server.duties.refused(RaiseFeatureLevel(1, NEW))
    tick(server)
    assert level(server) == NEW


def test_rule_95_command_above_the_level_is_refused_and_names_the_blocking_server(server: RequestHarness) -> None:
    announce(server, 2, OLD)
    assert refusal(server.request(write(KvDeleteTree("a")))) == (
        "conflict",
        f"KvDeleteTree needs feature level {NEW}, the cluster is at {OLD}: not until every server has been upgraded:"
        f" s2 supports level {OLD} only, s3 is not reached",
    )
    assert isinstance(server.request(write(KvPut("a", b""))), Written)
    announce(server, 2, NEW)
    announce(server, 3, NEW)
    assert refusal(server.request(write(KvDeleteTree("a"))))[0] == "busy"
    tick(server)
    assert isinstance(server.request(write(KvDeleteTree("a"))), Written)


def test_rule_95_leader_itself_proposes_nothing_above_the_level(server: RequestHarness) -> None:
    with pytest.raises(InvariantError, match="above the active feature level"):
        server.clients.writes.propose(KvDeleteTree("a"), server.now)


def test_versions_read_each_others_hellos() -> None:
    """An older version omits the level, addresses and zone, and a later one may add fields."""
    greeting = msgspec.structs.replace(
        hello(sid("s2")), level=NEW, raft_address="10.0.0.2:8310", zone="z", client_address="c"
    )
    envelope = msgspec.msgpack.decode(encode_peer("", greeting))
    assert envelope[2][-10:] == [NEW, "10.0.0.2:8310", "z", "c", "", False, False, False, 0, False]
    older = [*envelope[:2], envelope[2][:-10]]
    assert decode_peer(msgspec.msgpack.encode(older)).message == msgspec.structs.replace(
        hello(sid("s2")), level=levels.FIRST
    )
    later = [*envelope[:2], [*envelope[2], "more"]]
    assert decode_peer(msgspec.msgpack.encode(later)).message == greeting


# --- newcomers --------------------------------------------------------------------------------------------------------


def test_rule_76_server_with_the_history_of_another_cluster_is_not_added(server: RequestHarness) -> None:
    for cluster in ("", "c1"):
        server.levels.heard(key("s4"), hello(sid("s4"), cluster=cluster))
        server.levels.require_of_newcomer(key("s4"))
    server.levels.heard(key("s4"), hello(sid("s4"), cluster="c0"))
    with pytest.raises(ConflictError, match="s4 has the data of another cluster"):
        server.levels.require_of_newcomer(key("s4"))


def add(server: RequestHarness, supported: int | None) -> int:
    number = server.send(AddServerRequest("s4", "10.0.0.4:8310", "10.0.0.4:8311", key("s4")))
    if supported is not None:
        server.levels.heard(key("s4"), msgspec.structs.replace(hello(sid("s4")), level=supported))
    server.roster.greeted(sid("s4"), key("s4"))
    server.clients.tick(server.now)
    server.run()
    return number


def raise_to_new(server: RequestHarness) -> None:
    announce(server, 2, NEW)
    announce(server, 3, NEW)
    tick(server)
    assert level(server) == NEW


def test_joining_server_is_added_once_it_has_reported_its_level(server: RequestHarness) -> None:
    raise_to_new(server)
    number = add(server, None)
    assert not server.replies.to(number)
    server.levels.heard(key("s4"), msgspec.structs.replace(hello(sid("s4")), level=NEW))
    server.clients.tick(server.now)
    server.run()
    assert server.node.configuration is not None
    assert server.node.configuration.member(sid("s4")) is not None


def test_rule_95_server_that_supports_less_is_not_added(server: RequestHarness) -> None:
    raise_to_new(server)
    (body,) = server.replies.to(add(server, OLD))
    assert refusal(body)[0] == "conflict"
    assert f"supports feature level {OLD}, the cluster is at {NEW}: first upgrade" in refusal(body)[1]
    assert server.node.configuration is not None
    assert server.node.configuration.member(sid("s4")) is None


def test_rule_95_older_server_is_not_added_while_a_raise_is_pending(server: RequestHarness) -> None:
    announce(server, 2, NEW)
    announce(server, 3, NEW)
    server.peers_respond = False
    server.clients.tick(server.now)
    server.run()
    assert level(server) == OLD  # proposed, and not committed
    (body,) = server.replies.to(add(server, OLD))
    assert refusal(body)[0] == "conflict"


def test_server_that_supports_the_level_is_added(server: RequestHarness) -> None:
    raise_to_new(server)
    number = add(server, NEW)
    run_until(server, lambda: bool(server.replies.to(number)))
    (body,) = server.replies.to(number)
    assert not isinstance(body, Error), body


def test_levels_are_among_the_metrics(server: RequestHarness) -> None:
    announce(server, 2, OLD)
    info = expect(Info, server.request(InfoRequest()))
    assert (info.figures["feature_level"], info.figures["feature_level_supported"]) == (OLD, NEW)
    assert {peer.id.partition("#")[0]: peer.level for peer in info.peers} == {"s1": NEW, "s2": OLD, "s3": 0}


def test_hold_of_one_member_keeps_the_level_until_it_is_finalized(server: RequestHarness) -> None:
    announce(server, 2, NEW)
    holding = msgspec.structs.replace(hello(server.peers[1]), level=NEW, boot=1, holds_upgrade=True)
    server.levels.heard(key("s3"), holding)
    tick(server)
    assert level(server) == OLD
    assert server.levels.to_ask() == [key("s3")]
    with pytest.raises(ConflictError, match="operator upgrade finalize"):
        server.levels.require_level(NEW, "this")
    announce(server, 3, NEW)  # it has lost its hold, as with a new disk
    tick(server)
    assert level(server) == OLD
    server.request(UpgradeRequest(hold=False))
    server.levels.heard(key("s3"), holding)  # `finalize` has not reached this server yet
    announce(server, 3, NEW)
    tick(server)
    assert level(server) == NEW


@pytest.mark.parametrize(("root_level", "reached"), [(0, OLD), (OLD, OLD), (NEW, NEW), (NEW + 1, NEW)])
def test_group_does_not_rise_above_its_root_cluster(server: RequestHarness, root_level: int, reached: int) -> None:
    server.levels.root_level = root_level
    announce(server, 2, NEW)
    announce(server, 3, NEW)
    tick(server)
    assert level(server) == reached


def test_command_is_retryable_until_a_peer_stays_silent(
    server: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A new leader knows no levels yet, and must not advise to upgrade the servers."""
    assert expect(Error, server.request(write(KvDeleteTree("a")))).code == "busy"
    respond, silent = support.agreeing_response, server.peers[1]
    monkeypatch.setattr(
        support, "agreeing_response", lambda message: None if message.receiver == silent else respond(message)
    )
    server.advance(6)
    error = expect(Error, server.request(write(KvDeleteTree("a"))))
    assert (error.code, "s3 is not reached" in error.text) == ("conflict", True)
