"""The measurements from which leaders are placed, and how a move reaches its server."""

from dataclasses import replace
from unittest.mock import Mock, patch

import msgspec
import pytest

from coordd.messages.command import KvPut
from coordd.messages.peer import HeartbeatResponse, RaftMessage
from coordd.messages.reports import ClusterStatus, LeaderMove, RootView, ServerCondition, ServerReport
from coordd.raft.events import ChangeRequested, RemoveServers
from coordd.types import ServerId, make_server_id
from tests.unit.server.support import RequestHarness, healthy, raise_level, upgrade


def sid(name: str) -> ServerId:
    return make_server_id(name, name[1:].zfill(32))


def status(desk: RequestHarness) -> ClusterStatus:
    return desk.operator.exchange_with_parent(RootView((), (), (), -1e9), desk.now)


def report(
    desk: RequestHarness, *, boot: int = 1, echo: float = 0.0, moves: tuple[tuple[LeaderMove, float], ...] = ()
) -> None:
    desk.operator.reports.receive(
        ServerReport(sid("s2"), sid("s1"), boot, 5.0, echo, ServerCondition(), moves), desk.now
    )


def own_condition(desk: RequestHarness) -> ServerCondition:
    return desk.operator.reports.conditions(desk.now)["s1"]


def test_lagging_voter_can_not_take_over(desk: RequestHarness) -> None:
    desk.write(KvPut("a", b"1"))
    desk.pass_time(0.2)
    assert sorted(status(desk).priorities) == ["s1", "s2", "s3"]
    leading = desk.world.node.raft.replica.leading
    assert leading is not None
    leading.peers[sid("s3")].match -= 1
    assert sorted(status(desk).priorities) == ["s1", "s2"]


def test_no_voter_can_take_over_during_a_membership_change(desk: RequestHarness) -> None:
    desk.pass_time(0.2)
    desk.world.node.change(ChangeRequested(RemoveServers((sid("s3"),))), desk.now)
    assert list(status(desk).priorities) == ["s1"]


def test_reports_start_at_feature_level_12(desk: RequestHarness) -> None:
    desk.pass_time(2)
    assert desk.world.wire.reports == []
    raise_level(desk)
    desk.pass_time(2)
    assert {sent.receiver for sent in desk.world.wire.reports} == {sid("s2"), sid("s3")}


def test_round_trip_ignores_delays_from_load(desk: RequestHarness) -> None:
    desk.world.now += 100
    for delay in (0.3, 0.004, *[0.2] * 8):
        assert own_condition(desk).round_trips == {}
        report(desk, echo=desk.now - delay)
    assert round(own_condition(desk).round_trips["s2"], 6) == 0.004


def test_outage_with_a_restart_is_one_failure(desk: RequestHarness) -> None:
    report(desk)
    desk.pass_time(13)
    report(desk, boot=2)
    assert own_condition(desk).failures == {"s2": 1}


def test_suspended_server_does_not_blame_its_peers(desk: RequestHarness) -> None:
    report(desk)
    desk.pass_time(1)
    desk.world.now += 60
    desk.operator.reports.tick(desk.now)
    assert own_condition(desk).failures == {}


def test_source_starts_a_recent_move_once(desk: RequestHarness) -> None:
    started: list[tuple[str, str]] = []
    desk.operator.placer.transfer_group = lambda group, target, now: started.append((group, target))
    moves = (
        (LeaderMove("recent", "s1", "s3", ""), 0.1),
        (LeaderMove("old", "s1", "s3", ""), 30.0),
        (LeaderMove("other", "s2", "s3", ""), 0.1),
    )
    for _ in range(3):
        report(desk, moves=moves)
        desk.pass_time(1)
    assert started == [("recent", "s3")]


def with_priorities(message: RaftMessage) -> RaftMessage | None:
    reply = healthy(message)
    if isinstance(reply, HeartbeatResponse):
        return msgspec.structs.replace(reply, priority=200 if reply.sender == sid("s3") else 100)
    return reply


@pytest.mark.parametrize("level", [11, 12])
def test_group_applies_priorities_itself_until_the_root_places_its_leader(desk: RequestHarness, level: int) -> None:
    upgrade(desk, level)
    node = desk.world.node
    desk.operator._deps = replace(desk.operator._deps, delegated_acl=Mock())
    node.raft.replica.settings = msgspec.structs.replace(node.raft.replica.settings, priority_hold=1.0)
    with patch.object(node, "transfer") as transfer, patch("tests.unit.server.support.healthy", with_priorities):
        desk.pass_time(3)
    assert node.machine.feature_level == level
    assert [call.args[0] for call in transfer.call_args_list] == ([sid("s3")] if level == 11 else [])
