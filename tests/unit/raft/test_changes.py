"""Chains of membership changes, of any kind and in any order, against what a configuration must be (rules 65, 67, 69)."""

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
from tests.unit.raft.cluster import configuration, member, sid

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
"""A change, and who is ready to vote after it."""
some_ready = st.tuples(changes, st.frozensets(names))
all_ready = st.tuples(changes, st.just(frozenset(NAMES)))


def steps(start: Configuration, wanted: list[Step]) -> list[Configuration]:
    """What a leader that heeds rule 65 appends, one after the other: each change to its end, then the promotion of who is ready."""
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
def deciding(voter_sets: VoterSets) -> list[frozenset[ServerId]]:
    """Every set of servers that may decide under a configuration, by trying all."""
    everybody = [sid(name) for name in NAMES]
    subsets = chain.from_iterable(combinations(everybody, size) for size in range(len(everybody) + 1))
    return [frozenset(chosen) for chosen in subsets if has_quorum(voter_sets, chosen.__contains__)]


@given(st.lists(some_ready, max_size=6))
def test_rule_65_67_neighbouring_configurations_have_no_disjoint_quorums(wanted: list[Step]) -> None:
    """The leader may be in the older one and a candidate in the newer one: they must not decide apart."""
    history = steps(configuration("abc"), wanted)
    for before, after in pairwise(history):
        older, newer = deciding(voter_sets_of(before)), deciding(voter_sets_of(after))
        assert all(one & other for one in older for other in newer), (before, after)


@given(st.lists(some_ready, max_size=12))
def test_every_configuration_on_the_way_is_sound(wanted: list[Step]) -> None:
    for known in steps(configuration("abc", "d"), wanted):
        ids = [m.id for m in known.members]
        assert ids == sorted(set(ids))
        assert known.voters, "somebody can always decide"
        assert not any(m.voter and (m.promote or m.replaces or m.standby) for m in known.members)
        if known.joint:
            assert set(known.outgoing) <= set(ids), "who is leaving is still told"
            standbys = {m.id for m in known.members if m.standby}
            assert set(known.leaving) | standbys >= set(known.outgoing) - set(known.voters)
            assert not any(known.member(server).voter for server in known.leaving)  # type: ignore[union-attr]
        else:
            assert known.leaving == ()


@given(st.lists(all_ready, max_size=6), all_ready)
def test_a_change_that_was_made_can_not_be_made_again(wanted: list[Step], change: Step) -> None:
    """Asking twice, because the first answer was lost, is refused or is another change; it never undoes anything."""
    history = steps(configuration("abc"), wanted)
    once = steps(history[-1], [change])
    twice = steps(once[-1], [change])
    if len(once) > 1:
        assert twice == [once[-1]]
