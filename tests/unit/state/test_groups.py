"""Raft groups: creating them, and moving a prefix between clusters so that exactly one owns it."""

import random

import msgspec
import pytest

from coordd.access.authorizer import ALLOW_ALL, Authorizer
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
from tests.unit.state.harness import StateHarness, with_rules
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


def listed(state: StateHarness) -> Groups:
    return state.get(Groups, ListGroups())


# --- groups ---


def test_group_runs_on_the_voters_of_its_root_cluster() -> None:
    main = cluster("main", member(1), member(2), member(3, voter=False))
    main.done(ADD)
    servers = tuple(ServerElsewhere(f"10.0.0.{number}:8321", f"{number}" * 40) for number in (1, 2))
    assert listed(main).groups == (GroupInfo("metrics", 1, "", servers, "s2", main.index),)
    main.refused(ADD)
    main.done(AddGroup("logs", "main", SECRET))
    assert [one.number for one in listed(main).groups] == [2, 1]


def test_server_knows_its_colocated_clusters(main: StateHarness, group: StateHarness) -> None:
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
    assert [(one.cluster_id, one.servers) for one in listed(main).groups] == [("id-of-metrics", (GROUPS_SERVER,))]
    main.done(RenewDatacenter("metrics", "another id", (GROUPS_SERVER,)))
    assert [one.cluster_id for one in listed(main).groups] == ["another id"]
    group.refused(
        RenewDatacenter("main", "another id", (GROUPS_SERVER,))
    )  # Only `BelongTo` changes the root cluster's id.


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
def test_invalid_group_commands_fail(main: StateHarness, command: c.Command, expected: str) -> None:
    main.done(JoinDatacenter("dc2", "id-of-dc2", (GROUPS_SERVER,), "main"))
    assert code(main, command) == expected


def test_no_datacenter_joins_under_the_name_of_a_group(main: StateHarness) -> None:
    main.raise_level(9)
    join = JoinDatacenter("metrics", "id-of-metrics", (GROUPS_SERVER,), "main")
    assert "runs on the servers" in main.failed(join, "conflict")
    ((needed,),) = (main.machine.required(RenewDatacenter("metrics", "another", (GROUPS_SERVER,))),)
    assert needed.resource == "internal"  # Only this cluster's leader updates a group's servers.


def test_group_needs_servers_with_free_ports() -> None:
    assert code(cluster("main"), ADD) == "conflict"
    far = member(1)
    high = Member(far.id, far.raft_address, "10.0.0.1:65530", far.public_key, voter=True)
    assert code(cluster("main", high), ADD) == "conflict"


def test_groups_on_one_host_get_distinct_ports() -> None:
    members = [
        Member(ServerId(f"s{at}#{'0' * 32}"), f"h:{8300 + 10 * at}", f"h:{8301 + 10 * at}", f"{at}" * 40, voter=True)
        for at in (1, 2, 3)
    ]
    main = cluster("main", *members)
    for name in ("one", "two"):
        main.done(AddGroup(name, "main", SECRET))
    assert {one.name: one.number for one in listed(main).groups} == {"one": 3, "two": 6}
    assert code(main, AddGroup("three", "main", SECRET)) == "conflict"


def test_groups_are_bounded_and_their_numbers_are_reused(main: StateHarness) -> None:
    for number in range(7):
        main.done(AddGroup(f"g{number}", "main", SECRET))
    assert code(main, AddGroup("one-more", "main", SECRET)) == "busy"
    main.done(RemoveGroup("metrics"))
    main.refused(RemoveGroup("metrics"))
    main.done(AddGroup("one-more", "main", SECRET))
    assert {one.number for one in listed(main).groups} == set(range(1, 9))


def test_a_group_belongs_to_one_cluster(group: StateHarness) -> None:
    first = (ServerElsewhere("10.0.0.1:8311", "1" * 40),)
    group.refused(BelongTo("main", "id-of-main", first, "metrics", SECRET))
    group.done(BelongTo("main", "id-of-main", (GROUPS_SERVER,), "metrics", SECRET))
    assert code(group, BelongTo("other", "id", first, "metrics", SECRET)) == "conflict"
    assert code(group, AddGroup("inner", "metrics", SECRET)) == "conflict"
    assert listed(group).homes == (PrefixOwner("", "main", 2),)
    assert code(group, c.KvPut("app/a", b"")) == "moved"


def test_group_secret_only_authorizes_moving_keys(main: StateHarness) -> None:
    main.done(AclStart("boss", b"\1" * 32))
    authorizer = main.authorizer(SECRET)

    def may(item: c.Command | Query) -> bool:
        return all(one.granted(authorizer) for one in main.machine.required(item))

    claim = YieldKeys(P, "metrics", 1, "id", "l")
    assert may(ReadCopy(P, CopiedTo()))
    assert may(claim)
    assert may(c.RegisterClient("id"))
    assert not may(msgspec.structs.replace(claim, to="dc2"))
    for item in (KvGet(f"{P}a"), c.KvPut(f"{P}a", b""), ListAside(P), GetUsage(), c.Deregister("n1")):
        assert not may(item)
    # A forged claim would delete keys that are not copied yet.
    writer = with_rules('{"key_prefix": {"": "write"}}')
    assert not all(one.granted(writer) for one in main.machine.required(claim))
    assert main.machine.authorizer("a guess") is None
    main.done(RemoveGroup("metrics"))
    assert main.machine.authorizer(SECRET) is None


def test_clients_get_the_shard_map(main: StateHarness) -> None:
    main.done(MoveKeys(P, "metrics"))
    for authorizer, leader in ((ALLOW_ALL, "s2"), (Authorizer(), "")):
        shard_map = main.ask(ListGroups(), authorizer).value
        assert [(one.name, one.leader, one.servers) for one in shard_map.groups] == [
            ("metrics", leader, (GROUPS_SERVER,))
        ]
        assert [(home.prefix, home.cluster) for home in shard_map.homes] == [(P, "metrics")]


# --- moving -------------------------------------------------------------------------------------------------------------


def test_keys_move_and_come_back(main: StateHarness, group: StateHarness) -> None:
    for number in range(9):
        main.done(c.KvPut(f"{P}{number}", b"%d" % number, flags=number))
    main.done(c.KvPut("app/a", b"stays"))
    before = pairs(main, P)
    move(main, group, "main", "metrics")
    assert pairs(group, P) == before
    assert listed(main).homes == (PrefixOwner(P, "metrics", 2),)
    assert listed(group).homes == (PrefixOwner("", "main", 2), PrefixOwner(P, "", 2))
    assert main.machine.row_counts["kv"] == 1
    assert code(main, RemoveGroup("metrics")) == "conflict"
    group.done(c.KvPut(f"{P}0", b"there"))
    move(group, main, "metrics", "main")
    assert pairs(main, P) == {**before, f"{P}0": (b"there", 0)}
    assert listed(main).homes == (PrefixOwner(P, "", 2),)
    assert group.machine.row_counts["kv"] == 0
    assert code(group, c.KvPut(f"{P}0", b"")) == "moved"
    main.done(c.KvPut(f"{P}0", b"here again"))
    main.done(RemoveGroup("metrics"))


def test_group_cannot_be_removed_until_it_knows_that_its_keys_moved(main: StateHarness, group: StateHarness) -> None:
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
    """Otherwise a third cluster would mirror the deletion of the old keys."""
    main.done(c.KvPut(f"{P}a", b"1"))
    main.done(JoinDatacenter("dc2", "id-of-dc2", (GROUPS_SERVER,), "main"))
    move(main, group, "main", "metrics")
    with pytest.raises(MovedError):
        main.ask(ReadCopy(P, CopiedTo()))
    with pytest.raises(MovedError, match="main"):
        group.ask(ReadCopy("app/", CopiedTo()))


def test_only_the_new_owner_can_trigger_deletion_of_the_old_keys(main: StateHarness, group: StateHarness) -> None:
    main.done(c.KvPut(f"{P}a", b"1"))
    main.refused(YieldKeys(P, "metrics", 1, "id-of-metrics", "x:0"))  # nothing was handed over
    main.done(MoveKeys(P, "metrics"))
    main.refused(YieldKeys(P, "metrics", 1, "another", "x:0"))
    group.done(FollowKeys(P, "main", deletions=True))
    pull(group, main, P)
    assert pairs(group, P) == {f"{P}a": (b"1", 0)}


def test_prefix_with_locked_keys_or_an_overlap_does_not_move(main: StateHarness) -> None:
    main.done(c.CreateSession("s", "", ttl_ms=10_000, node_checks=()))
    main.done(c.KvPut(f"{P}held", b"", acquire="s"))
    assert code(main, MoveKeys(P, "metrics")) == "conflict"
    main.done(c.KvPut(f"{P}held", b"", release="s"))
    main.done(MoveKeys(P, "metrics"))
    for prefix in ("metrics/a/", "m"):
        assert code(main, MoveKeys(prefix, "metrics")) == "conflict"


def test_fenced_write_to_a_moved_key_is_invalid_not_a_conflict(main: StateHarness) -> None:
    """The client would take `conflict` for the loss of its lock."""
    main.done(MoveKeys(P, "metrics"))
    fence = c.Fence("nightly", 7)
    for command in (c.KvPut(f"{P}a", b"", fence=fence), c.KvDelete(f"{P}a", fence=fence)):
        assert code(main, command) == "invalid"


def test_blocking_read_is_repeated_while_keys_may_move(main: StateHarness) -> None:
    assert main.machine.index_of(KvGet("app/a"), ALLOW_ALL) is not None
    main.done(MoveKeys(P, "metrics"))
    assert main.machine.index_of(KvGet("app/a"), ALLOW_ALL) is None


def test_move_requires_the_key_history(main: StateHarness) -> None:
    """Without it the group could not copy the last changes, and the keys would stay unavailable."""
    main.done(k.SetHistory(enabled=False))
    assert code(main, MoveKeys(P, "metrics")) == "no-history"
    assert listed(main).homes == ()


def test_only_the_owner_can_move_a_prefix(group: StateHarness, main: StateHarness) -> None:
    assert code(group, MoveKeys(P, "main")) == "conflict"
    assert code(cluster_with_unreached_group(), MoveKeys(P, "metrics")) == "conflict"
    main.done(AddGroup("logs", "main", SECRET))
    main.done(RenewDatacenter("logs", "id-of-logs", (GROUPS_SERVER,)))
    main.done(MoveKeys(P, "metrics"))
    assert code(main, MoveKeys(P, "logs")) == "conflict"
    assert code(main, FollowKeys("app/", "logs")) == "conflict"  # This cluster owns these keys.
    main.done(JoinDatacenter("dc2", "id-of-dc2", (GROUPS_SERVER,), "main"))
    main.done(FollowKeys("app/", "dc2"))
    assert code(main, MoveKeys("app/", "metrics")) == "conflict"


def test_mirror_does_not_become_the_owner_on_an_unproved_claim(main: StateHarness, group: StateHarness) -> None:
    """Keys that the mirror still lacks would be deleted at the old owner."""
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


def test_prefix_that_spans_two_clusters_cannot_be_followed(main: StateHarness) -> None:
    main.done(MoveKeys(P, "metrics"))
    assert code(main, FollowKeys("m", "metrics")) == "conflict"


def test_prefix_cannot_be_both_mirrored_and_moved(main: StateHarness) -> None:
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
    configuration = encode_configuration(Configuration("another-id", "main", (member(1),)))
    main.machine.apply(main.machine.applied + 1, [(1, configuration)])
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


def test_shard_map_is_bounded(main: StateHarness) -> None:
    for number in range(MAX_SHARDS):
        main.done(MoveKeys(f"{number}/", "metrics"))
    assert code(main, MoveKeys(P, "metrics")) == "busy"


def cluster_with_unreached_group() -> StateHarness:
    state = cluster("main", member(1))
    state.done(ADD)
    return state


def test_request_that_spans_clusters_is_refused(main: StateHarness) -> None:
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
def test_no_write_is_lost_during_random_moves(main: StateHarness, group: StateHarness, seed: int) -> None:
    """Each write takes effect in at most one cluster."""
    rng, expected = random.Random(seed), dict[str, bytes]()
    states = {"main": main, "metrics": group}
    for number in range(150):
        key, value = f"{P}{rng.randrange(6)}", b"%d" % number
        command = c.KvPut(key, value) if rng.random() < 0.8 else c.KvDelete(key)
        results = [state.run(command) for state in states.values()]
        accepted = [one for one in results if isinstance(one, c.Done)]
        assert len(accepted) <= 1
        if accepted and isinstance(command, c.KvPut):
            expected[key] = value
        elif accepted:
            expected.pop(key, None)
        for here, there in (("main", "metrics"), ("metrics", "main")):
            draw = rng.random()
            if draw < 0.1:
                states[here].run(FollowKeys(P, there, deletions=True))
            elif draw < 0.15:
                states[here].run(MoveKeys(P, there))
            elif draw < 0.5:
                _copy_chunk(states[here], states[there], there)
            elif draw < 0.6:
                _claim_if_owner(states[here], states[there])
    for number in range(60):
        for here, there in (("main", "metrics"), ("metrics", "main")):
            if number % 20 == 0:  # A move may have begun before the mirror.
                states[here].run(FollowKeys(P, there, deletions=True))
            _copy_chunk(states[here], states[there], there)
            _claim_if_owner(states[here], states[there])
    contents = [pairs_or_none(state) for state in states.values()]
    (only,) = [one for one in contents if one is not None]
    assert {key: value for key, (value, _) in only.items()} == expected


def pairs_or_none(state: StateHarness) -> dict[str, tuple[bytes, int]] | None:
    try:
        return pairs(state, P)
    except MovedError:
        return None


def _copy_chunk(here: StateHarness, there: StateHarness, source: str) -> None:
    try:
        if not info(here, P).in_charge:
            here.run(CopyKeys(P, source, part(here, there, P)))
    except (ValueError, ConflictError, MovedError):  # It does not follow the prefix, or may not read it.
        pass


def _claim_if_owner(here: StateHarness, there: StateHarness) -> None:
    try:
        if info(here, P).in_charge:
            done = told(here, there)
            if isinstance(done, c.Done) and done.ok and done.version == 2:
                here.done(EndMove(P))
    except ValueError:
        pass
