"""Tests renewal batches, their confirmation, and their priority over a backlog."""

import json

import pytest

from coordd.messages import command as c
from coordd.messages.client import (
    PROTOCOL_VERSION,
    AgentBeat,
    Body,
    Error,
    HeartbeatAck,
    Keepalive,
    Read,
    Renewed,
    RenewSession,
    Request,
    Written,
)
from coordd.messages.codec import encode_request
from coordd.messages.query import KvGet
from coordd.messages.renewals import DENIED, GONE, MAX_SESSIONS, Renewal, RenewalResult
from coordd.messages.summary import described_request
from coordd.server.requests import inbox
from coordd.server.requests.audit import Audit
from tests.support.server.builders import expect, write
from tests.support.server.harness import MakeServer, RequestHarness, run_until
from tests.unit.server.acl_setup import hashed

pytestmark = pytest.mark.slow


PUT = write(c.KvPut("a", b"1"))


def create_session(server: RequestHarness, session: str = "s", ttl_ms: int = 10_000, token: str = "") -> None:
    expect(Written, server.request(write(c.CreateSession(session, "", "job", ttl_ms, 0, node_checks=())), token=token))


def batch(*parts: Renewal) -> RenewSession:
    return RenewSession("", batch=parts)


@pytest.fixture
def guarded(server: RequestHarness) -> RequestHarness:
    """The tokens `one` and `two` each own a session of the same name."""
    for command in (
        c.AclBootstrap("root", hashed("root")),
        c.AclPutPolicy("own", '{"session": {"": "write"}}'),
        c.AclPutToken("one", hashed("one"), ("own",)),
        c.AclPutToken("two", hashed("two"), ("own",)),
    ):
        assert isinstance(expect(Written, server.request(write(command), token="root")).result, c.Done)
    create_session(server, "one", 10_000, token="one")
    create_session(server, "two", 20_000, token="two")
    return server


def test_session_on_a_node_is_renewed_by_its_creator_and_by_a_node_rule(guarded: RequestHarness) -> None:
    guarded.write_all(
        c.Register("n", "10.0.0.1"),
        c.AclPutPolicy("team", '{"session": {"@own": "write"}}'),
        c.AclPutPolicy("all", '{"session_prefix": {"": "write"}}'),
        *(c.AclPutToken(name, hashed(name), ("team",)) for name in ("shop", "pay")),
        c.AclPutToken("all", hashed("all"), ("all",)),
        token="root",
    )
    guarded.write_all(c.CreateSession("s", "n", ttl_ms=10_000, node_checks=(), owner="pay"), token="shop")
    reply = guarded.request(batch(*(Renewal(token, ("s",)) for token in ("shop", "pay", "all"))))
    assert [result.ttls_ms for result in expect(Renewed, reply).results] == [(10_000,), (DENIED,), (10_000,)]
    for token in ("pay", "all"):
        assert expect(Error, guarded.request(write(c.DestroySession("s")), token=token)).code == "denied"


def test_batch_authorizes_each_part_with_its_own_token(guarded: RequestHarness) -> None:
    sessions = "one", "two", "gone"
    request = batch(*(Renewal(token, sessions) for token in ("one", "two", "", "unknown", "root")))
    assert expect(Renewed, guarded.request(request, token="root")).results == (
        RenewalResult((10_000, DENIED, GONE)),
        RenewalResult((DENIED, 20_000, GONE)),
        RenewalResult((DENIED, DENIED, GONE)),
        RenewalResult((DENIED, DENIED, DENIED)),
        RenewalResult((10_000, 20_000, GONE)),
    )


def test_overlong_token_does_not_fail_the_batch(guarded: RequestHarness) -> None:
    """Agents put tokens of up to 4,096 characters into a batch."""
    reply = guarded.request(batch(Renewal("t" * 4096, ("two",)), Renewal("one", ("one",))), token="root")
    assert expect(Renewed, reply).results == (RenewalResult((DENIED,)), RenewalResult((10_000,)))


def test_denial_spares_the_other_sessions_if_the_leader_has_no_lease(
    guarded: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    request = RenewSession("one", others=("two",))
    with_lease = expect(Renewed, guarded.request(request, token="one"))
    monkeypatch.setattr(guarded.node, "lease_still_valid", lambda: False)
    assert guarded.request(request, token="one") == with_lease


def test_denied_renewal_does_not_extend_the_session(guarded: RequestHarness) -> None:
    guarded.advance(8.0)
    guarded.request(batch(Renewal("two", ("one",))), token="root")
    run_until(guarded, lambda: not guarded.node.machine.has_session("one"), 3.0)


def test_session_is_not_renewed_while_its_destruction_is_uncommitted(server: RequestHarness) -> None:
    """The delay of its locks counts from the proposal."""
    for session in ("s", "other"):
        create_session(server, session)
    failing = c.Transaction((c.Step(change=c.DestroySession("s")), c.Step(change=c.KvPut("a", b"", cas=7))))
    server.peers_respond = False
    server.write(failing)
    request = batch(Renewal("", ("s", "other")))
    assert expect(Renewed, server.request(request)).results == (RenewalResult((DENIED, 10_000)),)
    assert expect(Error, server.request(RenewSession("s"))).code == "busy"
    server.peers_respond = True
    run_until(server, lambda: server.node.machine.applied == server.last_index)
    assert expect(Renewed, server.request(request)).results == (RenewalResult((10_000, 10_000)),)


def test_batch_describes_only_sessions_that_the_token_may_read(guarded: RequestHarness) -> None:
    request = batch(*(Renewal(token, ("one",), ("one", "")) for token in ("one", "", "unknown")))
    results = expect(Renewed, guarded.request(request, token="root")).results
    assert [[info.id for info in result.described] for result in results] == [["one"], [], []]


def test_audit_log_has_denied_parts_and_no_token(guarded: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    lines: list[bytes] = []
    monkeypatch.setattr(guarded.clients.api, "_audit", Audit(lines.append, reads=False))
    request = batch(Renewal("one", ("one",)), Renewal("two", ("one",)), Renewal("s3cret", ("one",)))
    guarded.request(request, token="root")
    assert [(line["accessor"], line["source"], line["outcome"]) for line in map(json.loads, lines)] == [
        ("two", "10.9.9.9", "denied"),
        ("unknown token", "10.9.9.9", "denied"),
    ]
    assert "s3cret" not in str(lines) + str(described_request(batch(Renewal("s3cret", ()))))


@pytest.mark.parametrize(
    "parts",
    [
        [Renewal("", ("s",) * (MAX_SESSIONS + 1))],
        [Renewal("", (), ("s",) * (MAX_SESSIONS + 1))],
        [Renewal("", ())] * (MAX_SESSIONS + 1),
    ],
    ids=["sessions", "descriptions", "tokens"],
)
def test_batch_size_is_bounded(server: RequestHarness, parts: list[Renewal]) -> None:
    assert expect(Error, server.request(batch(*parts))).code == "invalid"


@pytest.mark.parametrize("body", [RenewSession("s"), batch(Renewal("", ("s",)))], ids=["single", "batch"])
def test_partitioned_leader_confirms_no_renewal(server: RequestHarness, body: RenewSession) -> None:
    create_session(server)
    server.peers_respond = False
    server.advance(0.2)
    assert server.node.ready
    number = server.send(body)
    run_until(server, lambda: bool(server.replies.to(number)))
    assert server.replies.codes()[-1] == (number, "no-leader")


@pytest.mark.parametrize(
    "body",
    [RenewSession("s"), RenewSession("s", only_look=True), batch(Renewal("", ("s",)))],
    ids=["single", "look", "batch"],
)
def test_new_leader_reports_no_session_as_gone_before_it_has_started_its_timers(
    server: RequestHarness, body: RenewSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The daemon may apply the term's first entry and handle a request before it calls `publish`."""
    create_session(server, ttl_ms=60_000)
    server.peers_respond = False
    run_until(server, lambda: not server.node.leading)
    server.peers_respond = True
    with monkeypatch.context() as patch:
        patch.setattr(server.clients, "publish", lambda clock: setattr(server.clients, "awake", False))
        server.become_leader()
        assert expect(Error, server.request(body)).code == "busy"
    server.run()
    expect(Renewed, server.request(body))


def test_unconfirmed_renewal_fails_at_its_deadline(server: RequestHarness) -> None:
    create_session(server)
    server.peers_respond = False
    server.advance(0.2)
    number = server.send(RenewSession("s"), budget_ms=10)
    server.advance(0.05)
    assert server.replies.codes()[-1] == (number, "timed-out")


def test_session_clock_stops_while_a_renewal_awaits_confirmation(
    server: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_session(server)
    server.advance(9.0)
    node, reads = server.node, list[int]()
    with monkeypatch.context() as patch:
        patch.setattr(node.raft, "lease_valid", lambda now: False)
        patch.setattr(node, "read", lambda number, now: reads.append(number))
        number = server.send(RenewSession("s"))
        server.advance(3.0)
    node.read(*reads, server.now)
    server.run()
    assert server.replies.to(number) == [Renewed(10_000)]


def test_renewal_and_heartbeat_overtake_a_backlog_on_their_connection(server: RequestHarness) -> None:
    create_session(server)
    server.write(c.Register("n1", "10.1.1.1"))
    writes = [server.enqueue(write(c.KvPut("a", b"%d" % number))) for number in range(600)]
    renewal, heartbeat = server.enqueue(RenewSession("s")), server.enqueue(AgentBeat("n1"))
    server.run_once()
    assert [type(body) for body in server.replies.to(renewal) + server.replies.to(heartbeat)] == [Renewed, HeartbeatAck]
    server.run()
    replied = [waiter.request for waiter, body in server.replies.bodies if isinstance(body, Written)]
    assert replied[-600:] == writes


def block_writes(server: RequestHarness) -> None:
    """Reach the limit of 16 pending writes. They don't commit until the disk runs."""
    for _ in range(16):
        server.enqueue(PUT)
    server.run_once()
    assert server.clients.full


def test_renewal_is_answered_under_backpressure(make_server: MakeServer) -> None:
    server = make_server(1, pending_writes=16)
    create_session(server)
    block_writes(server)
    held, renewal = server.enqueue(PUT), server.enqueue(RenewSession("s"))
    server.run_once()
    assert (server.replies.to(held), server.replies.to(renewal)) == ([], [Renewed(10_000)])
    assert not server.clients.has_backlog, "the loop would spin"


def test_backlog_of_writes_does_not_delay_expiry(make_server: MakeServer) -> None:
    server = make_server(1, pending_writes=16)
    create_session(server, ttl_ms=2_000)
    for _ in range(1_000):
        server.enqueue(PUT)
    for _ in range(25):
        server.enqueue(PUT)
        server.now += 0.1
        server.clients.receive(iter(server.now + step * 0.001 for step in range(1_000)).__next__)
        server.now += 0.02
        server.clients.tick(server.now)
        server.persist()
        if (applied := server.apply()) is not None:
            server.clients.applied(applied, server.clock)
    assert server.clients.has_backlog
    assert not server.node.machine.has_session("s")


@pytest.mark.parametrize(("limit", "value"), [("MAX_MESSAGES", 10), ("MAX_BYTES", 300)])
def test_inbox_is_bounded(make_server: MakeServer, monkeypatch: pytest.MonkeyPatch, limit: str, value: int) -> None:
    monkeypatch.setattr(inbox, limit, value)
    server = make_server(1, pending_writes=16)
    block_writes(server)
    numbers = [server.enqueue(Read(KvGet("a"))) for _ in range(100)]
    server.run_once()
    server.run_once()
    assert len(server.inbox.frames) >= 80
    assert not server.clients.accepts_input
    server.run()
    assert [len(server.replies.to(number)) for number in numbers] == [1] * 100


def test_inbox_serves_connections_round_robin(make_server: MakeServer) -> None:
    server = make_server(1, pending_writes=16)
    block_writes(server)
    flood = [server.enqueue(Read(KvGet("a")), connection=b"flood") for _ in range(100)]
    other = server.enqueue(Read(KvGet("a")), connection=b"other")
    server.run()
    assert [number for number, _ in server.replies.codes() if number >= flood[0]] == [flood[0], other, *flood[1:]]


@pytest.mark.parametrize(
    ("body", "is_urgent"),
    [(Keepalive(5), True), (Keepalive(), False), (Keepalive(5, leaving=True), False), (PUT, False)],
)
def test_keepalive_is_urgent_only_for_a_client_that_stays(body: Body, is_urgent: bool) -> None:
    assert inbox.is_urgent(encode_request(Request(PROTOCOL_VERSION, 1, "", 1, body))) is is_urgent


@pytest.mark.parametrize("frame", [b"\x00", b"\x95\x01\x01\xa0\x01\x92\xa1k\xa1x", b"\x95" + b"\x91" * 100_000])
def test_malformed_frame_is_not_urgent(frame: bytes) -> None:
    assert not inbox.is_urgent(frame)
