"""Groups: a prefix moves to another cluster and back, and nobody finds its keys in two places."""

import random

import msgspec
import pytest

from coordd.access.authorizer import ALLOW_ALL, Authorizer
from coordd.access.rules import parse_rules
from coordd.errors import ConflictError, MovedError
from coordd.messages import command as c
from coordd.messages import keyspace as k
from coordd.messages.acl import AclStart
from coordd.messages.datacenter import JoinDatacenter, LeaveDatacenter, RenewDatacenter, ServerElsewhere
from coordd.messages.entry import encode_configuration
from coordd.messages.groups import (
    AddGroup,
    BelongTo,
    EndMove,
    GroupInfo,
    Groups,
    ListGroups,
    MoveKeys,
    PrefixOwner,
    RemoveGroup,
)
from coordd.messages.mirror import (
    CopiedTo,
    CopyKeys,
    FollowKeys,
    ListAside,
    PromoteKeys,
    ReadCopy,
    UnfollowKeys,
    YieldKeys,
)
from coordd.messages.query import KvGet, KvList, Query, ReadTransaction, Transacted
from coordd.messages.usage import GetUsage
from coordd.state.groups import MAX_SHARDS
from coordd.state.limits import Limits
from coordd.types import Configuration, Member, ServerId
from tests.unit.state.datacenters.mirroring import info, pairs, part, pull
from tests.unit.state.harness import StateHarness
from tests.unit.state.raft_groups import ADD, GROUPS_SERVER, SECRET, P, cluster, code, member, move, told


@pytest.fixture
def main() -> StateHarness:
    state = cluster("main", member(1), member(2), member(3, voter=False), limits=Limits(portion=4))
    state.done(ADD)
    state.done(RenewDatacenter("metrics", "id-of-metrics", (GROUPS_SERVER,)))
    state.done(k.SetHistory())
    return state


@pytest.fixture
def group() -> StateHarness:
    state = cluster("metrics", member(1), member(2), limits=Limits(portion=4))
    state.done(BelongTo("main", "id-of-main", (ServerElsewhere("10.0.0.1:8311", "1" * 40),), "metrics", SECRET))
    state.done(k.SetHistory())
    return state


def known(state: StateHarness) -> Groups:
    return state.get(Groups, ListGroups())


# --- a group itself -----------------------------------------------------------------------------------------------------


def test_a_group_is_beside_the_voters_of_its_cluster() -> None:
    main = cluster("main", member(1), member(2), member(3, voter=False))
    main.done(ADD)
    servers = tuple(ServerElsewhere(f"10.0.0.{number}:8321", f"{number}" * 40) for number in (1, 2))
    assert known(main).groups == (GroupInfo("metrics", 1, "", servers, "s2", main.index),)
    main.refused(ADD)
    main.done(AddGroup("logs", "main", SECRET))
    assert [one.number for one in known(main).groups] == [2, 1]


def test_a_server_knows_what_runs_beside_it(main: StateHarness, group: StateHarness) -> None:
    main.done(JoinDatacenter("dc2", "id-of-dc2", (GROUPS_SERVER,), "main"))
    assert (main.machine.has_groups, group.machine.has_groups) == (True, False)
    assert [one.name for one in main.machine.groups()] == ["metrics"]
    assert [main.machine.is_colocated_with(name) for name in ("metrics", "dc2")] == [True, False]
    assert group.machine.is_colocated_with("main")


def test_group_list_watcher_learns_the_server_addresses(main: StateHarness) -> None:
    before = main.ask(ListGroups()).index
    main.done(RenewDatacenter("metrics", "id-of-metrics", (ServerElsewhere("10.0.0.9:8321", "9" * 40),)))
    assert main.ask(ListGroups()).index > before


def test_group_id_is_learned_and_changes_after_a_rebootstrap(main: StateHarness, group: StateHarness) -> None:
    assert [(one.cluster_id, one.servers) for one in known(main).groups] == [("id-of-metrics", (GROUPS_SERVER,))]
    main.done(RenewDatacenter("metrics", "another id", (GROUPS_SERVER,)))
    assert [one.cluster_id for one in known(main).groups] == ["another id"]
    group.refused(RenewDatacenter("main", "another id", (GROUPS_SERVER,)))  # `BelongTo` says that


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        (AddGroup("Main", "main", SECRET), "conflict"),
        (AddGroup("dc2", "main", SECRET), "conflict"),
        (AddGroup("no name", "main", SECRET), "invalid"),
        (AddGroup("no_name", "main", SECRET), "invalid"),
        (AddGroup("logs", "main", "short"), "invalid"),
        (AddGroup("logs", "main", "l" * 257), "invalid"),
        (MoveKeys("", "metrics"), "invalid"),
        (MoveKeys(P, "dc2"), "not-found"),
        (LeaveDatacenter("metrics"), "conflict"),
        (BelongTo("other", "id", (GROUPS_SERVER,), "main", SECRET), "conflict"),
    ],
)
def test_what_makes_no_sense_is_refused(main: StateHarness, command: c.Command, expected: str) -> None:
    main.done(JoinDatacenter("dc2", "id-of-dc2", (GROUPS_SERVER,), "main"))
    assert code(main, command) == expected


def test_no_datacenter_joins_under_the_name_of_a_group(main: StateHarness) -> None:
    main.done(c.RaiseFeatureLevel(main.term, 9))
    said = JoinDatacenter("metrics", "id-of-metrics", (GROUPS_SERVER,), "main")
    assert "runs on the servers" in main.failed(said, "conflict")
    ((needed,),) = (main.machine.required(RenewDatacenter("metrics", "another", (GROUPS_SERVER,))),)
    assert needed.resource == "internal"  # only this cluster's leader says where it is


def test_a_cluster_without_servers_or_with_odd_ports_has_no_group() -> None:
    assert code(cluster("main"), ADD) == "conflict"
    far = member(1)
    high = Member(far.id, far.raft_address, "10.0.0.1:65530", far.public_key, voter=True)
    assert code(cluster("main", high), ADD) == "conflict"


def test_servers_on_one_host_and_their_groups_have_ports_of_their_own() -> None:
    members = [
        Member(ServerId(f"s{at}#{'0' * 32}"), f"h:{8300 + 10 * at}", f"h:{8301 + 10 * at}", f"{at}" * 40, voter=True)
        for at in (1, 2, 3)
    ]
    main = cluster("main", *members)
    for name in ("one", "two"):
        main.done(AddGroup(name, "main", SECRET))
    assert {one.name: one.number for one in known(main).groups} == {"one": 3, "two": 6}
    assert code(main, AddGroup("three", "main", SECRET)) == "conflict"


def test_there_are_few_groups_and_their_numbers_are_used_again(main: StateHarness) -> None:
    for number in range(7):
        main.done(AddGroup(f"g{number}", "main", SECRET))
    assert code(main, AddGroup("one-more", "main", SECRET)) == "busy"
    main.done(RemoveGroup("metrics"))
    main.refused(RemoveGroup("metrics"))
    main.done(AddGroup("one-more", "main", SECRET))
    assert {one.number for one in known(main).groups} == set(range(1, 9))


def test_a_group_belongs_to_one_cluster(group: StateHarness) -> None:
    first = (ServerElsewhere("10.0.0.1:8311", "1" * 40),)
    group.refused(BelongTo("main", "id-of-main", first, "metrics", SECRET))
    group.done(BelongTo("main", "id-of-main", (GROUPS_SERVER,), "metrics", SECRET))
    assert code(group, BelongTo("other", "id", first, "metrics", SECRET)) == "conflict"
    assert code(group, AddGroup("inner", "metrics", SECRET)) == "conflict"
    assert known(group).homes == (PrefixOwner("", "main", 2),)
    assert code(group, c.KvPut("app/a", b"")) == "moved"


def test_the_secret_of_a_group_moves_keys_and_does_nothing_else(main: StateHarness) -> None:
    main.done(AclStart("boss", b"\1" * 32))
    found = main.machine.authorizer(SECRET)
    assert found is not None

    def may(item: c.Command | Query) -> bool:
        return all(one.granted(found[1]) for one in main.machine.required(item))

    told = YieldKeys(P, "metrics", 1, "id", "l")
    assert may(ReadCopy(P, CopiedTo()))
    assert may(told)
    assert may(c.RegisterClient("id"))
    assert not may(msgspec.structs.replace(told, to="dc2"))
    for item in (KvGet(f"{P}a"), c.KvPut(f"{P}a", b""), ListAside(P), GetUsage(), c.Deregister("n1")):
        assert not may(item)
    writer = Authorizer(
        [parse_rules('{"key_prefix": {"": "write"}}')]
    )  # he could have keys deleted that are not copied
    assert not all(one.granted(writer) for one in main.machine.required(told))
    assert main.machine.authorizer("a guess") is None
    main.done(RemoveGroup("metrics"))
    assert main.machine.authorizer(SECRET) is None


def test_clients_get_the_shard_map(main: StateHarness) -> None:
    main.done(MoveKeys(P, "metrics"))
    for authorizer, leader in ((ALLOW_ALL, "s2"), (Authorizer(), "")):
        found = main.ask(ListGroups(), authorizer).value
        assert [(one.name, one.leader, one.servers) for one in found.groups] == [("metrics", leader, (GROUPS_SERVER,))]
        assert [(home.prefix, home.cluster) for home in found.homes] == [(P, "metrics")]


# --- moving -------------------------------------------------------------------------------------------------------------


def test_keys_move_and_come_back(main: StateHarness, group: StateHarness) -> None:
    for number in range(9):
        main.done(c.KvPut(f"{P}{number}", b"%d" % number, flags=number))
    main.done(c.KvPut("app/a", b"stays"))
    before = pairs(main, P)
    move(main, group, "main", "metrics")
    assert pairs(group, P) == before
    assert known(main).homes == (PrefixOwner(P, "metrics", 2),)
    assert known(group).homes == (PrefixOwner("", "main", 2), PrefixOwner(P, "", 2))
    assert main.machine.row_counts["kv"] == 1
    assert code(main, RemoveGroup("metrics")) == "conflict"
    group.done(c.KvPut(f"{P}0", b"there"))
    move(group, main, "metrics", "main")
    assert pairs(main, P) == {**before, f"{P}0": (b"there", 0)}
    assert known(main).homes == (PrefixOwner(P, "", 2),)
    assert group.machine.row_counts["kv"] == 0
    assert code(group, c.KvPut(f"{P}0", b"")) == "moved"
    main.done(c.KvPut(f"{P}0", b"here again"))
    main.done(RemoveGroup("metrics"))


def test_a_group_stays_until_it_knows_that_its_keys_have_left(main: StateHarness, group: StateHarness) -> None:
    main.done(c.KvPut(f"{P}a", b"1"))
    move(main, group, "main", "metrics")
    main.done(FollowKeys(P, "metrics", deletions=True))
    pull(main, group, P)
    group.done(MoveKeys(P, "main"))
    pull(main, group, P)
    assert info(main, P).in_charge
    assert "on their way" in main.failed(RemoveGroup("metrics"), "conflict")


def test_keys_are_unavailable_while_the_last_ones_are_copied(main: StateHarness, group: StateHarness) -> None:
    main.done(c.KvPut(f"{P}a", b"1"))
    group.done(FollowKeys(P, "main", deletions=True))
    pull(group, main, P)
    main.done(c.KvPut(f"{P}a", b"2"))
    main.done(MoveKeys(P, "metrics"))
    main.refused(MoveKeys(P, "metrics"))
    for state in (main, group):
        assert code(state, c.KvPut(f"{P}a", b"3")) == "moved"
        with pytest.raises(MovedError):
            state.ask(KvGet(f"{P}a"))
    assert code(main, FollowKeys(P, "metrics")) == "conflict"
    assert code(main, RemoveGroup("metrics")) == "conflict"
    pull(group, main, P)
    assert pairs(group, P) == {f"{P}a": (b"2", 0)}
    group.done(c.KvPut(f"{P}a", b"3"))


def test_mirror_of_the_keys_learns_that_they_moved(main: StateHarness, group: StateHarness) -> None:
    """So the deletion of the old keys is no change that a third cluster would copy."""
    main.done(c.KvPut(f"{P}a", b"1"))
    main.done(JoinDatacenter("dc2", "id-of-dc2", (GROUPS_SERVER,), "main"))
    move(main, group, "main", "metrics")
    with pytest.raises(MovedError):
        main.ask(ReadCopy(P, CopiedTo()))
    with pytest.raises(MovedError, match="main"):
        group.ask(ReadCopy("app/", CopiedTo()))


def test_only_the_new_owner_can_have_the_keys_deleted_here(main: StateHarness, group: StateHarness) -> None:
    main.done(c.KvPut(f"{P}a", b"1"))
    main.refused(YieldKeys(P, "metrics", 1, "id-of-metrics", "x:0"))  # nothing was handed over
    main.done(MoveKeys(P, "metrics"))
    main.refused(YieldKeys(P, "metrics", 1, "another", "x:0"))
    group.done(FollowKeys(P, "main", deletions=True))
    pull(group, main, P)
    assert pairs(group, P) == {f"{P}a": (b"1", 0)}


def test_what_must_stay_together_does_not_move(main: StateHarness) -> None:
    main.done(c.CreateSession("s", "", ttl_ms=10_000, node_checks=()))
    main.done(c.KvPut(f"{P}held", b"", acquire="s"))
    assert code(main, MoveKeys(P, "metrics")) == "conflict"
    main.done(c.KvPut(f"{P}held", b"", release="s"))
    main.done(MoveKeys(P, "metrics"))
    for prefix in ("metrics/a/", "m"):
        assert code(main, MoveKeys(prefix, "metrics")) == "conflict"


def test_a_write_under_a_fence_is_refused_without_doubt_about_the_lock(main: StateHarness) -> None:
    """`conflict` would mean to the client that it has lost the lock."""
    main.done(MoveKeys(P, "metrics"))
    fence = c.Fence("nightly", 7)
    for command in (c.KvPut(f"{P}a", b"", fence=fence), c.KvDelete(f"{P}a", fence=fence)):
        assert code(main, command) == "invalid"


def test_blocking_read_is_repeated_while_keys_may_move(main: StateHarness) -> None:
    assert main.machine.index_of(KvGet("app/a"), ALLOW_ALL) is not None
    main.done(MoveKeys(P, "metrics"))
    assert main.machine.index_of(KvGet("app/a"), ALLOW_ALL) is None


def test_keys_without_a_history_stay(main: StateHarness) -> None:
    """The group could not copy what is left, and nobody could use the keys."""
    main.done(k.SetHistory(enabled=False))
    assert code(main, MoveKeys(P, "metrics")) == "no-history"
    assert known(main).homes == ()


def test_a_group_gives_back_only_what_it_has(group: StateHarness, main: StateHarness) -> None:
    assert code(group, MoveKeys(P, "main")) == "conflict"
    assert code(cluster_unreached(), MoveKeys(P, "metrics")) == "conflict"
    main.done(AddGroup("logs", "main", SECRET))
    main.done(RenewDatacenter("logs", "id-of-logs", (GROUPS_SERVER,)))
    main.done(MoveKeys(P, "metrics"))
    assert code(main, MoveKeys(P, "logs")) == "conflict"
    assert code(main, FollowKeys("app/", "logs")) == "conflict"  # they live here
    main.done(JoinDatacenter("dc2", "id-of-dc2", (GROUPS_SERVER,), "main"))
    main.done(FollowKeys("app/", "dc2"))
    assert code(main, MoveKeys("app/", "metrics")) == "conflict"


def test_mirror_does_not_become_the_owner_on_an_unproved_claim(main: StateHarness, group: StateHarness) -> None:
    """What it lacked would be deleted where the keys were handed over."""
    main.done(c.KvPut(f"{P}a", b"1"))
    group.done(FollowKeys(P, "main", deletions=True))
    pull(group, main, P)
    main.done(c.KvPut(f"{P}b", b"2"))
    assert code(group, PromoteKeys(P)) == "conflict"
    main.done(MoveKeys(P, "metrics"))
    pull(group, main, P)
    assert sorted(pairs(group, P)) == [f"{P}a", f"{P}b"]


def test_root_cluster_cannot_claim_all_keys_of_a_group(main: StateHarness, group: StateHarness) -> None:
    main.done(c.KvPut(f"{P}a", b"1"))
    move(main, group, "main", "metrics")
    group.refused(YieldKeys("", "main", 0, "id-of-main", "x:0"))
    assert sorted(pairs(group, P)) == [f"{P}a"]


def test_keys_that_live_in_two_clusters_are_not_followed_as_one(main: StateHarness) -> None:
    main.done(MoveKeys(P, "metrics"))
    assert code(main, FollowKeys("m", "metrics")) == "conflict"


def test_a_datacenter_and_a_group_are_not_both_in_charge(main: StateHarness) -> None:
    main.done(JoinDatacenter("dc2", "id-of-dc2", (GROUPS_SERVER,), "main"))
    main.done(FollowKeys(f"{P}app/", "dc2"))
    assert code(main, MoveKeys(P, "metrics")) == "conflict"  # the group could not copy these keys
    main.done(UnfollowKeys(f"{P}app/"))
    main.done(MoveKeys(P, "metrics"))
    assert code(main, FollowKeys(P, "dc2")) == "moved"
    assert code(main, YieldKeys(P, "dc2", 1, "id-of-dc2", "x:0")) == "moved"


def test_move_finishes_after_the_new_owner_was_rebootstrapped(main: StateHarness, group: StateHarness) -> None:
    main.done(c.KvPut(f"{P}a", b"1"))
    group.done(FollowKeys(P, "main", deletions=True))
    main.done(MoveKeys(P, "metrics"))
    pull(group, main, P)
    told(group, main)
    group.done(EndMove(P))
    main.done(FollowKeys(P, "metrics", deletions=True))
    group.done(MoveKeys(P, "main"))
    pull(main, group, P)
    anew = encode_configuration(Configuration("another-id", "main", (member(1),)))
    main.machine.apply(main.machine.applied + 1, [(1, anew)])
    group.done(BelongTo("main", "another-id", (GROUPS_SERVER,), "metrics", SECRET))
    assert told(main, group) == c.Done(group.index, version=2)


def test_permanently_lost_group_keeps_no_keys_locked(main: StateHarness) -> None:
    main.done(AclStart("boss", b"\1" * 32))
    main.done(c.KvPut(f"{P}a", b"1"))
    main.done(MoveKeys(P, "metrics"))
    assert code(main, RemoveGroup("metrics")) == "conflict"
    needed = main.machine.required(RemoveGroup("metrics", lost=True))
    assert [(one.resource, one.name) for one in needed] == [("operator", ""), ("key", P)]
    main.done(RemoveGroup("metrics", lost=True))
    main.done(c.KvPut(f"{P}b", b"2"))
    assert sorted(pairs(main, P)) == [f"{P}a", f"{P}b"]


def test_few_prefixes_can_move(main: StateHarness) -> None:
    for number in range(MAX_SHARDS):
        main.done(MoveKeys(f"{number}/", "metrics"))
    assert code(main, MoveKeys(P, "metrics")) == "busy"


def cluster_unreached() -> StateHarness:
    state = cluster("main", member(1))
    state.done(ADD)
    return state


def test_a_request_across_the_border_is_refused(main: StateHarness) -> None:
    main.done(MoveKeys(P, "metrics"))
    both = (c.Step(change=c.KvPut(f"{P}a", b"")), c.Step(change=c.KvPut("app/a", b"")))
    assert code(main, c.Transaction(both)) == "conflict"
    assert code(main, c.Transaction(both[:1])) == "moved"
    with pytest.raises(ConflictError, match="apart"):
        main.ask(KvList(""))
    with pytest.raises(ConflictError, match="apart"):
        main.ask(ReadTransaction(tuple(c.Step(look=c.Look("key", name)) for name in (f"{P}a", "app/a"))))
    assert isinstance(main.run(c.Transaction(both[1:])), Transacted)


@pytest.mark.parametrize("seed", range(30))
def test_nothing_is_lost_while_programs_write(main: StateHarness, group: StateHarness, seed: int) -> None:
    """Writes, parts of the copy and moves in any order: each write takes effect in one cluster, or in none."""
    rng, expected = random.Random(seed), dict[str, bytes]()
    states = {"main": main, "metrics": group}
    for number in range(150):
        key, value = f"{P}{rng.randrange(6)}", b"%d" % number
        command = c.KvPut(key, value) if rng.random() < 0.8 else c.KvDelete(key)
        results = [state.run(command) for state in states.values()]
        taken = [one for one in results if isinstance(one, c.Done)]
        assert len(taken) <= 1
        if taken and isinstance(command, c.KvPut):
            expected[key] = value
        elif taken:
            expected.pop(key, None)
        for here, there in (("main", "metrics"), ("metrics", "main")):
            what = rng.random()
            if what < 0.1:
                states[here].run(FollowKeys(P, there, deletions=True))
            elif what < 0.15:
                states[here].run(MoveKeys(P, there))
            elif what < 0.5:
                _copy_one(states[here], states[there], there)
            elif what < 0.6:
                _tell_one(states[here], states[there])
    for number in range(60):
        for here, there in (("main", "metrics"), ("metrics", "main")):
            if number % 20 == 0:  # where a move has begun before the copying
                states[here].run(FollowKeys(P, there, deletions=True))
            _copy_one(states[here], states[there], there)
            _tell_one(states[here], states[there])
    found = [pairs_or_none(state) for state in states.values()]
    (only,) = [one for one in found if one is not None]
    assert {key: value for key, (value, _) in only.items()} == expected


def pairs_or_none(state: StateHarness) -> dict[str, tuple[bytes, int]] | None:
    try:
        return pairs(state, P)
    except MovedError:
        return None


def _copy_one(here: StateHarness, there: StateHarness, source: str) -> None:
    try:
        if not info(here, P).in_charge:
            here.run(CopyKeys(P, source, part(here, there, P)))
    except (ValueError, ConflictError, MovedError):  # it does not follow, or may not copy
        pass


def _tell_one(here: StateHarness, there: StateHarness) -> None:
    try:
        if info(here, P).in_charge:
            done = told(here, there)
            if isinstance(done, c.Done) and done.ok and done.version == 2:
                here.done(EndMove(P))
    except ValueError:
        pass
