"""Tests that every proposed write gets exactly one reply, which states what is known about its outcome."""

from collections.abc import Callable

import pytest

from coordd.errors import BusyError
from coordd.messages.client import Error, ReplyBody, Written
from coordd.messages.command import Done
from coordd.messages.keyspace import Deleted, KvOutcome
from coordd.raft.output import Accepted, Refusal
from coordd.server.deps import AppliedBatch
from coordd.server.requests import forwarded_results
from coordd.server.requests.proposals import Proposals
from coordd.server.rpc.replies import ForwardedConnection, Waiter
from coordd.state.machine import Applied
from coordd.types import ServerId
from tests.support.server.builders import expect
from tests.support.server.harness import RecordedReplies


@pytest.fixture
def replies() -> RecordedReplies:
    return RecordedReplies()


@pytest.fixture
def proposals(replies: RecordedReplies) -> Proposals:
    return Proposals(replies, 10)


def waiter(request: int, deadline: float = 100.0) -> Waiter:
    return Waiter(b"c", request, deadline)


def add(proposals: Proposals, *requests: int, deadline: float = 100.0) -> None:
    for request in requests:
        proposals.add(b"e%d" % request, waiter(request, deadline))


def batch(first: int, *terms: int) -> AppliedBatch:
    applied = [Applied(index, 0, 0, Done(index)) for index in range(first, first + len(terms))]
    return AppliedBatch(applied, [(term, b"") for term in terms])


def only(replies: RecordedReplies, request: int) -> ReplyBody:
    (body,) = replies.to(request)
    return body


def code(replies: RecordedReplies, request: int) -> str:
    return expect(Error, only(replies, request)).code


def test_writes_of_one_iteration_are_proposed_as_one_ordered_batch(proposals: Proposals) -> None:
    add(proposals, 1, 2, 3)
    assert proposals.take_batch(0.0) == [b"e1", b"e2", b"e3"]


def test_outcome_depends_on_the_term_at_the_index(replies: RecordedReplies, proposals: Proposals) -> None:
    add(proposals, 1, 2, 3)
    proposals.take_batch(0.0)
    proposals.proposed(Accepted(5, 3, 7), "")
    proposals.applied(batch(4, 7, 7, 8), 0.0)
    assert only(replies, 1) == Written(Done(5))
    assert code(replies, 2) == "not-leader"
    assert replies.to(3) == []
    proposals.applied(batch(7, 7), 0.0)
    assert only(replies, 3) == Written(Done(7))
    assert len(proposals) == 0


def test_no_client_is_answered_twice(replies: RecordedReplies, proposals: Proposals) -> None:
    add(proposals, 1)
    proposals.proposed(Accepted(5, 1, 7), "")
    proposals.applied(batch(5, 7), 0.0)
    proposals.leadership_lost()
    proposals.expire(1e9)
    assert replies.codes() == [(1, "Written")]


def test_own_proposals_get_no_reply_and_count_in_the_order(replies: RecordedReplies, proposals: Proposals) -> None:
    refusals: list[str] = []
    add(proposals, 1)
    proposals.add_own(b"own", lambda: refusals.append("own"))
    add(proposals, 2)
    assert proposals.take_batch(0.0) == [b"e1", b"own", b"e2"]
    proposals.proposed(Accepted(5, 3, 7), "")
    proposals.applied(batch(5, 7, 7, 7), 0.0)
    assert [only(replies, 1), only(replies, 2)] == [Written(Done(5)), Written(Done(7))]
    assert refusals == []


def test_preceding_commands_are_proposed_one_by_one(replies: RecordedReplies, proposals: Proposals) -> None:
    """A concurrent read then waits for only one of them."""
    proposals.add(b"write", waiter(1), [b"first", b"second"])
    for index, entry in enumerate((b"first", b"second", b"write"), 5):
        assert proposals.take_batch(0.0) == [entry]
        proposals.proposed(Accepted(index, 1, 7), "")
        assert (proposals.take_batch(0.0), replies.to(1)) == ([], [])
        proposals.applied(batch(index, 7), 0.0)
    assert only(replies, 1) == Written(Done(7))
    assert len(proposals) == 0


@pytest.mark.parametrize(
    ("fail", "expected"),
    [
        (lambda proposals: proposals.proposed(Refusal.NOT_LEADER, ""), "not-leader"),
        (lambda proposals: (proposals.proposed(Accepted(5, 1, 7), ""), proposals.leadership_lost()), "outcome-unknown"),
        (lambda proposals: (proposals.proposed(Accepted(5, 1, 7), ""), fill_up(proposals)), "busy"),
    ],
)
def test_write_is_not_proposed_after_a_preceding_command_fails(
    fail: Callable[[Proposals], object], expected: str
) -> None:
    replies = RecordedReplies()
    proposals = Proposals(replies, 2)
    proposals.add(b"write", waiter(1), [b"before"])
    fail(proposals)
    assert code(replies, 1) == expected
    assert b"write" not in proposals.take_batch(0.0)


def fill_up(proposals: Proposals) -> None:
    """Apply the first entry while the limit of pending writes is reached."""
    add(proposals, 2)
    proposals.limit = 1
    proposals.applied(batch(5, 7), 0.0)


@pytest.mark.parametrize("refusal", [Refusal.BUSY, Refusal.TRANSFERRING, Refusal.NOT_LEADER])
def test_refused_batch_fails_all_of_its_writes(
    replies: RecordedReplies, proposals: Proposals, refusal: Refusal
) -> None:
    refused: list[str] = []
    add(proposals, 1, 2)
    proposals.add_own(b"own", lambda: refused.append("own"))
    proposals.take_batch(0.0)
    proposals.proposed(refusal, "10.0.0.2:8311")
    assert [code(replies, 1), code(replies, 2)] == ["not-leader" if refusal is Refusal.NOT_LEADER else "busy"] * 2
    assert expect(Error, only(replies, 1)).hint == ("10.0.0.2:8311" if refusal is Refusal.NOT_LEADER else "")
    assert refused == ["own"]
    assert len(proposals) == 0
    assert proposals.take_batch(0.0) == []


def test_limit_applies_to_clients_but_not_to_own_proposals() -> None:
    proposals = Proposals(RecordedReplies(), 3)
    add(proposals, 1)
    proposals.proposed(Accepted(5, 1, 7), "")
    add(proposals, 2, 3)
    with pytest.raises(BusyError, match="try again"):
        add(proposals, 4)
    proposals.add_own(b"own", lambda: None)
    proposals.proposed(Accepted(6, 3, 7), "")
    proposals.applied(batch(5, 7), 0.0)
    add(proposals, 5)


def test_write_times_out_before_its_proposal(replies: RecordedReplies, proposals: Proposals) -> None:
    add(proposals, 1, deadline=5.0)
    add(proposals, 2, deadline=50.0)
    add(proposals, 3, deadline=5.0)
    assert proposals.take_batch(5.0) == [b"e2"]
    assert [code(replies, 1), code(replies, 3)] == ["timed-out"] * 2
    proposals.proposed(Accepted(9, 1, 7), "")
    proposals.applied(batch(9, 7), 0.0)
    assert only(replies, 2) == Written(Done(9))


def test_write_has_an_unknown_outcome_after_its_proposal(replies: RecordedReplies, proposals: Proposals) -> None:
    add(proposals, 1, deadline=5.0)
    add(proposals, 2, deadline=50.0)
    proposals.take_batch(0.0)
    proposals.proposed(Accepted(9, 2, 7), "")
    proposals.expire(4.9)
    assert replies.bodies == []
    proposals.expire(5.0)
    assert code(replies, 1) == "outcome-unknown"
    proposals.applied(batch(9, 7, 7), 0.0)
    assert replies.codes() == [(1, "outcome-unknown"), (2, "Written")]


def test_lost_leadership_leaves_only_proposed_writes_unknown(replies: RecordedReplies, proposals: Proposals) -> None:
    add(proposals, 1, 2)
    proposals.take_batch(0.0)
    proposals.proposed(Accepted(9, 2, 7), "")
    add(proposals, 3)
    proposals.leadership_lost()
    assert [code(replies, 1), code(replies, 2)] == ["outcome-unknown"] * 2
    proposals.take_batch(0.0)
    proposals.proposed(Refusal.NOT_LEADER, "")
    assert code(replies, 3) == "not-leader"
    assert len(proposals) == 0


def test_entry_without_a_result_has_an_unknown_outcome(replies: RecordedReplies, proposals: Proposals) -> None:
    add(proposals, 1)
    proposals.proposed(Accepted(9, 1, 7), "")
    proposals.applied(AppliedBatch([Applied(9, 0, 0, None)], [(7, b"")]), 0.0)
    assert code(replies, 1) == "outcome-unknown"


def test_latency_is_sampled_one_batch_at_a_time(proposals: Proposals) -> None:
    add(proposals, 1, 2)
    proposals.take_batch(1.0)
    proposals.proposed(Accepted(4, 2, 7), "")
    add(proposals, 3)
    proposals.take_batch(1.5)  # not timed, since the first batch is in flight
    proposals.proposed(Accepted(6, 1, 7), "")
    proposals.applied(batch(4, 7, 7, 7), 3.0)
    assert proposals.latency.quantile(1.0) == 2.0
    proposals.leadership_lost()
    add(proposals, 4)
    proposals.take_batch(4.0)
    proposals.proposed(Accepted(7, 1, 8), "")
    proposals.applied(batch(7, 8), 4.5)
    assert proposals.latency.quantile(0.5) == 0.5


def test_marked_entry_is_pending_until_it_is_applied_or_leadership_is_lost(proposals: Proposals) -> None:
    add(proposals, 1)
    proposals.add(b"marked", waiter(2), mark="a")
    assert (proposals.has_marked("a", 4), proposals.has_marked("b", 4)) == (True, False)
    proposals.proposed(Accepted(first=5, count=2, term=1), "")
    proposals.expire(100.0)
    assert (proposals.has_marked("a", 5), proposals.has_marked("a", 6)) == (True, False)
    proposals.leadership_lost()
    assert not proposals.has_marked("a", 5)


def test_marked_entry_that_is_never_proposed_is_not_pending(proposals: Proposals) -> None:
    proposals.add(b"marked", waiter(1), mark="a")
    assert not proposals.take_batch(100.0)
    assert not proposals.has_marked("a", 0)


def test_entry_after_a_write_is_adjacent_even_with_preceding_commands(proposals: Proposals) -> None:
    proposals.add(b"write", waiter(1), [b"before"], after=b"after")
    assert proposals.batch == [b"before"]
    proposals.proposed(Accepted(first=5, count=1, term=2), "")
    then = proposals._waiting[5][1].then
    assert then is not None
    then(Written(Done(5)))
    add(proposals, 2)
    assert proposals.batch == [b"write", b"after", b"e2"]


@pytest.mark.parametrize("obstacle", ["", "another token", "another write", "too late", "too large"])
def test_duplicate_gets_the_result_of_its_forwarded_attempt(
    replies: RecordedReplies, proposals: Proposals, obstacle: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def apply(attempt: Waiter, applied: Applied) -> None:
        proposals.add(b"write", attempt)
        proposals.proposed(Accepted(applied.index, 1, 7), "")
        proposals.applied(AppliedBatch([applied], [(7, b"")]), 0.0)

    if obstacle == "too large":
        monkeypatch.setattr(forwarded_results, "MAX_BYTES", 10)
    result, follower = KvOutcome(5, 5, Deleted(3)), ForwardedConnection(ServerId("s2"), b"c", lambda *_: True)
    apply(Waiter(follower, 1, 100.0, token="a"), Applied(5, 77, 1, result))
    proposals.expire(60.0 if obstacle == "too late" else 1.0)
    duplicate = Waiter(b"c", 2, 100.0, token="b" if obstacle == "another token" else "a")
    apply(duplicate, Applied(6, 77, 2 if obstacle == "another write" else 1, Done(5)))
    assert (only(replies, 1), only(replies, 2)) == (Written(result), Written(Done(5) if obstacle else result))
