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
from coordd.types import Member, ServerId
from tests.support.seeds import seeds
from tests.support.state.harness import StateHarness, with_rules
from tests.unit.state.datacenters.mirroring import info, pairs, part, pull
from tests.unit.state.raft_groups import (
    ADD,
    GROUPS_SERVER,
    PREFIX,
    SECRET,
    cluster,
    failure_code,
    member,
    move,
    send_claim,
)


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
    assert [group.number for group in listed(main).groups] == [2, 1]


def test_server_knows_its_colocated_clusters(main: StateHarness, group: StateHarness) -> None:
    main.done(JoinDatacenter("dc2", "id-of-dc2", (GROUPS_SERVER,), "main"))
    assert (main.machine.has_groups, group.machine.has_groups) == (True, False)
    assert [group.name for group in main.machine.groups()] == ["metrics"]
    assert [main.machine.is_colocated_with(name) for name in ("metrics", "dc2")] == [True, False]
    assert group.machine.is_colocated_with("main")


def test_both_shard_maps_have_the_epoch_of_a_move(main: StateHarness, group: StateHarness) -> None:
    move(main, group, "main", "metrics")
    shards = [state.machine.shards()[PREFIX] for state in (main, group)]
    assert [(shard.cluster, shard.epoch) for shard in shards] == [("metrics", 1), ("", 1)]


def test_group_list_watcher_learns_the_server_addresses(main: StateHarness) -> None:
    before = main.ask(ListGroups()).index
    main.done(RenewDatacenter("metrics", "id-of-metrics", (ServerElsewhere("10.0.0.9:8321", "9" * 40),)))
    assert main.ask(ListGroups()).index > before


def test_group_id_is_learned_and_changes_after_a_rebootstrap(main: StateHarness, group: StateHarness) -> None:
    assert [(group.cluster_id, group.servers) for group in listed(main).groups] == [("id-of-metrics", (GROUPS_SERVER,))]
    main.done(RenewDatacenter("metrics", "another id", (GROUPS_SERVER,)))
    assert [group.cluster_id for group in listed(main).groups] == ["another id"]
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
        (MoveKeys(PREFIX, "dc2"), "not-found"),
        (LeaveDatacenter("metrics"), "conflict"),
        (BelongTo("other", "id", (GROUPS_SERVER,), "main", SECRET), "conflict"),
    ],
)
def test_invalid_group_commands_fail(main: StateHarness, command: c.Command, expected: str) -> None:
    main.done(JoinDatacenter("dc2", "id-of-dc2", (GROUPS_SERVER,), "main"))
    assert failure_code(main, command) == expected


def test_no_datacenter_joins_under_the_name_of_a_group(main: StateHarness) -> None:
    main.raise_level(9)
    join = JoinDatacenter("metrics", "id-of-metrics", (GROUPS_SERVER,), "main")
    assert "runs on the servers" in main.failed(join, "conflict")
    ((needed,),) = (main.machine.required(RenewDatacenter("metrics", "another", (GROUPS_SERVER,))),)
    assert needed.resource == "internal"  # Only this cluster's leader updates a group's servers.


def test_group_needs_servers_with_free_ports() -> None:
    assert failure_code(cluster("main"), ADD) == "conflict"
    far = member(1)
    high = Member(far.id, far.raft_address, "10.0.0.1:65530", far.public_key, voter=True)
    assert failure_code(cluster("main", high), ADD) == "conflict"


def test_groups_on_one_host_get_distinct_ports() -> None:
    members = [
        Member(ServerId(f"s{at}#{'0' * 32}"), f"h:{8300 + 10 * at}", f"h:{8301 + 10 * at}", f"{at}" * 40, voter=True)
        for at in (1, 2, 3)
    ]
    main = cluster("main", *members)
    for name in ("one", "two"):
        main.done(AddGroup(name, "main", SECRET))
    assert {group.name: group.number for group in listed(main).groups} == {"one": 3, "two": 6}
    assert failure_code(main, AddGroup("three", "main", SECRET)) == "conflict"


def test_groups_are_bounded_and_their_numbers_are_reused(main: StateHarness) -> None:
    for number in range(7):
        main.done(AddGroup(f"g{number}", "main", SECRET))
    assert failure_code(main, AddGroup("one-more", "main", SECRET)) == "busy"
    main.done(RemoveGroup("metrics"))
    main.refused(RemoveGroup("metrics"))
    main.done(AddGroup("one-more", "main", SECRET))
    assert {group.number for group in listed(main).groups} == set(range(1, 9))


def test_group_belongs_to_one_cluster(group: StateHarness) -> None:
    first = (ServerElsewhere("10.0.0.1:8311", "1" * 40),)
    group.refused(BelongTo("main", "id-of-main", first, "metrics", SECRET))
    group.done(BelongTo("main", "id-of-main", (GROUPS_SERVER,), "metrics", SECRET))
    assert failure_code(group, BelongTo("other", "id", first, "metrics", SECRET)) == "conflict"
    assert failure_code(group, AddGroup("inner", "metrics", SECRET)) == "conflict"
    assert listed(group).homes == (PrefixOwner("", "main", 2),)
    assert failure_code(group, c.KvPut("app/a", b"")) == "moved"


def test_group_secret_only_authorizes_moving_keys(main: StateHarness) -> None:
    main.done(AclStart("boss", b"\1" * 32))
    authorizer = main.authorizer(SECRET)

    def may(item: c.Command | Query) -> bool:
        return all(permission.granted(authorizer) for permission in main.machine.required(item))

    claim = YieldKeys(PREFIX, "metrics", 1, "id", "l")
    assert may(ReadCopy(PREFIX, CopiedTo()))
    assert may(claim)
    assert may(c.RegisterClient("id"))
    assert not may(msgspec.structs.replace(claim, to="dc2"))
    for item in (KvGet(f"{PREFIX}a"), c.KvPut(f"{PREFIX}a", b""), ListAside(PREFIX), GetUsage(), c.Deregister("n1")):
        assert not may(item)
    # A forged claim would delete keys that are not copied yet.
    writer = with_rules('{"key_prefix": {"": "write"}}')
    assert not all(permission.granted(writer) for permission in main.machine.required(claim))
    assert main.machine.authorizer("a guess") is None
    main.done(RemoveGroup("metrics"))
    assert main.machine.authorizer(SECRET) is None


def test_clients_get_the_shard_map(main: StateHarness) -> None:
    main.done(MoveKeys(PREFIX, "metrics"))
    for authorizer, leader in ((ALLOW_ALL, "s2"), (Authorizer(), "")):
        shard_map = main.ask(ListGroups(), authorizer).value
        assert [(group.name, group.leader, group.servers) for group in shard_map.groups] == [
            ("metrics", leader, (GROUPS_SERVER,))
        ]
        assert [(home.prefix, home.cluster) for home in shard_map.homes] == [(PREFIX, "metrics")]


# --- moving -------------------------------------------------------------------------------------------------------------


def test_keys_move_and_come_back(main: StateHarness, group: StateHarness) -> None:
    for number in range(9):
        main.done(c.KvPut(f"{PREFIX}{number}", b"%d" % number, flags=number))
    main.done(c.KvPut("app/a", b"stays"))
    before = pairs(main, PREFIX)
    move(main, group, "main", "metrics")
    assert pairs(group, PREFIX) == before
    assert listed(main).homes == (PrefixOwner(PREFIX, "metrics", 2),)
    assert listed(group).homes == (PrefixOwner("", "main", 2), PrefixOwner(PREFIX, "", 2))
    assert main.machine.row_counts["kv"] == 1
    assert failure_code(main, RemoveGroup("metrics")) == "conflict"
    group.done(c.KvPut(f"{PREFIX}0", b"there"))
    move(group, main, "metrics", "main")
    assert pairs(main, PREFIX) == {**before, f"{PREFIX}0": (b"there", 0)}
    assert listed(main).homes == (PrefixOwner(PREFIX, "", 2),)
    assert group.machine.row_counts["kv"] == 0
    assert failure_code(group, c.KvPut(f"{PREFIX}0", b"")) == "moved"
    main.done(c.KvPut(f"{PREFIX}0", b"here again"))
    main.done(RemoveGroup("metrics"))


def test_group_cannot_be_removed_until_it_knows_that_its_keys_moved(main: StateHarness, group: StateHarness) -> None:
    main.done(c.KvPut(f"{PREFIX}a", b"1"))
    move(main, group, "main", "metrics")
    main.done(FollowKeys(PREFIX, "metrics", deletions=True))
    pull(main, group, PREFIX)
    group.done(MoveKeys(PREFIX, "main"))
    pull(main, group, PREFIX)
    assert info(main, PREFIX).in_charge
    assert "still being moved" in main.failed(RemoveGroup("metrics"), "conflict")


def test_keys_are_unavailable_while_the_last_ones_are_copied(main: StateHarness, group: StateHarness) -> None:
    main.done(c.KvPut(f"{PREFIX}a", b"1"))
    group.done(FollowKeys(PREFIX, "main", deletions=True))
    pull(group, main, PREFIX)
    main.done(c.KvPut(f"{PREFIX}a", b"2"))
    main.done(MoveKeys(PREFIX, "metrics"))
    main.refused(MoveKeys(PREFIX, "metrics"))
    for state in (main, group):
        assert failure_code(state, c.KvPut(f"{PREFIX}a", b"3")) == "moved"
        with pytest.raises(MovedError):
            state.ask(KvGet(f"{PREFIX}a"))
    assert failure_code(main, FollowKeys(PREFIX, "metrics")) == "conflict"
    assert failure_code(main, RemoveGroup("metrics")) == "conflict"
    pull(group, main, PREFIX)
    assert pairs(group, PREFIX) == {f"{PREFIX}a": (b"2", 0)}
    group.done(c.KvPut(f"{PREFIX}a", b"3"))


def test_mirror_of_the_keys_learns_that_they_moved(main: StateHarness, group: StateHarness) -> None:
    """Otherwise a third cluster would mirror the deletion of the old keys."""
    main.done(c.KvPut(f"{PREFIX}a", b"1"))
    main.done(JoinDatacenter("dc2", "id-of-dc2", (GROUPS_SERVER,), "main"))
    move(main, group, "main", "metrics")
    with pytest.raises(MovedError):
        main.ask(ReadCopy(PREFIX, CopiedTo()))
    with pytest.raises(MovedError, match="main"):
        group.ask(ReadCopy("app/", CopiedTo()))


def test_only_the_new_owner_can_trigger_deletion_of_the_old_keys(main: StateHarness, group: StateHarness) -> None:
    main.done(c.KvPut(f"{PREFIX}a", b"1"))
    main.refused(YieldKeys(PREFIX, "metrics", 1, "id-of-metrics", "x:0"))  # nothing was handed over
    main.done(MoveKeys(PREFIX, "metrics"))
    main.refused(YieldKeys(PREFIX, "metrics", 1, "another", "x:0"))
    group.done(FollowKeys(PREFIX, "main", deletions=True))
    pull(group, main, PREFIX)
    assert pairs(group, PREFIX) == {f"{PREFIX}a": (b"1", 0)}


def test_prefix_with_locked_keys_or_an_overlap_does_not_move(main: StateHarness) -> None:
    main.done(c.CreateSession("s", "", ttl_ms=10_000, node_checks=()))
    main.done(c.KvPut(f"{PREFIX}held", b"", acquire="s"))
    assert failure_code(main, MoveKeys(PREFIX, "metrics")) == "conflict"
    main.done(c.KvPut(f"{PREFIX}held", b"", release="s"))
    main.done(MoveKeys(PREFIX, "metrics"))
    for prefix in ("metrics/a/", "m"):
        assert failure_code(main, MoveKeys(prefix, "metrics")) == "conflict"


def test_fenced_write_to_a_moved_key_is_invalid_not_a_conflict(main: StateHarness) -> None:
    """The client would take `conflict` for the loss of its lock."""
    main.done(MoveKeys(PREFIX, "metrics"))
    fence = c.Fence("nightly", 7)
    for command in (c.KvPut(f"{PREFIX}a", b"", fence=fence), c.KvDelete(f"{PREFIX}a", fence=fence)):
        assert failure_code(main, command) == "invalid"


def test_blocking_read_is_repeated_while_keys_may_move(main: StateHarness) -> None:
    assert main.machine.index_of(KvGet("app/a"), ALLOW_ALL) is not None
    main.done(MoveKeys(PREFIX, "metrics"))
    assert main.machine.index_of(KvGet("app/a"), ALLOW_ALL) is None


def test_move_requires_the_key_history(main: StateHarness) -> None:
    """Without it the group could not copy the last changes, and the keys would stay unavailable."""
    main.done(k.SetHistory(enabled=False))
    assert failure_code(main, MoveKeys(PREFIX, "metrics")) == "no-history"
    assert listed(main).homes == ()


def test_only_the_owner_can_move_a_prefix(group: StateHarness, main: StateHarness) -> None:
    assert failure_code(group, MoveKeys(PREFIX, "main")) == "conflict"
    assert failure_code(cluster_with_unreached_group(), MoveKeys(PREFIX, "metrics")) == "conflict"
    main.done(AddGroup("logs", "main", SECRET))
    main.done(RenewDatacenter("logs", "id-of-logs", (GROUPS_SERVER,)))
    main.done(MoveKeys(PREFIX, "metrics"))
    assert failure_code(main, MoveKeys(PREFIX, "logs")) == "conflict"
    assert failure_code(main, FollowKeys("app/", "logs")) == "conflict"  # This cluster owns these keys.
    main.done(JoinDatacenter("dc2", "id-of-dc2", (GROUPS_SERVER,), "main"))
    main.done(FollowKeys("app/", "dc2"))
    assert failure_code(main, MoveKeys("app/", "metrics")) == "conflict"


def test_mirror_does_not_become_the_owner_on_an_unproved_claim(main: StateHarness, group: StateHarness) -> None:
    """Keys that the mirror still lacks would be deleted at the old owner."""
    main.done(c.KvPut(f"{PREFIX}a", b"1"))
    group.done(FollowKeys(PREFIX, "main", deletions=True))
    pull(group, main, PREFIX)
    main.done(c.KvPut(f"{PREFIX}b", b"2"))
    assert failure_code(group, PromoteKeys(PREFIX)) == "conflict"
    main.done(MoveKeys(PREFIX, "metrics"))
    pull(group, main, PREFIX)
    assert sorted(pairs(group, PREFIX)) == [f"{PREFIX}a", f"{PREFIX}b"]


def test_root_cluster_cannot_claim_all_keys_of_a_group(main: StateHarness, group: StateHarness) -> None:
    main.done(c.KvPut(f"{PREFIX}a", b"1"))
    move(main, group, "main", "metrics")
    group.refused(YieldKeys("", "main", 0, "id-of-main", "x:0"))
    assert sorted(pairs(group, PREFIX)) == [f"{PREFIX}a"]


def test_prefix_that_spans_two_clusters_cannot_be_followed(main: StateHarness) -> None:
    main.done(MoveKeys(PREFIX, "metrics"))
    assert failure_code(main, FollowKeys("m", "metrics")) == "conflict"


def test_prefix_cannot_be_both_mirrored_and_moved(main: StateHarness) -> None:
    main.done(JoinDatacenter("dc2", "id-of-dc2", (GROUPS_SERVER,), "main"))
    main.done(FollowKeys(f"{PREFIX}app/", "dc2"))
    assert failure_code(main, MoveKeys(PREFIX, "metrics")) == "conflict"  # the group could not copy these keys
    main.done(UnfollowKeys(f"{PREFIX}app/"))
    main.done(MoveKeys(PREFIX, "metrics"))
    assert failure_code(main, FollowKeys(PREFIX, "dc2")) == "moved"
    assert failure_code(main, YieldKeys(PREFIX, "dc2", 1, "id-of-dc2", "x:0")) == "moved"


def test_move_finishes_after_the_new_owner_was_rebootstrapped(main: StateHarness, group: StateHarness) -> None:
    main.done(c.KvPut(f"{PREFIX}a", b"1"))
    group.done(FollowKeys(PREFIX, "main", deletions=True))
    main.done(MoveKeys(PREFIX, "metrics"))
    pull(group, main, PREFIX)
    send_claim(group, main)
    group.done(EndMove(PREFIX))
    main.done(FollowKeys(PREFIX, "metrics", deletions=True))
    group.done(MoveKeys(PREFIX, "main"))
    pull(main, group, PREFIX)
    main.configure("another-id", "main", member(1))
    group.done(BelongTo("main", "another-id", (GROUPS_SERVER,), "metrics", SECRET))
    assert send_claim(main, group) == c.Done(group.index, version=2)


def test_permanently_lost_group_keeps_no_keys_locked(main: StateHarness) -> None:
    main.done(AclStart("boss", b"\1" * 32))
    main.done(c.KvPut(f"{PREFIX}a", b"1"))
    main.done(MoveKeys(PREFIX, "metrics"))
    assert failure_code(main, RemoveGroup("metrics")) == "conflict"
    needed = main.machine.required(RemoveGroup("metrics", lost=True))
    assert [(permission.resource, permission.name) for permission in needed] == [("operator", ""), ("key", PREFIX)]
    main.done(RemoveGroup("metrics", lost=True))
    main.done(c.KvPut(f"{PREFIX}b", b"2"))
    assert sorted(pairs(main, PREFIX)) == [f"{PREFIX}a", f"{PREFIX}b"]


def test_shard_map_is_bounded(main: StateHarness) -> None:
    for number in range(MAX_SHARDS):
        main.done(MoveKeys(f"{number}/", "metrics"))
    assert failure_code(main, MoveKeys(PREFIX, "metrics")) == "busy"


def cluster_with_unreached_group() -> StateHarness:
    state = cluster("main", member(1))
    state.done(ADD)
    return state


def test_request_that_spans_clusters_is_refused(main: StateHarness) -> None:
    main.done(MoveKeys(PREFIX, "metrics"))
    both = (c.Step(change=c.KvPut(f"{PREFIX}a", b"")), c.Step(change=c.KvPut("app/a", b"")))
    assert failure_code(main, c.Transaction(both)) == "conflict"
    assert failure_code(main, c.Transaction(both[:1])) == "moved"
    with pytest.raises(ConflictError, match="separate request"):
        main.ask(KvList(""))
    with pytest.raises(ConflictError, match="separate request"):
        main.ask(ReadTransaction(tuple(c.Step(look=c.Look("key", name)) for name in (f"{PREFIX}a", "app/a"))))
    assert isinstance(main.run(c.Transaction(both[1:])), Transacted)


@pytest.mark.slow
@seeds(30)
def test_no_write_is_lost_during_random_moves(main: StateHarness, group: StateHarness, seed: int) -> None:
    """Each write takes effect in at most one cluster."""
    rng, expected = random.Random(seed), dict[str, bytes]()
    states = {"main": main, "metrics": group}
    for number in range(150):
        key, value = f"{PREFIX}{rng.randrange(6)}", b"%d" % number
        command = c.KvPut(key, value) if rng.random() < 0.8 else c.KvDelete(key)
        results = [state.run(command) for state in states.values()]
        accepted = [result for result in results if isinstance(result, c.Done)]
        assert len(accepted) <= 1
        if accepted and isinstance(command, c.KvPut):
            expected[key] = value
        elif accepted:
            expected.pop(key, None)
        for here, there in (("main", "metrics"), ("metrics", "main")):
            draw = rng.random()
            if draw < 0.1:
                states[here].run(FollowKeys(PREFIX, there, deletions=True))
            elif draw < 0.15:
                states[here].run(MoveKeys(PREFIX, there))
            elif draw < 0.5:
                _copy_chunk(states[here], states[there], there)
            elif draw < 0.6:
                _claim_if_owner(states[here], states[there])
    for number in range(60):
        for here, there in (("main", "metrics"), ("metrics", "main")):
            if number % 20 == 0:  # A move may have begun before the mirror.
                states[here].run(FollowKeys(PREFIX, there, deletions=True))
            _copy_chunk(states[here], states[there], there)
            _claim_if_owner(states[here], states[there])
    contents = [pairs_or_none(state) for state in states.values()]
    (only,) = [content for content in contents if content is not None]
    assert {key: value for key, (value, _) in only.items()} == expected


def pairs_or_none(state: StateHarness) -> dict[str, tuple[bytes, int]] | None:
    try:
        return pairs(state, PREFIX)
    except MovedError:
        return None


def _copy_chunk(here: StateHarness, there: StateHarness, source: str) -> None:
    try:
        if not info(here, PREFIX).in_charge:
            here.run(CopyKeys(PREFIX, source, part(here, there, PREFIX)))
    except ValueError, ConflictError, MovedError:  # It does not follow the prefix, or may not read it.
        pass


def _claim_if_owner(here: StateHarness, there: StateHarness) -> None:
    try:
        if info(here, PREFIX).in_charge:
            done = send_claim(here, there)
            if isinstance(done, c.Done) and done.ok and done.version == 2:
                here.done(EndMove(PREFIX))
    except ValueError:
        pass
