"""Batches of renewals, their confirmation, and their way past a backlog."""

import hashlib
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
from tests.unit.server.builders import expect, write
from tests.unit.server.support import MakeDesk, RequestHarness, until, upgrade

PUT = write(c.KvPut("a", b"1"))


def create_session(desk: RequestHarness, session: str = "s", ttl_ms: int = 10_000, token: str = "") -> None:
    expect(Written, desk.answer(write(c.CreateSession(session, "", "job", ttl_ms, 0, node_checks=())), token=token))


def batch(*parts: Renewal) -> RenewSession:
    return RenewSession("", batch=parts)


@pytest.fixture
def guarded(desk: RequestHarness) -> RequestHarness:
    """The tokens `one` and `two` each own a session of the same name."""
    upgrade(desk)
    for command in (
        c.AclBootstrap("root", hashlib.sha256(b"root").digest()),
        c.AclPutPolicy("own", '{"session": {"": "write"}}'),
        c.AclPutToken("one", hashlib.sha256(b"one").digest(), ("own",)),
        c.AclPutToken("two", hashlib.sha256(b"two").digest(), ("own",)),
    ):
        assert isinstance(expect(Written, desk.answer(write(command), token="root")).result, c.Done)
    create_session(desk, "one", 10_000, token="one")
    create_session(desk, "two", 20_000, token="two")
    return desk


def test_batch_authorizes_each_part_with_its_own_token(guarded: RequestHarness) -> None:
    sessions = "one", "two", "gone"
    request = batch(*(Renewal(token, sessions) for token in ("one", "two", "", "unknown", "root")))
    assert expect(Renewed, guarded.answer(request, token="root")).results == (
        RenewalResult((10_000, DENIED, GONE)),
        RenewalResult((DENIED, 20_000, GONE)),
        RenewalResult((DENIED, DENIED, GONE)),
        RenewalResult((DENIED, DENIED, DENIED)),
        RenewalResult((10_000, 20_000, GONE)),
    )


def test_denied_renewal_does_not_extend_the_session(guarded: RequestHarness) -> None:
    guarded.pass_time(8.0)
    guarded.answer(batch(Renewal("two", ("one",))), token="root")
    until(guarded, lambda: not guarded.world.node.machine.has_session("one"), 3.0)


def test_batch_describes_only_sessions_that_the_token_may_read(guarded: RequestHarness) -> None:
    request = batch(*(Renewal(token, ("one",), ("one", "")) for token in ("one", "", "unknown")))
    results = expect(Renewed, guarded.answer(request, token="root")).results
    assert [[info.id for info in result.described] for result in results] == [["one"], [], []]


def test_audit_log_has_denied_parts_and_no_token(guarded: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    lines: list[bytes] = []
    monkeypatch.setattr(guarded.side.api, "_audit", Audit(lines.append, reads=False))
    request = batch(Renewal("one", ("one",)), Renewal("two", ("one",)), Renewal("s3cret", ("one",)))
    guarded.answer(request, token="root")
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
def test_batch_size_is_bounded(desk: RequestHarness, parts: list[Renewal]) -> None:
    assert expect(Error, desk.answer(batch(*parts))).code == "invalid"


@pytest.mark.parametrize("body", [RenewSession("s"), batch(Renewal("", ("s",)))], ids=["single", "batch"])
def test_partitioned_leader_confirms_no_renewal(desk: RequestHarness, body: RenewSession) -> None:
    create_session(desk)
    desk.world.answering = False
    desk.pass_time(0.2)
    assert desk.world.node.ready
    number = desk.ask(body)
    until(desk, lambda: bool(desk.told.to(number)))
    assert desk.told.codes()[-1] == (number, "no-leader")


@pytest.mark.parametrize(
    "body",
    [RenewSession("s"), RenewSession("s", only_look=True), batch(Renewal("", ("s",)))],
    ids=["single", "look", "batch"],
)
def test_new_leader_reports_no_session_as_gone_before_it_has_started_its_timers(
    desk: RequestHarness, body: RenewSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The daemon may apply the term's first entry and handle a request before it calls `publish`."""
    create_session(desk, ttl_ms=60_000)
    desk.world.answering = False
    until(desk, lambda: not desk.world.node.leading)
    desk.world.answering = True
    with monkeypatch.context() as patch:
        patch.setattr(desk.side, "publish", lambda clock: None)
        desk.lead()
        assert expect(Error, desk.answer(body)).code == "busy"
    desk.turn()
    expect(Renewed, desk.answer(body))


def test_unconfirmed_renewal_fails_at_its_deadline(desk: RequestHarness) -> None:
    create_session(desk)
    desk.world.answering = False
    desk.pass_time(0.2)
    number = desk.ask(RenewSession("s"), budget_ms=10)
    desk.pass_time(0.05)
    assert desk.told.codes()[-1] == (number, "timed-out")


def test_session_clock_stops_while_a_renewal_awaits_confirmation(
    desk: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_session(desk)
    desk.pass_time(9.0)
    node, reads = desk.world.node, list[int]()
    with monkeypatch.context() as patch:
        patch.setattr(node.raft, "lease_valid", lambda now: False)
        patch.setattr(node, "read", lambda number, now: reads.append(number))
        number = desk.ask(RenewSession("s"))
        desk.pass_time(3.0)
    node.read(*reads, desk.now)  # type: ignore[call-arg]  # there is one
    desk.run()
    assert desk.told.to(number) == [Renewed(10_000)]


def test_renewal_and_heartbeat_overtake_a_backlog_on_their_connection(desk: RequestHarness) -> None:
    create_session(desk)
    desk.write(c.Register("n1", "10.1.1.1"))
    writes = [desk.put_in(write(c.KvPut("a", b"%d" % number))) for number in range(600)]
    renewal, heartbeat = desk.put_in(RenewSession("s")), desk.put_in(AgentBeat("n1"))
    desk.turn()
    assert [type(body) for body in desk.told.to(renewal) + desk.told.to(heartbeat)] == [Renewed, HeartbeatAck]
    desk.run()
    replied = [waiter.request for waiter, body in desk.told.bodies if isinstance(body, Written)]
    assert replied[-600:] == writes


def block_writes(desk: RequestHarness) -> None:
    """Reach the limit of 16 pending writes. They don't commit until the disk runs."""
    for _ in range(16):
        desk.put_in(PUT)
    desk.turn()
    assert desk.side.full


def test_renewal_is_answered_under_backpressure(make_desk: MakeDesk) -> None:
    desk = make_desk(1, pending_writes=16)
    create_session(desk)
    block_writes(desk)
    held, renewal = desk.put_in(PUT), desk.put_in(RenewSession("s"))
    desk.turn()
    assert (desk.told.to(held), desk.told.to(renewal)) == ([], [Renewed(10_000)])
    assert not desk.side.has_backlog, "the loop would spin"


def test_backlog_of_writes_does_not_delay_expiry(make_desk: MakeDesk) -> None:
    desk = make_desk(1, pending_writes=16)
    create_session(desk, ttl_ms=2_000)
    for _ in range(1_000):
        desk.put_in(PUT)
    for _ in range(25):
        desk.put_in(PUT)
        desk.world.now += 0.1
        desk.side.take_in(iter(desk.now + step * 0.001 for step in range(1_000)).__next__)
        desk.world.now += 0.02
        desk.side.tick(desk.now)
        desk.world.persist()
        if (applied := desk.world.apply()) is not None:
            desk.side.applied(applied, desk.clock)
    assert desk.side.has_backlog
    assert not desk.world.node.machine.has_session("s")


@pytest.mark.parametrize(("limit", "value"), [("MAX_MESSAGES", 10), ("MAX_BYTES", 300)])
def test_inbox_is_bounded(make_desk: MakeDesk, monkeypatch: pytest.MonkeyPatch, limit: str, value: int) -> None:
    monkeypatch.setattr(inbox, limit, value)
    desk = make_desk(1, pending_writes=16)
    block_writes(desk)
    numbers = [desk.put_in(Read(KvGet("a"))) for _ in range(100)]
    desk.turn()
    desk.turn()
    assert len(desk.mailbox.frames) >= 80
    assert not desk.side.accepts_input
    desk.run()
    assert [len(desk.told.to(number)) for number in numbers] == [1] * 100


def test_inbox_serves_connections_round_robin(make_desk: MakeDesk) -> None:
    desk = make_desk(1, pending_writes=16)
    block_writes(desk)
    flood = [desk.put_in(Read(KvGet("a")), connection=b"flood") for _ in range(100)]
    other = desk.put_in(Read(KvGet("a")), connection=b"other")
    desk.run()
    assert [number for number, _ in desk.told.codes() if number >= flood[0]] == [flood[0], other, *flood[1:]]


@pytest.mark.parametrize(
    ("body", "is_urgent"),
    [(Keepalive(5), True), (Keepalive(), False), (Keepalive(5, leaving=True), False), (PUT, False)],
)
def test_keepalive_is_urgent_only_for_a_client_that_stays(body: Body, is_urgent: bool) -> None:
    assert inbox.is_urgent(encode_request(Request(PROTOCOL_VERSION, 1, "", 1, body))) is is_urgent


@pytest.mark.parametrize("frame", [b"\x00", b"\x95\x01\x01\xa0\x01\x92\xa1k\xa1x", b"\x95" + b"\x91" * 100_000])
def test_malformed_frame_is_not_urgent(frame: bytes) -> None:
    assert not inbox.is_urgent(frame)
