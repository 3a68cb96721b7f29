"""The leader keeps deletions that don't fit on its disk out of the log."""

import msgspec
import pytest

from coordd.messages import command as c
from coordd.messages import key_versions as m
from coordd.messages import reasons
from coordd.messages.client import Error, RenewSession, Written
from coordd.messages.keyspace import Choice, DeleteRange, KvChange, SetHistory
from coordd.messages.peer import HeartbeatResponse, RaftMessage
from coordd.messages.query import Keys, KvList
from coordd.server.consensus.disk_space import Room
from coordd.server.requests import deletion_space
from tests.support.server.builders import expect, write
from tests.support.server.harness import MakeServer, RequestHarness, code, run_until
from tests.support.state.harness import result_of
from tests.unit.server.acl_setup import NOBODY, ROOT, USER, secured

VALUE, CLIENT = 50_000, 77
KEYS = tuple(f"mine/k{number}" for number in range(8))
CHUNK = c.KvDeleteTree("mine/k", in_parts=True)


@pytest.fixture
def leader(make_server: MakeServer, monkeypatch: pytest.MonkeyPatch) -> RequestHarness:
    """Return a leader with the watch history on, which has space to copy five of the eight `KEYS`."""
    server = secured(make_server)
    server.write_all(c.RegisterClient("agent", CLIENT), token=ROOT)
    server.write_all(c.CreateSession("holder", "n1", behavior="delete", node_checks=()), token=ROOT)
    server.write_all(*(c.KvPut(key, bytes(VALUE), acquire="holder") for key in KEYS), token=ROOT)
    monkeypatch.setattr(server.node.reserve, "has_free", lambda size: False)
    set_room(monkeypatch, 5.9, 5.9)
    return server


def set_room(monkeypatch: pytest.MonkeyPatch, now: float, after_checkpoint: float) -> None:
    room = Room(int(now * VALUE), int(after_checkpoint * VALUE))
    monkeypatch.setattr(deletion_space, "room_to_apply", lambda reserve, machine: room)


def keys(server: RequestHarness) -> tuple[str, ...]:
    return result_of(server.node.machine, Keys, KvList("mine/k", keys_only=True)).keys


def delete_range(first: int, end: int) -> KvChange:
    return KvChange(DeleteRange(f"mine/k{first}", f"mine/k{end}"))


def enable_versions(server: RequestHarness) -> None:
    server.write_all(*(c.KvPut(key, bytes(VALUE), release="holder") for key in KEYS), token=ROOT)
    server.write_all(m.EnableVersions("mine/"), token=ROOT)


def send_chunk(server: RequestHarness, number: int, until: int = 0) -> c.Done:
    chunk = c.KvDeleteTree(CHUNK.prefix, in_parts=True, until=until)
    reply = server.request(write(chunk, client=CLIENT, number=number, lowest=number), token=USER)
    return expect(c.Done, expect(Written, reply).result)


@pytest.mark.parametrize(
    "command",
    [
        delete_range(0, 8),
        KvChange(Choice(success=tuple(map(DeleteRange, KEYS)))),
        c.KvDeleteTree("mine/"),
        c.Transaction((c.Step(change=c.KvDeleteTree("mine/")),)),
        c.DestroySession("holder"),
        m.EnableVersions("mine/"),
    ],
    ids=lambda command: type(command).__name__,
)
def test_command_that_does_not_fit_is_not_logged(leader: RequestHarness, command: c.Command) -> None:
    before = leader.last_index
    assert code(leader.request(write(command), token=NOBODY)) in ("denied", "Written"), "sizes stay hidden"
    error = expect(Error, leader.request(write(command), token=ROOT))
    assert error.reason == reasons.NO_SPACE_TO_DELETE
    assert leader.last_index == before


def test_history_stays_off_if_an_expiry_would_not_fit(leader: RequestHarness) -> None:
    leader.write_all(SetHistory(enabled=False), token=ROOT)
    error = expect(Error, leader.request(write(SetHistory()), token=ROOT))
    assert error.reason == reasons.NO_SPACE_TO_DELETE
    leader.write_all(c.KvDeleteTree("mine/"), SetHistory(), token=ROOT)


def test_deletions_in_flight_share_the_space(leader: RequestHarness) -> None:
    first, second = (leader.enqueue(write(delete_range(start, start + 4)), token=USER) for start in (0, 4))
    leader.run()
    assert (leader.codes(first), leader.codes(second)) == (["Written"], ["busy"])
    leader.write_all(delete_range(4, 8), token=USER)


def test_deletion_that_fits_after_a_checkpoint_can_be_retried(
    leader: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_room(monkeypatch, 1, 10)
    assert code(leader.request(write(delete_range(0, 8)), token=USER)) == "busy"


def test_only_small_keys_are_deleted_without_any_space(leader: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    set_room(monkeypatch, 0, 0)
    leader.node.reserve.whole = False
    leader.write_all(c.KvDelete("mine/a"), token=USER)
    assert [code(leader.request(write(each), token=USER)) for each in (c.KvDelete(KEYS[0]), CHUNK)] == ["invalid"] * 2


def test_recursive_deletion_continues_in_smaller_steps_and_spares_newer_keys(leader: RequestHarness) -> None:
    first = send_chunk(leader, 1)
    assert (first, keys(leader)) == (c.Done(leader.last_index, ok=False), KEYS[1:])
    leader.write_all(c.KvPut(KEYS[0], b"newer"), token=USER)
    assert [send_chunk(leader, number, first.index).ok for number in (2, 3, 4)] == [False, False, True]
    assert keys(leader) == KEYS[:1]


def test_smaller_step_spares_a_key_whose_write_is_in_flight(leader: RequestHarness) -> None:
    until = leader.last_index
    leader.enqueue(write(c.KvPut(KEYS[0], b"newer")), token=USER)
    assert not send_chunk(leader, 1, until).ok
    assert KEYS[0] in keys(leader)


def test_repeated_chunk_deletes_nothing_once_the_deletion_has_ended(leader: RequestHarness) -> None:
    """The reply to the first chunk is lost three times, and one more copy of that chunk arrives late."""
    assert [send_chunk(leader, 1).ok for _ in range(4)] == [False, False, False, True]
    leader.write_all(*(c.KvPut(key, bytes(VALUE)) for key in KEYS), token=USER)
    assert send_chunk(leader, 1).ok
    assert keys(leader) == KEYS


@pytest.mark.parametrize("is_full", [False, True])
def test_deletion_that_enlarges_the_state_may_not_use_the_reserve(
    leader: RequestHarness, monkeypatch: pytest.MonkeyPatch, is_full: bool
) -> None:
    """Keys without a first version are copied twice, until the history is off."""
    enable_versions(leader)
    monkeypatch.setattr(leader.node.reserve, "has_free", lambda size: is_full and size < 100 * VALUE)
    leader.node.reserve.whole = not is_full
    error = expect(Error, leader.request(write(CHUNK), token=USER))
    assert error.reason == reasons.NO_SPACE_TO_DELETE
    leader.write_all(SetHistory(enabled=False), CHUNK, token=ROOT)


def test_smaller_step_records_its_author(leader: RequestHarness) -> None:
    enable_versions(leader)
    leader.write_all(SetHistory(enabled=False), token=ROOT)
    step = send_chunk(leader, 1)
    versions = result_of(leader.node.machine, m.KeyVersions, m.ListVersions(recurse=True, index=step.index)).versions
    assert (step.ok, {version.accessor for version in versions}) == (False, {"user"})


def add_sessions(server: RequestHarness, sizes: dict[str, int]) -> None:
    """Create sessions with a TTL of 10 s. Each holds a key of its own name, and needs twice its size to expire."""
    for name, size in sizes.items():
        session = c.CreateSession(name, "", ttl_ms=10_000, behavior="delete", node_checks=())
        server.write_all(session, c.KvPut(name, bytes(size), acquire=name), token=ROOT)


def test_expiry_that_does_not_fit_waits_and_delays_no_other(
    leader: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_room(monkeypatch, 1.5, 1.5)
    machine, metrics = leader.node.machine, leader.node.observed
    add_sessions(leader, {f"large{number}": VALUE for number in range(100)} | {"together": VALUE // 2})
    leader.advance(2.0)
    add_sessions(leader, {"later": VALUE // 2})
    for session, seconds in (("together", 8.3), ("later", 2.0)):
        leader.advance(seconds)
        assert machine.has_session("large0")
        assert (machine.has_session(session), metrics.expiries_postponed) == (False, 100)
    assert code(leader.request(RenewSession("large0"), token=ROOT)) == "not-found"
    leader.write_all(c.KvDelete("large0"), c.KvDelete("large1"), c.DestroySession("large1"), token=ROOT)
    run_until(leader, lambda: metrics.expiries_postponed == 98)
    leader.depose()
    leader.advance(0.1)
    assert (machine.has_session("large0"), metrics.expiries_postponed) == (False, 0)


def test_expiries_in_flight_share_the_space(leader: RequestHarness) -> None:
    add_sessions(leader, dict.fromkeys("abc", 2 * VALUE))
    leader.advance(9.99)
    before, leader.peers_respond = leader.last_index, False
    leader.advance(0.1)
    assert leader.last_index == before + 1
    leader.peers_respond = True
    leader.advance(0.3)
    assert not any(map(leader.node.machine.has_session, "abc"))
    assert leader.last_index >= before + 3


def test_small_session_expires_without_any_space(leader: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    add_sessions(leader, {"lock": 100})
    set_room(monkeypatch, -1, -1)
    leader.advance(10.3)
    assert not leader.node.machine.has_session("lock")


def report_rooms(server: RequestHarness, monkeypatch: pytest.MonkeyPatch, rooms: list[int | None]) -> None:
    """Give the leader ample space, and let its followers report `rooms`. Any further follower is down."""
    receive, by_peer = server.node.receive, dict(zip(server.peers, rooms, strict=False))

    def receive_with_room(message: RaftMessage, now: float) -> None:
        if message.sender in by_peer:
            if isinstance(message, HeartbeatResponse):
                message = msgspec.structs.replace(message, room=by_peer[message.sender])
            receive(message, now)

    monkeypatch.setattr(server.node, "receive", receive_with_room)
    monkeypatch.setattr(server.node.reserve, "has_free", lambda size: True)
    set_room(monkeypatch, 1000, 1000)
    server.advance(1.0)


@pytest.mark.parametrize(
    ("rooms", "expires"),
    [([0, 0], False), ([0], False), ([0, 3 * VALUE], True), ([3 * VALUE], True), ([0, None], True)],
)
def test_expiry_must_fit_on_a_quorum(
    leader: RequestHarness, monkeypatch: pytest.MonkeyPatch, rooms: list[int | None], expires: bool
) -> None:
    add_sessions(leader, {"large": VALUE})
    report_rooms(leader, monkeypatch, rooms)
    leader.advance(10.0)
    assert leader.node.machine.has_session("large") != expires


def test_followers_with_little_space_shorten_steps_and_refuse_nothing(
    leader: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    report_rooms(leader, monkeypatch, [3 * VALUE] * 2)
    assert not send_chunk(leader, 1).ok
    assert keys(leader) == KEYS[1:]
    leader.write_all(delete_range(0, 8), token=ROOT)
    assert not keys(leader)


def test_tree_that_fits_only_on_the_leader_is_deleted_in_steps(
    leader: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader.write_all(*(c.KvPut(f"mine/k/{number}", b"") for number in range(600)), token=ROOT)
    report_rooms(leader, monkeypatch, [3 * VALUE] * 2)
    assert not send_chunk(leader, 1).ok


@pytest.fixture
def large_session(leader: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> RequestHarness:
    """Return the leader at the moment when the task for the due session `large` has begun, which has two keys."""
    monkeypatch.setattr(deletion_space, "_MAX_INLINE_KEYS", 1)
    add_sessions(leader, {"large": VALUE, "small": 100})
    leader.write_all(c.KvPut("second", bytes(VALUE), acquire="large"), token=ROOT)
    leader.budget.query = 0
    with monkeypatch.context() as stalled:
        stalled.setattr(type(leader.node.queries), "is_busy", False)
        leader.advance(10.3)
        assert (leader.node.machine.has_session("large"), leader.node.machine.has_session("small")) == (True, False)
        assert code(leader.request(RenewSession("large"), token=ROOT)) == "not-found"
    return leader


@pytest.mark.parametrize(("room", "fits"), [(5.9, True), (1.5, False)])
def test_large_session_expires_after_its_estimate_if_it_fits(
    large_session: RequestHarness, monkeypatch: pytest.MonkeyPatch, room: float, fits: bool
) -> None:
    set_room(monkeypatch, room, room)
    large_session.advance(0.3)
    assert (large_session.node.machine.has_session("large"), large_session.metrics.expiries_postponed) == (
        (False, 0) if fits else (True, 1)
    )
    set_room(monkeypatch, 5.9, 5.9)
    run_until(large_session, lambda: not large_session.node.machine.has_session("large"), 3)


def test_keys_that_a_session_gains_after_its_estimate_count(large_session: RequestHarness) -> None:
    large_session.run()
    large_session.write_all(*(c.KvPut(key, bytes(VALUE), acquire="large") for key in "abcd"), token=ROOT)
    large_session.advance(0.2)
    assert large_session.metrics.expiries_postponed == 1


def test_failed_estimate_postpones_the_expiry(large_session: RequestHarness) -> None:
    large_session.node.queries.close()
    large_session.advance(0.2)
    assert large_session.metrics.expiries_postponed == 1
    run_until(large_session, lambda: not large_session.node.machine.has_session("large"), 3)
