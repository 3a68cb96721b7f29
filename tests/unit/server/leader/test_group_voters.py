"""How a Raft group follows the root cluster's voters, and what the root cluster reports about it."""

import pytest
from msgspec.structs import replace

from coordd.access.authorizer import ALLOW_ALL
from coordd.messages import levels
from coordd.messages.bootstrap import JoinRequest
from coordd.messages.client import (
    AddServerRequest,
    ClusterHealth,
    Error,
    HealthRequest,
    Ok,
    RemoveServersRequest,
    Written,
)
from coordd.messages.datacenter import RenewDatacenter, ServerElsewhere
from coordd.messages.groups import AddGroup
from coordd.messages.reports import ClusterStatus, RootView
from coordd.messages.timeline import ListTimeline, NoteLeaderMove, Timeline
from coordd.raft import membership
from coordd.raft.events import Change, PromoteServer, RemoveServers, ReplaceVoter
from coordd.server.leader import server_health
from coordd.server.leader.auto_join import Membership, decide_admission
from coordd.server.leader.autopilot import Advice, Server
from coordd.server.leader.group_voters import follow_root, newest_status, removal_obstacle
from tests.support.server.builders import expect, hello, key, sid, write
from tests.support.server.harness import RequestHarness, member, run_until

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


def with_group(server: RequestHarness) -> tuple[str, ...]:
    """Add the group g, and return the names of the root cluster's servers."""
    assert isinstance(server.request(write(AddGroup("g", "main", "s" * 64))), Written)
    server.clients.writes.propose(RenewDatacenter("g", "c2", SERVERS), server.now)
    server.advance(0.2)
    return tuple(peer.name for peer in server.node.members)


def report(server: RequestHarness, leader: str, voters: tuple[str, ...], healthy: tuple[str, ...] = ()) -> None:
    status = ClusterStatus("g", 1, leader, 1, voters, healthy, servers=SERVERS)
    server.autopilot.reports.local_groups = lambda now: (status,)


def health(server: RequestHarness) -> tuple[bool, int, tuple[str, ...]]:
    reply = server.request(HealthRequest())
    assert isinstance(reply, ClusterHealth)
    return reply.healthy, reply.failure_tolerance, reply.advice


def test_failure_tolerance_is_that_of_the_weakest_group(server: RequestHarness) -> None:
    names = with_group(server)
    report(server, names[0], names, names)
    assert health(server) == (True, 1, ())
    report(server, names[0], names[:2], names[:2])
    text = f"group g can tolerate 0 voter failures: it is waiting for {names[2]} to become a voter"
    assert health(server) == (False, 0, (text,))
    report(server, names[0], names, names[:2])
    assert health(server) == (False, 0, ("group g can tolerate 0 voter failures: not all of its voters are healthy",))
    report(server, "", names)
    assert health(server) == (False, 0, ("group g has no leader",))


def roles(server: RequestHarness) -> dict[str, str]:
    members = server.node.members
    return {m.name: "voter" if m.voter else "learner" for m in members}


def test_forced_removal_does_not_wait_for_the_groups(server: RequestHarness) -> None:
    names = with_group(server)
    report(server, names[2], names[2:])
    number = server.send(RemoveServersRequest(names[2:], force=True))
    server.advance(0.5)
    assert [type(reply) for reply in server.replies.to(number)] == [Ok]


def test_removed_server_stays_a_member_until_the_groups_have_followed(server: RequestHarness) -> None:
    names = with_group(server)
    report(server, names[0], names, names)
    number = server.send(RemoveServersRequest(names[2:]))
    server.advance(0.5)
    assert (roles(server).get("s3"), server.replies.to(number)) == ("learner", [])
    assert "keep s3 running until it has been removed: s3 still votes in group g" in health(server)[2]
    report(server, names[0], names[:2], names[:2])
    server.advance(0.3)
    assert ("s3" in roles(server), [type(reply) for reply in server.replies.to(number)]) == (False, [Ok])


def test_replaced_server_stays_a_member_until_the_groups_have_followed(server: RequestHarness) -> None:
    names = with_group(server)
    report(server, names[0], names, names)
    add_server(server, "s4", replaces="s3")
    run_until(server, lambda: roles(server).get("s4") == "voter")
    server.advance(5)
    assert roles(server) == {"s1": "voter", "s2": "voter", "s3": "learner", "s4": "voter"}
    report(server, "s1", ("s1", "s2", "s4"))
    server.advance(0.3)
    assert "s3" not in roles(server)


def test_autopilot_removal_waits_for_the_groups(server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    names = with_group(server)
    report(server, names[0], names, names)
    removal = Advice("s3 is dead", RemoveServers((server.peers[1],)))
    monkeypatch.setattr(server_health, "advise", lambda servers, _: [removal] * all(s.voter for s in servers))
    server.advance(1)
    assert roles(server).get("s3") == "learner"


def test_running_voter_is_not_replaced_under_its_own_name(server: RequestHarness) -> None:
    with_group(server)
    refusal = server.request(AddServerRequest("s3", "10.0.0.4:8310", "10.0.0.4:8311", key("s4"), replaces="s3"))
    assert "give its replacement another name" in expect(Error, refusal).text


def test_removal_waits_for_a_report_and_for_the_shard_map() -> None:
    assert removal_obstacle(newest_status("g", ()), (), "s1") == "group g has not reported its voters"
    status = ClusterStatus("g", 1, "s2", 1, ("s2",), servers=SERVERS)
    assert "shard map" in removal_obstacle(status, (), "s1")
    assert removal_obstacle(status, SERVERS, "s1") == ""


# --- the timeline -----------------------------------------------------------------------------------------------------


def add_server(server: RequestHarness, name: str, replaces: str = "") -> None:
    server.send(AddServerRequest(name, "10.0.0.4:8310", "10.0.0.4:8311", key(name), replaces=replaces))
    server.roster.greeted(sid(name), key(name))
    server.levels.heard(key(name), replace(hello(sid(name)), level=levels.SUPPORTED))
    run_until(server, lambda: name in roles(server))


def age_of_event(server: RequestHarness, name: str, event: str) -> float:
    """Return how many seconds of replicated time ago the timeline dates an event."""
    timeline = expect(Timeline, server.node.machine.query(ListTimeline(), ALLOW_ALL).value)
    server.clients.writes.propose(NoteLeaderMove("", "s2", "now"), server.now)
    server.advance(0.1)
    latest = expect(Timeline, server.node.machine.query(ListTimeline(), ALLOW_ALL).value).rows[0]
    return (latest.time - next(row.time for row in timeline.rows if (row.name, row.what) == (name, event))) / 1e9


def test_timeline_of_a_quiet_cluster_dates_changes_when_they_happen(
    server: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    server.advance(4)
    with monkeypatch.context() as slow_learner:
        slow_learner.setattr(membership, "consider_promotions", lambda *_: None)
        add_server(server, "s4")
        server.advance(0.1)
        assert age_of_event(server, "s4", "joined") < 2
        server.advance(4)
    run_until(server, lambda: roles(server)["s4"] == "voter")
    server.advance(0.1)
    assert age_of_event(server, "s4", "votes") < 2
    server.advance(4)
    removal = Advice("s4 is dead", RemoveServers((sid("s4"),)))
    monkeypatch.setattr(server_health, "advise", lambda servers, _: [removal] * (len(servers) == 4))
    server.advance(0.3)
    assert age_of_event(server, "s4", "left") < 2
