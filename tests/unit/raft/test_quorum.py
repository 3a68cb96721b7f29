"""Tests the quorum arithmetic against brute force (rule 52)."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordd.raft.quorum import VoteResult, VoterSets, agreed, count_votes, has_quorum, voter_sets_of
from coordd.types import ServerId
from tests.support.raft.cluster import configuration, member, sid
from tests.unit.raft.quorums import decide

SERVERS = [sid(name) for name in "abcdefg"]

half = st.lists(st.sampled_from(SERVERS), min_size=1, max_size=7, unique=True).map(lambda names: tuple(sorted(names)))
halves = st.lists(half, min_size=1, max_size=2).map(tuple)
indexes = st.fixed_dictionaries({server: st.integers(0, 6) for server in SERVERS})
tallies = st.dictionaries(st.sampled_from(SERVERS), st.booleans())


@given(groups=halves, match=indexes)
def test_agreed_is_the_highest_value_on_a_majority_of_each_voter_set(
    groups: VoterSets, match: dict[ServerId, int]
) -> None:
    reached = [value for value in range(7) if decide(groups, {s for s in SERVERS if match[s] >= value})]
    assert agreed(groups, match.__getitem__) == max(reached)


@given(groups=halves, members=st.sets(st.sampled_from(SERVERS)))
def test_has_quorum_needs_a_majority_of_each_voter_set(groups: VoterSets, members: set[ServerId]) -> None:
    assert has_quorum(groups, members.__contains__) is decide(groups, members)


@given(groups=halves, votes=tallies)
def test_vote_count_is_won_lost_or_pending(groups: VoterSets, votes: dict[ServerId, bool]) -> None:
    """An election is lost if even the missing votes could not win it."""
    won = decide(groups, {server for server, granted in votes.items() if granted})
    lost = not decide(groups, {server for server in SERVERS if votes.get(server, True)})
    expected = VoteResult.WON if won else VoteResult.LOST if lost else VoteResult.PENDING
    assert count_votes(groups, votes) is expected


@pytest.mark.parametrize("groups", [(), ((),), (("a",), ())])
def test_empty_voter_set_has_no_quorum(groups: VoterSets) -> None:
    assert agreed(groups, lambda server: 9) == 0
    assert not has_quorum(groups, lambda server: True)
    assert count_votes(groups, dict.fromkeys(SERVERS, True)) is VoteResult.LOST


def test_joint_configuration_has_two_voter_sets() -> None:
    plain = configuration("abc", "d")
    assert voter_sets_of(plain) == ((sid("a"), sid("b"), sid("c")),)
    joint = msgspec.structs.replace(plain, members=(*plain.members, member("e")), outgoing=plain.voters)
    assert voter_sets_of(joint) == (("a", "b", "c", "e"), ("a", "b", "c"))
