"""The leader dates puts with a TTL, and deletes their keys on time."""

from collections.abc import Callable, Iterable
from itertools import batched, count

import msgspec
import pytest

from coordd.access.authorizer import ALLOW_ALL
from coordd.messages import command as c
from coordd.messages.entry import COMMAND, decode_command
from coordd.messages.keyspace import SetHistory
from coordd.messages.peer import HeartbeatResponse, RaftMessage
from coordd.messages.query import Keys, KvGet, KvList, KvPairs
from coordd.raft.output import ProposalAnswer, Refusal
from coordd.server.consensus.disk_space import Room
from coordd.server.requests import deletion_space
from coordd.server.rpc.replies import Waiter
from tests.support.server import harness
from tests.support.server.builders import expect, write
from tests.support.server.harness import RequestHarness, code
from tests.support.state.harness import result_of

HOUR, DAY = 3_600, 86_400
PUT_OF_0_8 = bytes.fromhex("98a26b70a161c4013100c0c0c0c0")
"""`KvPut("a", b"1")`, as release 0.8.0 encodes it."""


@pytest.fixture
def leader(server: RequestHarness, peers_ahead: dict[str, float]) -> RequestHarness:
    server.write_all(c.KvPut("permanent", b""))
    return server


@pytest.fixture
def peers_ahead(server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> dict[str, float]:
    """Let the wall clocks run. The result says by how many seconds each peer's clock is ahead of the leader's."""
    ahead, respond, advance = dict.fromkeys(server.peers, 0.0), harness.agreeing_response, server.advance

    def response_with_time(message: RaftMessage) -> RaftMessage | None:
        response = respond(message)
        if isinstance(response, HeartbeatResponse):
            return msgspec.structs.replace(response, wall=server.wall + ahead[response.sender])
        return response

    def advance_both(seconds: float) -> None:
        for _ in range(round(seconds / 0.05)):
            server.wall += 0.05
            advance(0.05)

    monkeypatch.setattr(harness, "agreeing_response", response_with_time)
    monkeypatch.setattr(server, "advance", advance_both)
    return ahead


def put(key: str, seconds: float, value: bytes = b"", expires_at: int = 0) -> c.KvPut:
    return c.KvPut(key, value, ttl_ms=round(seconds * 1000), expires_at=expires_at)


def in_transaction(command: c.KvPut) -> c.Transaction:
    return c.Transaction((c.Step(change=c.KvDelete("other")), c.Step(change=command)))


either_form = pytest.mark.parametrize("form", [lambda command: command, in_transaction], ids=["put", "transaction"])
Form = Callable[[c.KvPut], c.Command]


def keys(server: RequestHarness) -> tuple[str, ...]:
    return result_of(server.node.machine, Keys, KvList("k", keys_only=True)).keys


def date(server: RequestHarness, key: str = "k") -> float:
    pairs = expect(KvPairs, server.node.machine.query(KvGet(key, with_expiry=True), ALLOW_ALL).value)
    assert pairs.pairs
    return (pairs.expires_at or 0) / 1e9


def logged(server: RequestHarness, after: int) -> list[bytes]:
    """Return the commands in the log after an index."""
    _, entries = server.store.read(after + 1, 1 << 24) or (0, None)
    return [bytes(decode_command(entry)[1]) for entry in (entries.entries if entries else ()) if entry[0] == COMMAND]


def chunk_sizes(server: RequestHarness, after: int) -> list[int]:
    commands = map(c.command_decoder.decode, logged(server, after))
    return [len(command.keys) for command in commands if isinstance(command, c.ExpireKeys)]


def write_many(server: RequestHarness, number: int, value: bytes = b"") -> None:
    """Write keys with one deadline, a second from now."""
    for first in range(0, number, 100):
        puts = (put(f"k{each:04}", 1, value) for each in range(first, min(number, first + 100)))
        server.write_all(c.Transaction(tuple(c.Step(change=each) for each in puts)))


def restart(server: RequestHarness, downtime: float) -> None:
    server.restart()
    server.wall += downtime
    server.become_leader()


def step_own_clock(server: RequestHarness, peers_ahead: dict[str, float], seconds: float) -> None:
    server.wall += seconds
    for peer in peers_ahead:
        peers_ahead[peer] -= seconds


def assert_expires_in(server: RequestHarness, seconds: float, late: float = 0.5) -> None:
    server.advance(seconds - 0.05)
    assert "k" in keys(server), "early"
    server.advance(late)
    assert "k" not in keys(server), "late"


# --- writes -----------------------------------------------------------------------------------------------------------


@either_form
def test_key_expires_on_time(leader: RequestHarness, form: Form) -> None:
    leader.write_all(form(put("k", 5)))
    assert_expires_in(leader, 5)
    assert date(leader, "permanent") == 0


@either_form
@pytest.mark.parametrize("expires_at", [1, -1, 2**63 - 1])
def test_leader_overrides_the_clients_date(leader: RequestHarness, form: Form, expires_at: int) -> None:
    leader.write_all(form(put("k", 5, expires_at=expires_at)))
    assert date(leader) == pytest.approx(leader.wall + 5, abs=0.1)
    before = leader.last_index
    leader.write_all(form(put("k", 0, expires_at=expires_at)))
    assert logged(leader, before) == [c.encode(form(c.KvPut("k", b"")))]


def test_only_plain_puts_take_the_fast_path(server: RequestHarness) -> None:
    assert c.encode(c.KvPut("a", b"1")) == PUT_OF_0_8
    array16 = b"\xdc\x00\x0a" + c.encode(put("k", 5, expires_at=1))[1:]
    others = [*map(c.encode, (put("k", 5), put("k", 0, expires_at=1), put("k", 5, expires_at=1))), array16]
    admit = server.clients.writes._admit_ordinary
    assert [admit("", [(c.command_decoder.decode(raw), raw)]) for raw in (PUT_OF_0_8, *others)] == [1, 0, 0, 0, 0]


@either_form
def test_ttl_is_from_a_second_to_366_days(leader: RequestHarness, form: Form) -> None:
    for ttl_ms in (-1, 999, 366 * DAY * 1000 + 1, 2**63 - 1):
        assert code(leader.request(write(form(c.KvPut("k", b"", ttl_ms=ttl_ms))))) == "invalid"
    assert not keys(leader)
    leader.write_all(form(put("k", 1)), form(put("k", 366 * DAY)))


@pytest.mark.parametrize("ttl", [2, 0])
def test_write_in_flight_wins_over_an_expiry(leader: RequestHarness, ttl: int) -> None:
    leader.write_all(put("k", 2))
    leader.advance(1.9)
    before, leader.peers_respond = leader.last_index, False
    renewal = leader.write(put("k", ttl))
    leader.advance(0.25)
    leader.peers_respond = True
    leader.advance(1.5)
    assert (leader.codes(renewal), chunk_sizes(leader, before), keys(leader)) == (["Written"], [1], ("k",))
    leader.advance(1)
    assert keys(leader) == (() if ttl else ("k",))


# --- clocks -----------------------------------------------------------------------------------------------------------


def test_ttl_continues_after_an_election(leader: RequestHarness) -> None:
    leader.write_all(put("k", 8))
    leader.advance(4)
    leader.write_all(c.KvPut("other", b""))
    restart(leader, 0)
    leader.advance(0.5)
    assert keys(leader)
    leader.advance(4)
    assert not keys(leader)


@pytest.mark.slow
def test_key_expires_a_minute_after_a_long_downtime(leader: RequestHarness) -> None:
    leader.write_all(put("k", HOUR), put("kept", DAY))
    restart(leader, 2 * HOUR)
    leader.advance(61)
    assert keys(leader) == ("kept",)


@pytest.mark.slow
def test_key_is_not_early_while_the_replicated_time_catches_up(leader: RequestHarness) -> None:
    leader.wall += 30
    leader.write_all(put("k", 30))
    assert_expires_in(leader, 30)


@pytest.mark.slow
@pytest.mark.parametrize(("ahead", "wait"), [(30, 0), (60.8, 0), (60.8, 61), (3 * DAY, 0), (3 * DAY, 61)])
def test_replicated_time_ahead_of_the_clocks_ends_no_key_early(leader: RequestHarness, ahead: float, wait: int) -> None:
    """The replicated time loses 10 ms a second, so 60.8 s become less than a minute while the key lives."""
    leader.wall -= ahead
    leader.advance(wait + 0.2)
    leader.write_all(put("k", 25))
    assert 24.9 < date(leader) - leader.wall < 25 + 60.1, "a restore keeps only the date"
    assert_expires_in(leader, 25, late=0.8)


@pytest.mark.slow
@pytest.mark.parametrize("offset", [-3 * DAY, 0, 3 * DAY])
@pytest.mark.parametrize("is_peer_down", [False, True])
def test_leaders_clock_alone_ends_no_key(
    leader: RequestHarness, peers_ahead: dict[str, float], offset: int, is_peer_down: bool
) -> None:
    leader.wall += offset
    leader.advance(61 if offset else 1)
    leader.write_all(put("k", 600))
    leader.links.unreachable = set(leader.peers[:is_peer_down])
    step_own_clock(leader, peers_ahead, HOUR)
    leader.advance(63 if is_peer_down else 3)
    assert keys(leader)


def test_date_follows_the_majority_right_after_the_leaders_clock_is_set_back(
    leader: RequestHarness, peers_ahead: dict[str, float]
) -> None:
    leader.wall += DAY
    leader.advance(1)
    true_time = leader.wall
    step_own_clock(leader, peers_ahead, -HOUR)
    leader.write_all(put("k", 600))
    assert date(leader) == pytest.approx(true_time + 600, abs=1)


def test_date_follows_the_later_clock_if_only_two_servers_run(
    leader: RequestHarness, peers_ahead: dict[str, float]
) -> None:
    true_time = leader.wall + DAY
    step_own_clock(leader, peers_ahead, -HOUR)
    leader.restart()
    leader.links.unreachable = {leader.peers[0]}
    leader.wall += DAY
    leader.become_leader()
    leader.write_all(put("k", 600))
    assert date(leader) >= true_time + 599


# --- pacing -----------------------------------------------------------------------------------------------------------


def test_chunks_follow_each_other_without_waiting_for_a_tick(leader: RequestHarness) -> None:
    write_many(leader, 1000)
    before = leader.last_index
    leader.advance(1.05)
    assert (keys(leader), chunk_sizes(leader, before)) == ((), [256, 256, 256, 232])


def commit_round(server: RequestHarness, commands: Iterable[c.Command]) -> None:
    """Send commands, and let 100 ms pass with one round trip to the followers."""
    for command in commands:
        server.enqueue(write(command))
    server.now, server.wall = server.now + 0.1, server.wall + 0.1
    server.peers_respond, server.loop._tick_at = False, server.now
    server.run()
    server.peers_respond = True
    server.deliver_peer_responses()
    server.run_once()


@pytest.mark.slow
@pytest.mark.parametrize(("size", "per_round"), [(0, 600), (100_000, 20)], ids=["many keys", "large values"])
def test_expiry_keeps_up_with_batched_writes(leader: RequestHarness, size: int, per_round: int) -> None:
    names, stored = count(), []
    for _ in range(36):
        puts = (put(f"k{next(names)}", 1, bytes(size)) for _ in range(per_round))
        steps = batched((c.Step(change=each) for each in puts), per_round // 5, strict=True)
        commit_round(leader, map(c.Transaction, steps))
        stored.append(leader.node.machine.expiring_keys)
    assert stored[3] >= 2 * per_round, "the writes are accepted"
    assert stored[-1] <= max(stored[:24]), stored


def test_earlier_writes_do_not_enlarge_the_first_round_of_a_mass_expiry(leader: RequestHarness) -> None:
    leader.write_all(put("k-early", 1))
    leader.advance(1.3)
    write_many(leader, 1000)
    leader.advance(0.9)
    stored = []
    for _ in range(8):
        commit_round(leader, ())
        stored.append(leader.node.machine.expiring_keys)
    assert sorted(set(stored)) == [0, 232, 488, 744, 1000]


def limit_space(server: RequestHarness, monkeypatch: pytest.MonkeyPatch, room: int) -> None:
    monkeypatch.setattr(server.node.reserve, "has_free", lambda size: False)
    monkeypatch.setattr(deletion_space, "room_to_apply", lambda reserve, machine: Room(room, room))


def test_chunk_that_does_not_fit_is_halved(leader: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    leader.write_all(SetHistory())
    write_many(leader, 16, bytes(50_000))
    before = leader.last_index
    limit_space(leader, monkeypatch, 295_000)
    leader.advance(2)
    assert not keys(leader)
    assert 1 < max(chunk_sizes(leader, before)) <= 5


def test_key_that_does_not_fit_is_overdue_and_delays_no_others(
    leader: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader.write_all(SetHistory(), put("k-large", 1, bytes(400_000)))
    write_many(leader, 20)
    leader.write_all(put("k", 3))
    limit_space(leader, monkeypatch, 100_000)
    assert_expires_in(leader, 3)
    assert (keys(leader), leader.metrics.overdue_keys) == (("k-large",), 0)
    leader.advance(4)
    assert leader.metrics.overdue_keys == 1
    limit_space(leader, monkeypatch, 1 << 30)
    leader.advance(0.3)
    assert (keys(leader), leader.metrics.overdue_keys) == ((), 0)


def test_follower_reports_no_overdue_keys(leader: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    leader.write_all(SetHistory(), put("k", 1, bytes(400_000)))
    limit_space(leader, monkeypatch, 0)
    leader.advance(7.5)
    assert leader.metrics.overdue_keys == 1
    leader.depose()
    leader.advance(0.1)
    assert leader.metrics.overdue_keys == 0


def test_unfinished_pass_ends_with_the_last_key(leader: RequestHarness) -> None:
    """Otherwise its date would apply to later keys, although the clocks were corrected."""
    leader.write_all(put("k", 600))
    expiry, machine = leader.duties.key_expiry, leader.node.machine
    (command,) = expiry.tick(machine, int((leader.wall + DAY) * 1e9), 0, leader.now)
    expiry.refused(command)
    leader.write_all(c.KvDelete("k"))
    leader.advance(0.1)
    leader.write_all(put("k", 700))
    leader.advance(0.1)
    assert keys(leader)


@pytest.mark.parametrize("number", [1, 300])
def test_expiry_continues_after_refused_batches(
    leader: RequestHarness, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    write_many(leader, number)
    attempts, propose = count(), leader.node.propose

    def refuse_ten(entries: list[bytes], now: float) -> ProposalAnswer:
        return Refusal.BUSY if next(attempts) < 10 else propose(entries, now)

    monkeypatch.setattr(leader.node, "propose", refuse_ten)
    leader.advance(3)
    assert next(attempts) > 10
    assert not keys(leader)


def test_expiry_continues_after_writes_were_dropped_from_its_batch(leader: RequestHarness) -> None:
    leader.write_all(put("k1", 1), put("k2", 2))
    leader.advance(1)
    late = Waiter(b"c", 999, leader.now)
    leader.clients.writes.propose_for(c.KvPut("dropped", b""), late, leader.now)
    leader.now += 0.05
    leader.clients.tick(leader.now)
    leader.run()
    assert (leader.codes(999), keys(leader)) == (["timed-out"], ("k2",))
    leader.advance(1.2)
    assert not keys(leader)


def test_leader_without_such_keys_runs_no_query_for_them(leader: RequestHarness) -> None:
    statements: list[str] = []
    leader.node.machine._rows.connection.set_trace_callback(statements.append)
    leader.write_all(put("k", 1))
    leader.advance(1.5)
    assert [sql for sql in statements if "key_expiries" in sql]
    statements.clear()
    leader.write_all(c.KvPut("k", b""), c.KvDelete("k"))
    leader.advance(2)
    assert not [sql for sql in statements if "key_expiries" in sql]
