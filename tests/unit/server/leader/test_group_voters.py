"""How a Raft group follows the root cluster's voters, and what the root cluster reports about it."""

from msgspec.structs import replace

from coordd.messages.bootstrap import JoinRequest
from coordd.messages.client import ClusterHealth, Error, HealthRequest, Ok, RemoveServersRequest, Written
from coordd.messages.datacenter import RenewDatacenter, ServerElsewhere
from coordd.messages.groups import AddGroup
from coordd.messages.reports import ClusterStatus, RootView
from coordd.raft.events import Change, PromoteServer, RemoveServers, ReplaceVoter
from coordd.server.leader.auto_join import Membership, decide_admission
from coordd.server.leader.autopilot import Server
from coordd.server.leader.group_voters import follow_root, newest_status, removal_obstacle
from tests.unit.server.builders import key, sid, write
from tests.unit.server.requests.test_api import raise_level
from tests.unit.server.support import Desk, member

A, B, C = (Server(sid(name), voter=True, stable=60) for name in "abc")
D = Server(sid("d"), voter=False, standby=True, stable=60)
SERVERS = (ServerElsewhere("10.0.0.1:8321", key("a")),)


def changes(servers: list[Server], voters: str, non_voters: str = "", unreachable: str = "") -> list[Change]:
    root = RootView(tuple(voters), tuple(non_voters), tuple(unreachable), 0.0)
    return [advice.change for advice in follow_root(servers, root) if advice.change is not None]


def test_voter_of_the_root_cluster_is_promoted_and_its_standby_is_not() -> None:
    assert changes([A, D], "ad") == [PromoteServer(D.id)]
    assert changes([A, D._replace(joining=True)], "ad") == []
    assert changes([A, B, C._replace(silent=1e6, stable=0), D], "abc", "d") == []


def test_swap_with_a_standby_is_repeated_in_the_group() -> None:
    assert changes([A, B, C, D], "abd", "c") == [ReplaceVoter(C.id, D.id)]


def test_removed_voter_stays_until_its_replacement_votes() -> None:
    removal = [RemoveServers((C.id,))]
    assert changes([A, B, C], "abd") == []
    assert changes([A, B, C], "abd", unreachable="d") == removal
    assert changes([A, B, C._replace(silent=10)], "abd") == removal
    assert changes([A, B, C, D._replace(voter=True)], "abd") == removal


def test_removed_standby_leaves_the_group() -> None:
    assert changes([A, D], "a") == [RemoveServers((D.id,))]


def test_nothing_changes_while_the_root_membership_is_unknown() -> None:
    assert follow_root([A, B, C._replace(silent=1e6, stable=0), D], None) == []


def test_group_admits_only_root_members_even_if_it_removed_them() -> None:
    returning = JoinRequest(member(sid("s4")), "c1", 1, 12)
    admitted = decide_admission(returning, Membership("c1", True, [A], (), ("a", "s4")))
    refused = decide_admission(replace(returning, cluster_id=""), Membership("c1", True, [A], (), ("a",)))
    assert admitted is not None
    assert admitted.request is not None
    assert refused == ("server s4 is not a member of the root cluster", None)


def with_group(desk: Desk) -> tuple[str, ...]:
    """Add the group g, and return the names of the root cluster's servers."""
    raise_level(desk)
    assert isinstance(desk.answer(write(AddGroup("g", "main", "s" * 64))), Written)
    desk.side.writes.propose(RenewDatacenter("g", "c2", SERVERS), desk.now)
    desk.pass_time(0.2)
    return tuple(server.name for server in desk.world.node.members)


def report(desk: Desk, leader: str, voters: tuple[str, ...], healthy: tuple[str, ...] = ()) -> None:
    status = ClusterStatus("g", 1, leader, 1, voters, healthy, servers=SERVERS)
    desk.operator.reports.local_groups = lambda now: (status,)


def health(desk: Desk) -> tuple[bool, int, tuple[str, ...]]:
    reply = desk.answer(HealthRequest())
    assert isinstance(reply, ClusterHealth)
    return reply.healthy, reply.failure_tolerance, reply.advice


def test_failure_tolerance_is_that_of_the_weakest_group(desk: Desk) -> None:
    names = with_group(desk)
    report(desk, names[0], names, names)
    assert health(desk) == (True, 1, ())
    report(desk, names[0], names[:2], names[:2])
    text = f"group g can tolerate 0 voter failures: it is waiting for {names[2]} to become a voter"
    assert health(desk) == (False, 0, (text,))
    report(desk, names[0], names, names[:2])
    assert health(desk) == (False, 0, ("group g can tolerate 0 voter failures: not all of its voters are healthy",))
    report(desk, "", names)
    assert health(desk) == (False, 0, ("group g has no leader",))


def test_server_is_not_removed_while_a_group_needs_it(desk: Desk) -> None:
    names = with_group(desk)
    report(desk, names[2], names[2:])
    refusal = desk.answer(RemoveServersRequest(names[2:]))
    assert isinstance(refusal, Error)
    assert (refusal.code, "group g is still waiting" in refusal.text) == ("busy", True)
    number = desk.ask(RemoveServersRequest(names[2:], force=True))
    desk.pass_time(0.5)
    assert [type(reply) for reply in desk.told.to(number)] == [Ok]


def test_removal_is_acknowledged_once_the_groups_have_followed(desk: Desk) -> None:
    names = with_group(desk)
    report(desk, names[0], names, names)
    number = desk.ask(RemoveServersRequest(names[2:]))
    desk.pass_time(0.5)
    assert (len(desk.world.node.members), desk.told.to(number)) == (2, [])
    report(desk, names[0], names[:2], names[:2])
    desk.pass_time(0.2)
    assert [type(reply) for reply in desk.told.to(number)] == [Ok]


def test_removal_waits_while_the_voters_of_a_group_are_unknown() -> None:
    unknown = newest_status("metrics", ())
    assert removal_obstacle(unknown, (), {"s1"}, ["s2", "s3"]) == "group metrics has not reported its voters"
    assert removal_obstacle(unknown, (), set(), ["s1", "s2", "s3"]) == ""
