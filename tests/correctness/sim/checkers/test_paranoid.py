"""The judge of a paranoid run notices each broken fact by itself, and is told of what it judges."""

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
from tests.correctness.sim.checkers.afterwards import Claim, Facts, OnDisk, judge, judge_end
from tests.correctness.sim.checkers.hearsay import Hearsay
from tests.correctness.sim.checkers.ledger import Ledger, Record, TermLog
from tests.correctness.sim.checkers.look import Look
from tests.correctness.sim.checkers.paranoid import followers, from_scratch
from tests.correctness.sim.checkers.rerun import ALL_LOCKS, Rerun
from tests.correctness.sim.checkers.violation import Violation
from tests.correctness.sim.virtual.environment import Options
from tests.correctness.sim.virtual.server import Answered, Asked
from tests.correctness.sim.world import World, memory_directory

NAMES = A, B, C, D = [ServerId(name) for name in ("a", "b", "c", "d")]


def configuration(*voters: ServerId) -> Configuration:
    return Configuration("c" * 32, "sim", tuple(Member(name, name, name, name, voter=True) for name in voters))


@pytest.fixture
def ledger() -> Ledger:
    """Three servers with entries 1 and 2 of term 1, both committed."""
    ledger = Ledger(committed=[0, 1, 1], committed_in=[0, 1, 1])
    ledger.entries = {(1, 1): (0, b"\2"), (2, 1): (1, b"\0"), (3, 1): (1, b"\2"), (4, 1): (1, b"\2")}
    ledger.configurations[1, 1] = configuration(A, B, C)
    for name in (A, B, C):
        submitted, durable = TermLog(0, 0, [1, 1]), TermLog(0, 0, [1, 1])
        ledger.records[name] = Record(name, submitted=submitted, durable=durable, hard=HardState(1), up=True, term=1)
    return ledger


# --- after each step ------------------------------------------------------------------------------------------------------


def leader(match: int, following: int) -> dict[ServerId, Look]:
    peer = Progress(B, session=1, next=following, contact=0.0, window=Window(2, 64, 1 << 20, 1 << 10), match=match)
    return {A: Look(Role.LEADER, 1, A, 2, 2, 2, [peer])}


def test_a_leader_believes_what_is_true_of_every_disk(ledger: Ledger) -> None:
    followers(ledger, leader(2, 3))
    with pytest.raises(Violation, match="16: match and next"):
        followers(ledger, leader(2, 2))
    ledger.records[B].durable = TermLog(0, 0, [1, 9])
    with pytest.raises(Violation, match="16: match of another entry"):
        followers(ledger, leader(2, 3))
    ledger.records[B].durable = TermLog(0, 0, [1])
    with pytest.raises(Violation, match="16: match beyond a disk"):
        followers(ledger, leader(2, 3))
    ledger.records[B].hard = HardState(2)
    followers(ledger, leader(2, 3))


def test_no_server_believes_its_disk_has_more_than_it_has(ledger: Ledger) -> None:
    ledger.records[A].durable = TermLog(0, 0, [1])
    with pytest.raises(Violation, match="invariant 9"):
        followers(ledger, leader(1, 2))


def test_no_log_has_two_uncommitted_configurations(ledger: Ledger) -> None:
    ledger.configurations[3, 1] = ledger.configurations[4, 1] = configuration(A, B, C, D)
    ledger.records[A].submitted = TermLog(0, 0, [1, 1, 1])
    from_scratch(ledger)
    ledger.records[A].submitted = TermLog(0, 0, [1, 1, 1, 1])
    with pytest.raises(Violation, match="10: two uncommitted"):
        from_scratch(ledger)


# --- of the servers, afterwards -------------------------------------------------------------------------------------------


@pytest.fixture
def rerun() -> Rerun:
    return Rerun([], [])


def test_adjacent_configurations_share_a_server_in_all_their_quorums(ledger: Ledger, rerun: Rerun) -> None:
    ledger.configurations[3, 1] = configuration(A, B, C, D)
    judge(Facts(), ledger, rerun)
    ledger.configurations[4, 1] = msgspec.structs.replace(configuration(D), outgoing=(A, B, C))
    judge(Facts(), ledger, rerun)
    ledger.configurations[4, 1] = configuration(C, D)
    judge(Facts(), ledger, rerun)
    ledger.configurations[4, 1] = configuration(D)
    with pytest.raises(Violation, match="10: quorums"):
        judge(Facts(), ledger, rerun)
    ledger.configurations[4, 1] = configuration()
    with pytest.raises(Violation, match="10: a configuration without voters"):
        judge(Facts(), ledger, rerun)


@pytest.mark.parametrize(
    ("held", "broken"),
    [
        ([(1, B), (2, None), (2, C)], ""),
        ([(2, B), (1, B)], "7: a durable term fell"),
        ([(2, B), (2, C)], "7: a durable vote was changed"),
        ([(2, B), (2, None)], "7: a durable vote was changed"),
    ],
)
def test_terms_rise_on_a_disk_and_each_has_one_vote(
    held: list[tuple[int, ServerId | None]], broken: str, ledger: Ledger, rerun: Rerun
) -> None:
    facts = Facts()
    facts.disks[A] = [OnDisk(0, None, (0, 0)), *(OnDisk(term, vote, (1, 2)) for term, vote in held)]
    for term, vote in held:
        facts.campaigns[vote or A, term, A] = [(1, 2)]
    expect(broken, lambda: judge(facts, ledger, rerun))


@pytest.mark.parametrize(
    ("asked", "broken"),
    [([(1, 2)], ""), ([(2, 1)], ""), ([(1, 1)], "11: a vote for an older log"), ([], "11: a vote for an older log")],
)
def test_votes_go_only_to_candidates_with_an_up_to_date_log(
    asked: list[tuple[int, int]], broken: str, ledger: Ledger, rerun: Rerun
) -> None:
    facts = Facts()
    facts.disks[A] = [OnDisk(1, None, (1, 2)), OnDisk(2, B, (1, 2)), OnDisk(2, B, (2, 3))]
    facts.campaigns[B, 2, A] = asked
    expect(broken, lambda: judge(facts, ledger, rerun))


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
def test_messages_say_what_was_on_the_disk_when_they_left(
    claim: Claim, true: bool, ledger: Ledger, rerun: Rerun
) -> None:
    facts = Facts(claims=defaultdict(list, {A: [claim]}))
    facts.disks[A] = [OnDisk(1, None, (1, 2)), OnDisk(2, B, (1, 2)), OnDisk(2, B, (2, 3))]
    facts.campaigns[B, 2, A] = [(1, 2)]
    expect("" if true else "9: a message says", lambda: judge(facts, ledger, rerun))


def test_term_commit_index_and_state_do_not_go_back(ledger: Ledger, rerun: Rerun) -> None:
    judge(Facts(lives={A: [[(1, 0), (1, 2), (2, 2)], [(2, 0)]]}, states={A: [[0, 1, 2], [1, 2]]}), ledger, rerun)
    for life in [(2, 0), (1, 0)], [(1, 2), (2, 1)]:
        with pytest.raises(Violation, match="invariant 7"):
            judge(Facts(lives={A: [life]}), ledger, rerun)
    with pytest.raises(Violation, match="7: a state went back"):
        judge(Facts(states={A: [[0, 2, 1]]}), ledger, rerun)


def test_rows_are_what_the_log_makes_of_them(ledger: Ledger) -> None:
    rerun = Rerun([written(KvPut("k", b"1"))], [])
    judge(Facts(rows=[(A, 1, rerun.digest(1))]), ledger, rerun)
    with pytest.raises(Violation, match="invariant 4"):
        judge(Facts(rows=[(A, 1, rerun.digest(1) + 1)]), ledger, rerun)


def test_in_the_end_most_voters_have_what_was_written_last(ledger: Ledger) -> None:
    facts = Facts(states={A: [[0, 2]], B: [[0, 1, 2]], C: [[0, 1]]})
    judge_end(facts, ledger, 2)
    facts.states[B].append([0])
    with pytest.raises(Violation, match="17: most voters"):
        judge_end(facts, ledger, 2)


# --- of the log alone -----------------------------------------------------------------------------------------------------


def written(command: Command, client: int = 0, number: int = 0) -> tuple[int, bytes]:
    return 1, encode_command(CommandHeader(1, client, number, number and 1), encode(command))


def test_deduplicated_write_takes_effect_once(monkeypatch: pytest.MonkeyPatch) -> None:
    put = written(KvPut("k", b"1"), client=1, number=1)
    log = [written(RegisterClient("c")), put, put]
    Rerun(log, []).update()
    monkeypatch.setattr(Clients, "known_result", lambda self, header: None)
    with pytest.raises(Violation, match="13: a write took effect twice"):
        Rerun(log, []).update()


LOCKED = [
    written(CreateSession("s", "", ttl_ms=10_000, lock_delay_ms=0, node_checks=())),
    written(LockAcquire("l", "s", 0)),
    written(KvPut("k", b"1", fence=Fence("l", 2))),
    written(KvPut("k", b"2", fence=Fence("l", 1))),
]


@pytest.mark.parametrize(("holder", "token"), [("s", 1), ("other", 2)])
def test_a_grant_has_a_token_of_its_own_and_a_newer_one(holder: str, token: int) -> None:
    rerun = Rerun(LOCKED, [])
    rerun.update()
    value = rerun.answers[ALL_LOCKS][4].value
    assert isinstance(value, Locks)
    again = msgspec.structs.replace(value.locks[0], holder=holder, token=token)
    rerun.answers[ALL_LOCKS].append(rerun.answers[ALL_LOCKS][4]._replace(value=Locks((again,))))
    with pytest.raises(Violation, match="14: a grant without a newer token"):
        rerun.update()


def test_every_result_is_the_plain_models(monkeypatch: pytest.MonkeyPatch) -> None:
    log = [*LOCKED, written(KvPut("k", b"3", cas=3))]
    Rerun(log, []).update()
    monkeypatch.setattr(kv, "_lock_terms", lambda rows, command, old: None)
    with pytest.raises(Violation, match="14: another result than the model's"):
        Rerun(log, []).update()


def test_nothing_is_written_under_a_token_that_is_over(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kv, "_check_fence", lambda rows, fence: None)
    with pytest.raises(Violation, match="14: written under a token"):
        Rerun(LOCKED, []).update()


# --- of what clients were told --------------------------------------------------------------------------------------------

ONE, TWO = KvPut("k", b"1"), KvPut("k", b"2")


def heard(asked: Body, *replies: ReplyBody) -> Hearsay:
    """Asked after 10 seconds, when two entries were committed, and answered one second later, two seconds later, …"""
    time = count(10.0)
    hearsay = Hearsay(lambda: next(time), lambda: 2)
    hearsay.overhear("c", "s", Asked("c", Request(PROTOCOL_VERSION, 1, "", 0, asked)))
    for reply in replies:
        hearsay.overhear("s", "c", Answered(1, reply, "s", 0.0))
    return hearsay


def told(asked: Body, *replies: ReplyBody) -> Callable[[], None]:
    """Judge these answers; the two entries were committed after one and after two seconds."""
    hearsay = heard(asked, *replies)
    rerun = Rerun([written(ONE), written(TWO)], hearsay.queries)
    return lambda: hearsay.update(rerun, [0.0, 1.0, 2.0])


def pairs(index: int) -> KvPairs:
    return KvPairs((KvPair("k", str(index).encode(), 0, 1, index, 0, index),) if index else ())


@pytest.mark.parametrize(
    ("result", "broken"),
    [
        (Done(2, version=2), ""),
        (Done(2, version=1), "13: a client heard of another result"),
        (Done(1, version=1), "13: a client heard of another's write"),
    ],
)
def test_client_gets_the_result_of_its_own_write(result: Done, broken: str) -> None:
    expect(broken, told(Write(msgspec.Raw(encode(TWO))), Written(result)))


@pytest.mark.parametrize(
    ("read", "shown", "age_ms", "broken"),
    [
        (Read(KvGet("k")), 2, 0, ""),
        (Read(KvGet("k")), 1, 0, "12: a read of what was not there"),
        (Read(KvGet("k"), "stale"), 1, -1, ""),
        (Read(KvGet("k"), "stale"), 1, 9500, ""),
        (Read(KvGet("k"), "stale"), 1, 5000, "12: a read of what was not there"),
    ],
)
def test_a_read_shows_what_was_there_since_it_was_asked(read: Read, shown: int, age_ms: int, broken: str) -> None:
    expect(broken, told(read, ReadResult(shown, pairs(shown), age_ms)))


@pytest.mark.parametrize(
    ("views", "broken"),
    [
        ([(1, 0, 1), (2, 1, 2)], ""),
        ([(1, 0, 1), (2, 0, 2)], "15: a gap between views"),
        ([(2, 0, 2), (1, 2, 1)], "15: a view that is not newer"),
        ([(2, 0, 1)], "15: a view of what was not there"),
    ],
)
def test_views_follow_one_another_and_show_the_state_at_their_index(
    views: list[tuple[int, int, int]], broken: str
) -> None:
    said = [View(1, index, previous, pairs(shown)) for index, previous, shown in views]
    expect(broken, told(Subscribe(1, KvList("k"), 8), *said))


def test_the_last_view_is_what_there_is() -> None:
    for shown in (1, 2):
        hearsay = heard(Subscribe(1, KvList("k"), 8), View(1, shown, 0, pairs(shown)))
        rerun = Rerun([written(ONE), written(TWO)], hearsay.queries)
        expect("15: a change that nobody was shown" if shown == 1 else "", partial(hearsay.judge_last_views, rerun))


@pytest.mark.parametrize(("renewed", "until"), [((), 11.0), ((Renewed(10_000),), 20.0)])
def test_a_session_lives_for_its_time(renewed: tuple[Renewed, ...], until: float) -> None:
    """It is renewed after ten seconds. Found by seeds 47 and 50: who repeats the write that created it does not renew it."""
    create = written(CreateSession("s", "", ttl_ms=10_000, lock_delay_ms=0, node_checks=()), client=1, number=1)
    log = [written(RegisterClient("c")), create, create, written(ExpireSessions(1, (("s", 2),)))]
    rerun = Rerun(log, [])
    rerun.update()
    hearsay = heard(RenewSession("s"), *renewed)
    hearsay.update(rerun, [0.0, 1.0, 1.0, 9.0, until])
    with pytest.raises(Violation, match="14: a session was ended before its time"):
        hearsay.update(rerun, [0.0, 1.0, 1.0, 9.0, until - 1.0])


def test_all_requests_are_answered_in_time_after_healing() -> None:
    time = count(10.0)
    hearsay = Hearsay(lambda: next(time), lambda: 2)
    with pytest.raises(Violation, match="17: nothing is written"):
        hearsay.judge_end(["c"], 10.0, 20.0)
    hearsay.overhear("c", "s", Asked("c", Request(PROTOCOL_VERSION, 1, "", 0, Write(msgspec.Raw(encode(TWO))))))
    hearsay.overhear("s", "c", Answered(1, Written(Done(2)), "s", 0.0))
    with pytest.raises(Violation, match="17: not everybody can read"):
        hearsay.judge_end(["c"], 10.0, 20.0)
    hearsay.overhear("c", "s", Asked("c", Request(PROTOCOL_VERSION, 2, "", 0, Read(KvGet("k")))))
    hearsay.overhear("s", "c", Answered(2, ReadResult(2, pairs(2)), "s", 0.0))
    assert hearsay.judge_end(["c"], 10.0, 20.0) == 2
    with pytest.raises(Violation, match="17: not everybody can read"):
        hearsay.judge_end(["c"], 10.0, 2.0)


# --- in a run -------------------------------------------------------------------------------------------------------------


def test_run_reports_everything_to_its_checker() -> None:
    """A judge that hears nothing finds nothing wrong."""
    with memory_directory() as directory:
        world = World(Options(8, seconds=5, paranoid=True), directory)  # a seed with a watcher
        world.run()
        world.close()
    witness = world._witness
    assert witness is not None
    facts = witness.facts
    assert all((facts.disks, facts.campaigns, facts.lives, facts.states, facts.rows))
    assert {Written, ReadResult, View} <= {type(told.body) for told in witness.hearsay.told}


def expect(broken: str, judgement: Callable[[], None]) -> None:
    if not broken:
        judgement()
        return
    with pytest.raises(Violation, match=broken):
        judgement()
