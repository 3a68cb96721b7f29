"""Tests of the incremental checker: violations that it must report, and false alarms that long runs uncovered."""

import pytest

from coordd.messages.peer import StateDigest
from coordd.raft.flow_control import Window
from coordd.raft.output import Output, Role
from coordd.raft.progress import Progress
from coordd.types import Base, Configuration, HardState, Member, ServerId
from tests.correctness.sim.checkers.core_view import CoreView
from tests.correctness.sim.checkers.global_invariants import check_logs
from tests.correctness.sim.checkers.invariants import Invariants
from tests.correctness.sim.checkers.ledger import Record, TermLog
from tests.correctness.sim.checkers.violation import Violation

NAMES = [ServerId(name) for name in ("a", "b", "c")]
A, B, C = NAMES
MEMBERS = tuple(Member(name, name, name, name, voter=True) for name in NAMES)


@pytest.fixture
def checker() -> Invariants:
    """Return a checker in which entry 1 of term 1 and entry 2 of term 3 are committed."""
    checker = Invariants()
    ledger = checker.ledger
    ledger.configurations[1, 1] = Configuration("c" * 32, "sim", MEMBERS)
    ledger.committed, ledger.committed_in = [0, 1, 3], [0, 1, 3]
    for name in NAMES:
        ledger.records[name] = Record(name, submitted=TermLog(0, 0, [1, 3]), durable=TermLog(0, 0, [1, 3]), up=True)
    return checker


def elect(checker: Invariants, name: ServerId, term: int, peers: list[Progress] | None = None) -> None:
    for voter in NAMES[:2]:
        checker.ledger.votes[voter, term] = name
    checker.stepped(name, Output(), CoreView(Role.LEADER, term, name, 1, 2, 0, peers or []))


def test_late_leader_needs_only_entries_of_earlier_terms(checker: Invariants) -> None:
    """In seed 1102, the votes for term 2 arrived after term 3 had committed an entry."""
    checker.ledger.records[A].submitted = TermLog(0, 0, [1])
    checker.ledger.records[A].commit = 1
    elect(checker, A, 2)


def test_no_election_while_a_lease_holds_except_for_a_past_term(checker: Invariants) -> None:
    """In seed 361, the votes for term 2 arrived while the leader of term 3 had a lease."""
    checker.lease_holds(A, 3, B, 2)
    with pytest.raises(Violation, match="invariant 12: elected while another's lease holds"):
        checker.lease_holds(A, 3, B, 4)


def test_leader_without_an_earlier_committed_entry_is_a_violation(checker: Invariants) -> None:
    checker.ledger.records[A].submitted = TermLog(0, 0, [1])
    checker.ledger.records[A].commit = 1
    with pytest.raises(Violation, match="invariant 3"):
        elect(checker, A, 4)


def test_newer_leader_may_replace_acknowledged_entries(checker: Invariants) -> None:
    """In seed 1148, a paused leader still had the match indexes of its old term."""
    checker.ledger.records[A].commit = 1
    follower = checker.ledger.records[B]
    elect(checker, A, 2, [progress(2)])
    follower.durable = TermLog(0, 0, [1])
    follower.hard = HardState(3, C, 1)
    checker.stepped(A, Output(), CoreView(Role.LEADER, 2, A, 1, 2, 0, [progress(2)]))


def test_match_beyond_the_followers_disk_is_a_violation(checker: Invariants) -> None:
    checker.ledger.records[A].commit = 1
    follower = checker.ledger.records[B]
    follower.durable = TermLog(0, 0, [1])
    follower.hard = HardState(2, A, 1)
    with pytest.raises(Violation, match="invariant 16"):
        elect(checker, A, 2, [progress(2)])


def test_core_may_trust_its_old_log_while_installing_a_snapshot(checker: Invariants) -> None:
    """In seed 43, the entry after the snapshot had never been committed."""
    checker.ledger.records[A].submitted = checker.ledger.records[A].durable = TermLog(0, 0, [1, 2, 2])
    checker.installed(A, Base(2, 3, 0, checker.ledger.configurations[1, 1], 1))
    seen = CoreView(Role.FOLLOWER, 3, B, 2, 3, 3, [], installing=True)
    checker.stepped(A, Output(), seen)
    with pytest.raises(Violation, match="invariant 9"):
        checker.stepped(A, Output(), seen._replace(installing=False))


def test_state_may_be_ahead_of_a_log_that_lost_its_tail(checker: Invariants) -> None:
    """In seed 3, a bit flipped in the log's WAL, and the state was opened with entry 2 applied."""
    checker.ledger.entries[1, 1] = (0, b"")
    checker.booted(A, 2, TermLog(0, 0, [1]), 0, None, promised=2, faulty=True)
    checker.restored(A, 2)
    check_logs(checker.ledger)
    checker.ledger.records[A].applied = 3
    with pytest.raises(Violation, match="invariant 8"):
        check_logs(checker.ledger)


def test_disk_may_lose_a_log_compaction(checker: Invariants) -> None:
    """In seed 3057, a flipped bit undid the last transaction, which was only a compaction."""
    record = checker.ledger.records[A]
    for index, term, previous in ((1, 1, 0), (2, 3, 1)):
        checker.ledger.entries[index, term] = (previous, b"\0")
    record.durable.compact(1)
    assert checker.booted(A, 2, TermLog(0, 0, [1, 3]), 0, None, promised=2, faulty=True)
    assert record.lost_index == 0
    with pytest.raises(Violation, match="undetected"):
        checker.booted(A, 3, TermLog(0, 0, [1, 1]), 0, None, promised=2, faulty=True)


def test_no_server_applies_beyond_its_known_commit_index(checker: Invariants) -> None:
    checker.booted(A, 2, TermLog(0, 0, [1, 3]), 0, None)
    checker.restored(A, 1)
    checker.ledger.records[A].applied = 2
    with pytest.raises(Violation, match="invariant 8"):
        check_logs(checker.ledger)


def test_log_may_still_be_compacted_up_to_a_lost_state(checker: Invariants) -> None:
    checker.restored(A, 2)
    checker.state_discarded(A)
    checker.compacted(A, Base(2, 3, 0, checker.ledger.configurations[1, 1], 1))
    checker.restored(B, 1)
    checker.state_discarded(B)
    with pytest.raises(Violation, match="invariant 8"):
        checker.compacted(B, Base(2, 3, 0, checker.ledger.configurations[1, 1], 1))


def test_server_without_a_state_neither_leads_nor_answers(checker: Invariants) -> None:
    checker.state_discarded(A)
    with pytest.raises(Violation, match="invariant 4: a leader without a state"):
        elect(checker, A, 4)
    with pytest.raises(Violation, match="invariant 4: an answer without a state"):
        checker.read_answered(A, 0, 0)
    checker.restored(A, 2)
    checker.read_answered(A, 2, 2)


def test_corrupted_digest_is_ignored_until_most_voters_report_another(checker: Invariants) -> None:
    checker.check_digest(A, 2, 7)
    checker.digest_corrupted(A)
    checker.check_digest(A, 2, 8)
    right, wrong = (digest.to_bytes(16, "big") for digest in (7, 8))
    checker.sending(A, StateDigest(A, B, 2, "rows", wrong))
    configuration = checker.ledger.configurations[1, 1]
    checker.compared(StateDigest(B, A, 2, "rows", wrong), configuration)
    checker.compared(StateDigest(B, A, 2, "rows", right), configuration)
    with pytest.raises(Violation, match="contradict"):
        checker.compared(StateDigest(C, A, 2, "rows", right), configuration)
    checker.state_discarded(A)
    checker.compared(StateDigest(C, A, 2, "rows", right), configuration)


def test_wrong_digest_of_a_peer_is_not_a_contradiction(checker: Invariants) -> None:
    """In seed 2424, the digest of a peer that had just discarded its state counted as correct."""
    checker.check_digest(C, 2, 7)
    checker.digest_corrupted(A)
    checker.sending(A, StateDigest(A, B, 2, "rows", (8).to_bytes(16, "big")))
    configuration = checker.ledger.configurations[1, 1]
    checker.compared(StateDigest(C, A, 2, "rows", (7).to_bytes(16, "big")), configuration)
    checker.compared(StateDigest(B, A, 2, "rows", (9).to_bytes(16, "big")), configuration)


def test_digest_of_a_removed_server_does_not_trigger_a_recount(checker: Invariants) -> None:
    """In seed 2586, two of five servers had contradicted a digest. After two other servers were removed, a late digest
    from one of those made the two look like a majority."""
    checker.check_digest(B, 2, 7)
    checker.digest_corrupted(A)
    checker.sending(A, StateDigest(A, B, 2, "rows", (8).to_bytes(16, "big")))
    right = (7).to_bytes(16, "big")
    d, e = (Member(ServerId(name), name, name, name, voter=True) for name in ("d", "e"))
    five = Configuration("c" * 32, "sim", (*MEMBERS, d, e))
    for sender in (C, d.id):
        checker.compared(StateDigest(sender, A, 2, "rows", right), five)
    three = Configuration("c" * 32, "sim", (MEMBERS[0], MEMBERS[2], d))
    checker.compared(StateDigest(B, A, 2, "rows", right), three)
    with pytest.raises(Violation, match="contradict"):
        checker.compared(StateDigest(C, A, 2, "rows", right), three)


def test_digest_is_checked_again_once_it_is_correct(checker: Invariants) -> None:
    checker.check_digest(B, 2, 7)
    checker.digest_corrupted(A)
    checker.check_digest(A, 2, 7)
    with pytest.raises(Violation, match="two states"):
        checker.check_digest(A, 2, 8)


def progress(match: int) -> Progress:
    return Progress(B, session=1, next=match + 1, contact=0.0, window=Window(2, 64, 1 << 20, 1 << 10), match=match)
