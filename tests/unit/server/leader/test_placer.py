"""The measurements from which leaders are placed, and how a move reaches its server."""

from dataclasses import replace
from unittest.mock import Mock, patch

import msgspec

from coordd.messages.command import KvPut
from coordd.messages.peer import HeartbeatResponse, RaftMessage
from coordd.messages.reports import ClusterStatus, LeaderMove, RootView, ServerCondition, ServerReport
from coordd.raft.events import ChangeRequested, RemoveServers
from coordd.types import ServerId, make_server_id
from tests.support.server.harness import RequestHarness, agreeing_response


def sid(name: str) -> ServerId:
    return make_server_id(name, name[1:].zfill(32))


def status(server: RequestHarness) -> ClusterStatus:
    return server.autopilot.exchange_with_parent(RootView((), (), (), -1e9), server.now)


def report(
    server: RequestHarness, *, boot: int = 1, echo: float = 0.0, moves: tuple[tuple[LeaderMove, float], ...] = ()
) -> None:
    server.autopilot.reports.receive(
        ServerReport(sid("s2"), sid("s1"), boot, 5.0, echo, ServerCondition(), moves), server.now
    )


def own_condition(server: RequestHarness) -> ServerCondition:
    return server.autopilot.reports.conditions(server.now)["s1"]


def test_lagging_voter_cannot_take_over(server: RequestHarness) -> None:
    server.write(KvPut("a", b"1"))
    server.advance(0.2)
    assert sorted(status(server).priorities) == ["s1", "s2", "s3"]
    leading = server.node.raft.replica.leading
    assert leading is not None
    leading.peers[sid("s3")].match -= 1
    assert sorted(status(server).priorities) == ["s1", "s2"]


def test_no_voter_can_take_over_from_a_saturated_leader(server: RequestHarness) -> None:
    server.advance(0.2)
    leading = server.node.raft.replica.leading
    assert leading is not None
    leading.is_saturated = True
    assert list(status(server).priorities) == ["s1"]


def test_no_voter_can_take_over_during_a_membership_change(server: RequestHarness) -> None:
    server.advance(0.2)
    server.node.change(ChangeRequested(RemoveServers((sid("s3"),))), server.now)
    assert list(status(server).priorities) == ["s1"]


def test_reports_reach_all_peers(server: RequestHarness) -> None:
    server.advance(2)
    assert {sent.receiver for sent in server.links.reports} == {sid("s2"), sid("s3")}


def test_round_trip_ignores_delays_from_load(server: RequestHarness) -> None:
    server.now += 100
    for delay in (0.3, 0.004, *[0.2] * 8):
        assert own_condition(server).round_trips == {}
        report(server, echo=server.now - delay)
    assert round(own_condition(server).round_trips["s2"], 6) == 0.004


def test_outage_with_a_restart_is_one_failure(server: RequestHarness) -> None:
    report(server)
    server.advance(13)
    report(server, boot=2)
    assert own_condition(server).failures == {"s2": 1}


def test_suspended_server_does_not_blame_its_peers(server: RequestHarness) -> None:
    report(server)
    server.advance(1)
    server.now += 60
    server.autopilot.reports.tick(server.now)
    assert own_condition(server).failures == {}


def test_source_starts_a_recent_move_once(server: RequestHarness) -> None:
    started: list[tuple[str, str]] = []
    server.autopilot.placer.transfer_group = lambda group, target, now: started.append((group, target))
    moves = (
        (LeaderMove("recent", "s1", "s3", ""), 0.1),
        (LeaderMove("old", "s1", "s3", ""), 30.0),
        (LeaderMove("other", "s2", "s3", ""), 0.1),
    )
    for _ in range(3):
        report(server, moves=moves)
        server.advance(1)
    assert started == [("recent", "s3")]


def with_priorities(message: RaftMessage) -> RaftMessage | None:
    reply = agreeing_response(message)
    if isinstance(reply, HeartbeatResponse):
        return msgspec.structs.replace(reply, priority=200 if reply.sender == sid("s3") else 100)
    return reply


def test_group_leaves_priorities_to_its_root_cluster(server: RequestHarness) -> None:
    node = server.node
    server.autopilot._deps = replace(server.autopilot._deps, delegated_acl=Mock())
    node.raft.replica.settings = msgspec.structs.replace(node.raft.replica.settings, priority_hold=1.0)
    with (
        patch.object(node, "transfer") as transfer,
        patch("tests.support.server.harness.agreeing_response", with_priorities),
    ):
        server.advance(3)
    transfer.assert_not_called()
