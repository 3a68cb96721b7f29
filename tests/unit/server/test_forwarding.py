"""A follower forwards requests for a client that can't reach the leader, and the leader treats them as its own."""

import json
from typing import get_args

import pytest

from coordd.client.protocol.calls import follower_can_serve
from coordd.messages import client as wire
from coordd.messages import command as c
from coordd.messages.codec import decode_request, encode_request
from coordd.messages.key_versions import EnableVersions, KeyVersions, ListVersions
from coordd.messages.peer import ForwardedReply, ForwardedRequest, ReadIndexRequest
from coordd.messages.query import KvGet
from coordd.server import forwarding
from coordd.server.peers.links import lane_of
from coordd.server.requests import inbox
from coordd.server.requests.audit import Audit
from coordd.transport.peers import Lane
from tests.support.server.builders import key, write
from tests.support.server.harness import MakeServer, RequestHarness
from tests.support.state.harness import result_of
from tests.unit.server.acl_setup import NOBODY, ROOT, USER, secured
from tests.unit.server.requests.examples import BODIES

LEADER = "10.0.0.2:8311"
PUT = write(c.KvPut("mine/a", b"2"))


@pytest.fixture
def follower(make_server: MakeServer) -> RequestHarness:
    """Return a follower of s2."""
    server = make_server(lead=False)
    server.peers_respond = False
    server.receive_heartbeats(1)
    return server


def ask(follower: RequestHarness, body: wire.Body = PUT, **options: str | bytes) -> list[str]:
    return follower.codes(follower.send(body, **{"forward_to": LEADER, **options}))


def test_request_and_reply_pass_unchanged(follower: RequestHarness) -> None:
    request = follower.send(write(c.KvPut("k", b"v"), client=7, number=3), token="t", budget_ms=900, forward_to=LEADER)
    [sent] = follower.links.forwarded
    assert (sent.receiver, sent.connection, sent.source) == (follower.peers[0], b"c", "10.9.9.9")
    expected = wire.Request(1, request, "t", 900, write(c.KvPut("k", b"v"), client=7, number=3))
    assert (decode_request(sent.frame), follower.codes(request)) == (expected, ["Forwarding"])
    for sender in (follower.peers[1], follower.peers[0], follower.peers[0]):
        follower.clients.api.forwarder.replied(ForwardedReply(sender, follower.me, b"c", request, sender.encode()))
    assert follower.inbox.sent == [(b"c", follower.peers[0].encode())], "only the leader's first reply counts"


def test_read_is_answered_after_a_read_index(follower: RequestHarness) -> None:
    assert ask(follower, wire.Read(KvGet("k"))) == ["Forwarding"]
    assert (len(follower.sent(ReadIndexRequest)), follower.links.forwarded) == (1, [])


@pytest.mark.parametrize("obstacle", ["another leader", "new term", "no echo"])
def test_follower_only_redirects_if_the_request_might_vanish(follower: RequestHarness, obstacle: str) -> None:
    if obstacle == "new term":
        follower.depose()
        assert follower.levels.to_ask() == [key("s2")]
    elif obstacle == "no echo":
        follower.now += 1.1
        follower.depose(5)
    leader = "10.0.0.3:8311" if obstacle == "another leader" else LEADER
    assert (ask(follower, forward_to=leader), follower.links.forwarded) == (["not-leader"], [])


@pytest.mark.parametrize("event", ["new term", "silence"])
def test_forwarded_request_ends_with_an_unknown_outcome(follower: RequestHarness, event: str) -> None:
    request = follower.send(PUT, forward_to=LEADER)
    if event == "new term":
        follower.depose()
    follower.advance(1.6)
    assert follower.codes(request) == ["Forwarding", "outcome-unknown"]


def test_unsent_request_is_refused_without_effect(follower: RequestHarness) -> None:
    follower.links.unreachable.add(follower.peers[0])
    assert ask(follower) == ["busy"]


def test_full_quota_stops_neither_renewals_nor_other_connections(follower: RequestHarness) -> None:
    for _ in range(forwarding.MAX_WAITING // 4):
        follower.enqueue(PUT, forward_to=LEADER)
    assert ask(follower) == ["busy"]
    assert ask(follower, wire.RenewSession("s")) == ask(follower, connection=b"other") == ["Forwarding"]


def test_every_request_that_a_client_sends_to_the_leader_has_a_detour() -> None:
    """The exceptions concern the connection, or the one server that gets them."""
    local = {wire.Subscribe, wire.Credit, wire.Unsubscribe, wire.Keepalive, wire.BootstrapRequest, wire.UpgradeRequest}
    assert set(BODIES) == set(get_args(wire.Body))
    for body, _ in BODIES.values():
        if type(body) not in {*local, wire.Read}:
            assert forwarding.needs_leader(body) != follower_can_serve(body), body


def test_forwarded_messages_stay_off_the_raft_connection(follower: RequestHarness) -> None:
    message = ForwardedRequest(follower.me, follower.me, b"", "", b"")
    assert [lane_of(message, size) for size in (100, 4000, 100_000)] == [Lane.SMALL, Lane.MEDIUM, Lane.BULK]


# --- on the leader ----------------------------------------------------------------------------------------------------


def deliver(leader: RequestHarness, body: wire.Body, token: str, connection: bytes = b"c", *, runs: bool = True) -> int:
    request = 1_000_000 + len(leader.replies.bodies) + leader.clients.inbox.count
    frame = encode_request(wire.Request(1, request, token, 10_000, body))
    leader.clients.api.take_forwarded(
        ForwardedRequest(leader.peers[0], leader.me, connection, "10.7.7.7", frame), leader.now
    )
    if runs:
        leader.run()
    return request


def test_forwarded_request_has_the_permissions_of_its_token_and_is_audited(make_server: MakeServer) -> None:
    leader, lines = secured(make_server), list[bytes]()
    leader.clients.api._audit = Audit(lines.append, reads=False)
    cases = [(PUT, USER), (write(c.KvPut("other/a", b"2")), USER), (PUT, NOBODY), (PUT, ""), (PUT, "guess")]
    codes = [leader.codes(deliver(leader, body, token)) for body, token in cases]
    assert codes == [["Written"], *[["denied"]] * 4]
    records = [json.loads(line) for line in lines]
    assert [(record["source"], record["via"]) for record in records] == [("10.7.7.7", "s2")] * len(cases)
    assert [record["accessor"] for record in records[:3]] == ["user", "user", "nobody"]


def test_write_that_arrives_on_both_paths_takes_effect_once(make_server: MakeServer) -> None:
    leader = secured(make_server)
    client = leader.request(write(c.RegisterClient("", 77)), token=ROOT).result.index
    body = write(c.KvPut("mine/new", b"1", cas=0), client=client, number=1, lowest=1)
    direct = leader.enqueue(body, token=USER)
    [forwarded] = leader.replies.to(deliver(leader, body, USER))
    assert (forwarded.result.ok, leader.replies.to(direct)) == (True, [forwarded])


def test_forwarded_failure_has_its_reason(make_server: MakeServer) -> None:
    leader = secured(make_server)
    [reply] = leader.replies.to(deliver(leader, write(c.KvPut("mine/new", b"", flags=-1)), USER))
    assert reply.result.reason == "FLAGS_RANGE"


def test_each_forwarded_connection_has_its_own_id_which_no_client_can_choose(make_server: MakeServer) -> None:
    leader = secured(make_server)
    requests = [deliver(leader, PUT, USER, connection) for connection in (b"a", b"a", b"b")]
    first, second, other = (waiter.connection for waiter, _ in leader.replies.bodies if waiter.request in requests)
    assert first == second != other
    assert len(first) > 255


def test_forwarded_requests_leave_room_for_renewals_and_the_socket(make_server: MakeServer) -> None:
    leader, large = secured(make_server), write(c.KvPut("mine/a", bytes(500_000)))
    requests = [deliver(leader, large, USER, runs=False) for _ in range(inbox.MAX_BYTES // 500_000)]
    assert (leader.codes(requests[-1]), leader.clients.inbox.is_full) == (["busy"], False)
    assert leader.codes(deliver(leader, wire.RenewSession("session1"), USER)) == ["Renewed"]


def test_author_of_a_forwarded_write_is_its_token(make_server: MakeServer) -> None:
    leader = secured(make_server)
    leader.write_all(EnableVersions("mine/"), token=ROOT)
    deliver(leader, PUT, USER)
    deliver(leader, write(c.KvDelete("mine/a")), ROOT)
    versions = result_of(leader.node.machine, KeyVersions, ListVersions("mine/a")).versions
    assert [(version.value, version.accessor) for version in versions] == [(None, "root"), (b"2", "user"), (b"1", "")]
