"""Property tests of random sequences of membership changes (rules 65, 67, 69)."""

import functools
from itertools import chain, combinations, pairwise

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from coordd.raft.events import AddServer, Change, PromoteServer, RemoveServers, ReplaceVoter
from coordd.raft.membership import begin_promotion, changed, end_joint
from coordd.raft.output import Refusal
from coordd.raft.quorum import VoterSets, has_quorum, voter_sets_of
from coordd.types import Configuration, ServerId
from tests.support.raft.cluster import configuration, member, sid

NAMES = "abcde"

names = st.sampled_from(NAMES)
additions = st.builds(
    lambda name, promote, standby, replaces: AddServer(
        msgspec.structs.replace(member(name, voter=False, promote=promote), standby=standby or msgspec.UNSET),
        sid(replaces) if replaces else None,
    ),
    names,
    st.booleans(),
    st.booleans(),
    st.none() | names,
)
changes = st.one_of(
    additions,
    st.builds(
        lambda chosen: RemoveServers(tuple(map(sid, sorted(chosen)))), st.frozensets(names, min_size=1, max_size=3)
    ),
    st.builds(PromoteServer, names.map(sid)),
    st.builds(ReplaceVoter, names.map(sid), names.map(sid)),
)
Step = tuple[Change, frozenset[str]]
"""A change, and the learners that have caught up after it."""
some_ready = st.tuples(changes, st.frozensets(names))
all_ready = st.tuples(changes, st.just(frozenset(NAMES)))


def steps(start: Configuration, wanted: list[Step]) -> list[Configuration]:
    """Return the configurations that a leader appends: each change to its end, then the promotion of ready learners."""
    history = [start]
    for change, ready in wanted:
        begun = changed(history[-1], change)
        if isinstance(begun, Refusal):
            continue
        history.append(begun)
        if begun.joint:
            history.append(end_joint(begun))
        learners = [m.id for m in history[-1].members if m.promote and m.id in ready]
        if learners:
            history.append(begin_promotion(history[-1], learners))
            history.append(end_joint(history[-1]))
    return history


@functools.cache
def quorums(voter_sets: VoterSets) -> list[frozenset[ServerId]]:
    """Return all quorums by brute force."""
    servers = [sid(name) for name in NAMES]
    subsets = chain.from_iterable(combinations(servers, size) for size in range(len(servers) + 1))
    return [frozenset(chosen) for chosen in subsets if has_quorum(voter_sets, chosen.__contains__)]


@given(st.lists(some_ready, max_size=6))
def test_rule_65_67_adjacent_configurations_have_intersecting_quorums(wanted: list[Step]) -> None:
    history = steps(configuration("abc"), wanted)
    for before, after in pairwise(history):
        older, newer = quorums(voter_sets_of(before)), quorums(voter_sets_of(after))
        assert all(quorum & other for quorum in older for other in newer), (before, after)


@given(st.lists(some_ready, max_size=12))
def test_every_intermediate_configuration_is_well_formed(wanted: list[Step]) -> None:
    for known in steps(configuration("abc", "d"), wanted):
        ids = [m.id for m in known.members]
        assert ids == sorted(set(ids))
        assert known.voters
        assert not any(m.voter and (m.promote or m.replaces or m.standby) for m in known.members)
        if known.joint:
            assert set(known.outgoing) <= set(ids), "outgoing voters are still members"
            standbys = {m.id for m in known.members if m.standby}
            assert set(known.leaving) | standbys >= set(known.outgoing) - set(known.voters)
            assert not any(known.member(server).voter for server in known.leaving)
        else:
            assert known.leaving == ()


@given(st.lists(all_ready, max_size=6), all_ready)
def test_repeated_change_has_no_effect(wanted: list[Step], change: Step) -> None:
    """An operator repeats a change if the first response was lost."""
    history = steps(configuration("abc"), wanted)
    once = steps(history[-1], [change])
    twice = steps(once[-1], [change])
    if len(once) > 1:
        assert twice == [once[-1]]
