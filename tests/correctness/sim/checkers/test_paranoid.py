"""Tests that each check of a paranoid run detects its violation, and that a run feeds all of the checks."""

from collections import defaultdict
from collections.abc import Callable
from functools import partial
from itertools import count

import msgspec
import pytest

from coordd.messages.client import (
    PROTOCOL_VERSION,
    Body,
    Read,
    ReadResult,
    Renewed,
    RenewSession,
    ReplyBody,
    Request,
    Subscribe,
    View,
    Write,
    Written,
)
from coordd.messages.command import (
    Command,
    CreateSession,
    Done,
    ExpireSessions,
    Fence,
    KvPut,
    LockAcquire,
    RegisterClient,
    encode,
)
from coordd.messages.entry import CommandHeader, encode_command
from coordd.messages.query import KvGet, KvList, KvPair, KvPairs, Locks
from coordd.raft.flow_control import Window
from coordd.raft.output import Role
from coordd.raft.progress import Progress
from coordd.state.dedup import Clients
from coordd.state.keys import kv
from coordd.types import Configuration, HardState, Member, ServerId
from tests.correctness.sim.checkers.core_view import CoreView
from tests.correctness.sim.checkers.global_invariants import check_followers, check_logs
from tests.correctness.sim.checkers.ledger import Ledger, Record, TermLog
from tests.correctness.sim.checkers.post_run import Claim, Facts, OnDisk, check_facts, check_quorum_caught_up
from tests.correctness.sim.checkers.replay import ALL_LOCKS, Replay
from tests.correctness.sim.checkers.responses import ResponseChecker
from tests.correctness.sim.checkers.violation import Violation
from tests.correctness.sim.simulation import Simulation, memory_directory
from tests.correctness.sim.virtual.environment import Options
from tests.correctness.sim.virtual.server import ClientReply, ClientRequest

NAMES = A, B, C, D = [ServerId(name) for name in ("a", "b", "c", "d")]


def configuration(*voters: ServerId) -> Configuration:
    return Configuration("c" * 32, "sim", tuple(Member(name, name, name, name, voter=True) for name in voters))


@pytest.fixture
def ledger() -> Ledger:
    """Return a ledger of three servers that have committed entries 1 and 2 of term 1."""
    ledger = Ledger(committed=[0, 1, 1], committed_in=[0, 1, 1])
    ledger.entries = {(1, 1): (0, b"\2"), (2, 1): (1, b"\0"), (3, 1): (1, b"\2"), (4, 1): (1, b"\2")}
    ledger.configurations[1, 1] = configuration(A, B, C)
    for name in (A, B, C):
        submitted, durable = TermLog(0, 0, [1, 1]), TermLog(0, 0, [1, 1])
        ledger.records[name] = Record(name, submitted=submitted, durable=durable, hard=HardState(1), up=True, term=1)
    return ledger


# --- after each step ------------------------------------------------------------------------------------------------------


def leader(match: int, following: int) -> dict[ServerId, CoreView]:
    peer = Progress(B, session=1, next=following, contact=0.0, window=Window(2, 64, 1 << 20, 1 << 10), match=match)
    return {A: CoreView(Role.LEADER, 1, A, 2, 2, 2, [peer])}


def test_match_index_must_agree_with_the_followers_disk(ledger: Ledger) -> None:
    check_followers(ledger, leader(2, 3))
    with pytest.raises(Violation, match="16: match is not below next"):
        check_followers(ledger, leader(2, 2))
    ledger.records[B].durable = TermLog(0, 0, [1, 9])
    with pytest.raises(Violation, match="16: match of another entry"):
        check_followers(ledger, leader(2, 3))
    ledger.records[B].durable = TermLog(0, 0, [1])
    with pytest.raises(Violation, match="16: match beyond a disk"):
        check_followers(ledger, leader(2, 3))
    ledger.records[B].hard = HardState(2)
    check_followers(ledger, leader(2, 3))


def test_durable_index_must_not_exceed_the_disk(ledger: Ledger) -> None:
    ledger.records[A].durable = TermLog(0, 0, [1])
    with pytest.raises(Violation, match="invariant 9"):
        check_followers(ledger, leader(1, 2))


def test_no_log_has_two_uncommitted_configurations(ledger: Ledger) -> None:
    ledger.configurations[3, 1] = ledger.configurations[4, 1] = configuration(A, B, C, D)
    ledger.records[A].submitted = TermLog(0, 0, [1, 1, 1])
    check_logs(ledger)
    ledger.records[A].submitted = TermLog(0, 0, [1, 1, 1, 1])
    with pytest.raises(Violation, match="10: two uncommitted"):
        check_logs(ledger)


# --- servers, after the run ---


@pytest.fixture
def replay() -> Replay:
    return Replay([], [])


def test_adjacent_configurations_must_have_intersecting_quorums(ledger: Ledger, replay: Replay) -> None:
    ledger.configurations[3, 1] = configuration(A, B, C, D)
    check_facts(Facts(), ledger, replay)
    ledger.configurations[4, 1] = msgspec.structs.replace(configuration(D), outgoing=(A, B, C))
    check_facts(Facts(), ledger, replay)
    ledger.configurations[4, 1] = configuration(C, D)
    check_facts(Facts(), ledger, replay)
    ledger.configurations[4, 1] = configuration(D)
    with pytest.raises(Violation, match="10: quorums"):
        check_facts(Facts(), ledger, replay)
    ledger.configurations[4, 1] = configuration()
    with pytest.raises(Violation, match="10: a configuration without voters"):
        check_facts(Facts(), ledger, replay)


@pytest.mark.parametrize(
    ("held", "violation"),
    [
        ([(1, B), (2, None), (2, C)], ""),
        ([(2, B), (1, B)], "7: a durable term decreased"),
        ([(2, B), (2, C)], "7: a durable vote was changed"),
        ([(2, B), (2, None)], "7: a durable vote was changed"),
    ],
)
def test_durable_term_never_decreases_and_has_one_vote(
    held: list[tuple[int, ServerId | None]], violation: str, ledger: Ledger, replay: Replay
) -> None:
    facts = Facts()
    facts.disks[A] = [OnDisk(0, None, (0, 0)), *(OnDisk(term, vote, (1, 2)) for term, vote in held)]
    for term, vote in held:
        facts.campaigns[vote or A, term, A] = [(1, 2)]
    expect(violation, lambda: check_facts(facts, ledger, replay))


@pytest.mark.parametrize(
    ("requests", "violation"),
    [([(1, 2)], ""), ([(2, 1)], ""), ([(1, 1)], "11: a vote for an older log"), ([], "11: a vote for an older log")],
)
def test_votes_go_only_to_candidates_with_an_up_to_date_log(
    requests: list[tuple[int, int]], violation: str, ledger: Ledger, replay: Replay
) -> None:
    facts = Facts()
    facts.disks[A] = [OnDisk(1, None, (1, 2)), OnDisk(2, B, (1, 2)), OnDisk(2, B, (2, 3))]
    facts.campaigns[B, 2, A] = requests
    expect(violation, lambda: check_facts(facts, ledger, replay))


@pytest.mark.parametrize(
    ("claim", "true"),
    [
        (Claim(2, 2, vote=B), True),
        (Claim(1, 2, vote=B), False),
        (Claim(3, 1, vote=B), False),
        (Claim(3, 2, last=3), True),
        (Claim(2, 2, last=3), False),
        (Claim(3, 3, last=3), False),
    ],
)
def test_message_must_claim_only_durable_state(claim: Claim, true: bool, ledger: Ledger, replay: Replay) -> None:
    facts = Facts(claims=defaultdict(list, {A: [claim]}))
    facts.disks[A] = [OnDisk(1, None, (1, 2)), OnDisk(2, B, (1, 2)), OnDisk(2, B, (2, 3))]
    facts.campaigns[B, 2, A] = [(1, 2)]
    expect("" if true else "9: a message claims", lambda: check_facts(facts, ledger, replay))


def test_term_commit_and_applied_index_never_decrease(ledger: Ledger, replay: Replay) -> None:
    check_facts(
        Facts(incarnations={A: [[(1, 0), (1, 2), (2, 2)], [(2, 0)]]}, states={A: [[0, 1, 2], [1, 2]]}), ledger, replay
    )
    for incarnation in [(2, 0), (1, 0)], [(1, 2), (2, 1)]:
        with pytest.raises(Violation, match="invariant 7"):
            check_facts(Facts(incarnations={A: [incarnation]}), ledger, replay)
    with pytest.raises(Violation, match="7: an applied index decreased"):
        check_facts(Facts(states={A: [[0, 2, 1]]}), ledger, replay)


def test_rows_must_match_the_replay(ledger: Ledger) -> None:
    replay = Replay([log_entry(KvPut("k", b"1"))], [])
    check_facts(Facts(rows=[(A, 1, replay.digest(1))]), ledger, replay)
    with pytest.raises(Violation, match="invariant 4"):
        check_facts(Facts(rows=[(A, 1, replay.digest(1) + 1)]), ledger, replay)


def test_quorum_must_apply_the_last_write(ledger: Ledger) -> None:
    facts = Facts(states={A: [[0, 2]], B: [[0, 1, 2]], C: [[0, 1]]})
    check_quorum_caught_up(facts, ledger, 2)
    facts.states[B].append([0])
    with pytest.raises(Violation, match="17: most voters"):
        check_quorum_caught_up(facts, ledger, 2)


# --- the replayed log ---


def log_entry(command: Command, client: int = 0, number: int = 0) -> tuple[int, bytes]:
    return 1, encode_command(CommandHeader(1, client, number, number and 1), encode(command))


def test_deduplicated_write_takes_effect_once(monkeypatch: pytest.MonkeyPatch) -> None:
    put = log_entry(KvPut("k", b"1"), client=1, number=1)
    log = [log_entry(RegisterClient("c")), put, put]
    Replay(log, []).verify()
    monkeypatch.setattr(Clients, "known_result", lambda self, header: None)
    with pytest.raises(Violation, match="13: a write took effect twice"):
        Replay(log, []).verify()


LOCKED = [
    log_entry(CreateSession("s", "", ttl_ms=10_000, lock_delay_ms=0, node_checks=())),
    log_entry(LockAcquire("l", "s", 0)),
    log_entry(KvPut("k", b"1", fence=Fence("l", 2))),
    log_entry(KvPut("k", b"2", fence=Fence("l", 1))),
]


@pytest.mark.parametrize(("holder", "token"), [("s", 1), ("other", 2)])
def test_grant_must_have_a_higher_token(holder: str, token: int) -> None:
    replay = Replay(LOCKED, [])
    replay.verify()
    value = replay.answers[ALL_LOCKS][4].value
    assert isinstance(value, Locks)
    again = msgspec.structs.replace(value.locks[0], holder=holder, token=token)
    replay.answers[ALL_LOCKS].append(replay.answers[ALL_LOCKS][4]._replace(value=Locks((again,))))
    with pytest.raises(Violation, match="14: a grant without a newer token"):
        replay.verify()


def test_replayed_results_must_equal_the_models(monkeypatch: pytest.MonkeyPatch) -> None:
    log = [*LOCKED, log_entry(KvPut("k", b"3", cas=3))]
    Replay(log, []).verify()
    monkeypatch.setattr(kv, "_lock_terms", lambda rows, command, old: None)
    with pytest.raises(Violation, match="14: a result differs from the model's"):
        Replay(log, []).verify()


def test_fenced_write_must_have_the_current_token(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kv, "_check_fence", lambda rows, fence: None)
    with pytest.raises(Violation, match="14: a fenced write with a stale token"):
        Replay(LOCKED, []).verify()


# --- responses ---

ONE, TWO = KvPut("k", b"1"), KvPut("k", b"2")


def record_exchange(body: Body, *replies: ReplyBody) -> ResponseChecker:
    """Record a request at 10 s and commit index 2, and its replies at intervals of one second."""
    time = count(10.0)
    response_checker = ResponseChecker(lambda: next(time), lambda: 2)
    response_checker.on_send("c", "s", ClientRequest("c", Request(PROTOCOL_VERSION, 1, "", 0, body)))
    for reply in replies:
        response_checker.on_send("s", "c", ClientReply(1, reply, "s", 0.0))
    return response_checker


def check_of_exchange(body: Body, *replies: ReplyBody) -> Callable[[], None]:
    """Return a check of the replies against a log whose entries were committed at 1 s and 2 s."""
    response_checker = record_exchange(body, *replies)
    replay = Replay([log_entry(ONE), log_entry(TWO)], response_checker.queries)
    return lambda: response_checker.verify(replay, [0.0, 1.0, 2.0])


def pairs(index: int) -> KvPairs:
    return KvPairs((KvPair("k", str(index).encode(), 0, 1, index, 0, index),) if index else ())


@pytest.mark.parametrize(
    ("result", "violation"),
    [
        (Done(2, version=2), ""),
        (Done(2, version=1), "13: a client received a wrong result"),
        (Done(1, version=1), "13: a client received the result of another write"),
    ],
)
def test_client_gets_the_result_of_its_own_write(result: Done, violation: str) -> None:
    expect(violation, check_of_exchange(Write(msgspec.Raw(encode(TWO))), Written(result)))


@pytest.mark.parametrize(
    ("read", "shown", "age_ms", "violation"),
    [
        (Read(KvGet("k")), 2, 0, ""),
        (Read(KvGet("k")), 1, 0, "12: a read returned a value that was not current"),
        (Read(KvGet("k"), "stale"), 1, -1, ""),
        (Read(KvGet("k"), "stale"), 1, 9500, ""),
        (Read(KvGet("k"), "stale"), 1, 5000, "12: a read returned a value that was not current"),
    ],
)
def test_read_must_respect_its_consistency_level(read: Read, shown: int, age_ms: int, violation: str) -> None:
    expect(violation, check_of_exchange(read, ReadResult(shown, pairs(shown), age_ms)))


@pytest.mark.parametrize(
    ("views", "violation"),
    [
        ([(1, 0, 1), (2, 1, 2)], ""),
        ([(1, 0, 1), (2, 0, 2)], "15: a gap between views"),
        ([(2, 0, 2), (1, 2, 1)], "15: a view that is not newer"),
        ([(2, 0, 1)], "15: a view differs from the state"),
    ],
)
def test_views_must_be_consecutive_and_match_their_index(views: list[tuple[int, int, int]], violation: str) -> None:
    replies = [View(1, index, previous, pairs(shown)) for index, previous, shown in views]
    expect(violation, check_of_exchange(Subscribe(1, KvList("k"), 8), *replies))


def test_last_view_must_show_the_final_state() -> None:
    for shown in (1, 2):
        response_checker = record_exchange(Subscribe(1, KvList("k"), 8), View(1, shown, 0, pairs(shown)))
        replay = Replay([log_entry(ONE), log_entry(TWO)], response_checker.queries)
        expect(
            "15: the last view is outdated" if shown == 1 else "", partial(response_checker.check_last_views, replay)
        )


@pytest.mark.parametrize(("renewed", "until"), [((), 11.0), ((Renewed(10_000),), 20.0)])
def test_session_lives_for_its_ttl_after_creation_or_renewal(renewed: tuple[Renewed, ...], until: float) -> None:
    """In seeds 47 and 50, a duplicate of the creating write wrongly counted as a renewal."""
    create = log_entry(CreateSession("s", "", ttl_ms=10_000, lock_delay_ms=0, node_checks=()), client=1, number=1)
    log = [log_entry(RegisterClient("c")), create, create, log_entry(ExpireSessions(1, (("s", 2),)))]
    replay = Replay(log, [])
    replay.verify()
    response_checker = record_exchange(RenewSession("s"), *renewed)
    response_checker.verify(replay, [0.0, 1.0, 1.0, 9.0, until])
    with pytest.raises(Violation, match="14: a session expired early"):
        response_checker.verify(replay, [0.0, 1.0, 1.0, 9.0, until - 1.0])


def test_all_requests_are_answered_in_time_after_healing() -> None:
    time = count(10.0)
    response_checker = ResponseChecker(lambda: next(time), lambda: 2)
    with pytest.raises(Violation, match="17: no write succeeds"):
        response_checker.check_liveness(["c"], 10.0, 20.0)
    response_checker.on_send(
        "c", "s", ClientRequest("c", Request(PROTOCOL_VERSION, 1, "", 0, Write(msgspec.Raw(encode(TWO)))))
    )
    response_checker.on_send("s", "c", ClientReply(1, Written(Done(2)), "s", 0.0))
    with pytest.raises(Violation, match="17: a client cannot read"):
        response_checker.check_liveness(["c"], 10.0, 20.0)
    response_checker.on_send("c", "s", ClientRequest("c", Request(PROTOCOL_VERSION, 2, "", 0, Read(KvGet("k")))))
    response_checker.on_send("s", "c", ClientReply(2, ReadResult(2, pairs(2)), "s", 0.0))
    assert response_checker.check_liveness(["c"], 10.0, 20.0) == 2
    with pytest.raises(Violation, match="17: a client cannot read"):
        response_checker.check_liveness(["c"], 10.0, 2.0)


# --- in a run -------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_run_reports_everything_to_its_checker() -> None:
    with memory_directory() as directory:
        sim = Simulation(Options(8, seconds=5, paranoid=True), directory)  # a seed with a watcher
        sim.run()
        sim.close()
    checker = sim._paranoid
    assert checker is not None
    facts = checker.facts
    assert all((facts.disks, facts.campaigns, facts.incarnations, facts.states, facts.rows))
    assert {Written, ReadResult, View} <= {type(sent.body) for sent in checker.response_checker.responses}


def expect(violation: str, run_check: Callable[[], None]) -> None:
    if not violation:
        run_check()
        return
    with pytest.raises(Violation, match=violation):
        run_check()
