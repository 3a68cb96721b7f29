"""Tests the problems that are diagnosed from a server's metrics, and the levels of log events."""

import re
import time
from pathlib import Path
from typing import Any, cast

import pytest

from coordd.messages.diagnosis import problems_of
from coordd.messages.peer import HeartbeatResponse
from coordd.raft.output import LogEvent
from coordd.server.runtime.metrics import ServerMetrics, log_event
from tests.support.server.harness import RecordedLog, RequestHarness
from tests.unit.server.leader.health_harness import HealthFixture
from tests.unit.server.leader.membership_harness import advice


def test_healthy_and_older_servers_report_no_problem() -> None:
    assert problems_of("s1", {}) == []
    assert problems_of("s1", {"disk_full": False, "clock_ahead_seconds": 0.0, "entries_forgotten": 0}) == []


def test_each_problem_is_a_sentence() -> None:
    metrics = {"disk_full": True, "disk_lacks_bytes": 3 << 19, "clock_ahead_seconds": -90_000.0, "entries_forgotten": 7}
    full, forgot, clock = problems_of("s1", metrics)
    assert full == "s1: disk full, writes are refused there until 1.5 MiB more are free"
    assert "7 entries that it had acknowledged" in forgot
    assert clock == "s1: its clock is 25 h behind the others"
    assert problems_of("s1", {"disk_full": True}) == [
        "s1: disk full, writes are refused there until some space is free"
    ]


def test_missing_entries_are_counted_from_their_log_event() -> None:
    server_metrics = ServerMetrics()
    server_metrics.count(LogEvent("acknowledged entries are missing", {"missing": 7, "last": 3}))
    assert server_metrics.entries_forgotten == 7


def test_leader_reports_its_own_problems_and_those_of_others(tmp_path: Path) -> None:
    fixture = HealthFixture(tmp_path / "a", 3)
    node, now = fixture.node, fixture.now
    leading = node.raft.replica.leading
    assert leading is not None
    assert fixture.watch.report(now).advice == ()
    second, third = fixture.peers
    node.reserve.whole = False
    leading.peers[second].forgotten = 4
    for _ in range(4):
        for peer, wall in ((second, time.time()), (third, 4e9)):
            node.clocks.heard(HeartbeatResponse(1, peer, node.raft.replica.me, 1, 1, 1, wall=wall))
    advice = "\n".join(fixture.watch.report(now).advice)
    assert "s1: disk full, writes are refused" in advice
    assert "s2: it was started with an older copy" in advice
    assert re.search(r"s3: its clock is \d+ days ahead of the others", advice)


def test_disk_is_slow_after_three_slow_writes_in_a_row() -> None:
    server_metrics = ServerMetrics()
    events = [server_metrics.written(seconds) for seconds in (0.7, 0.01, 0.7, 0.7, 0.7, 0.8, 0.01, 0.01)]
    assert [event and event.name for event in events] == [None] * 4 + [
        "disk is slow",
        None,
        "disk is quick again",
        None,
    ]


def test_slow_disk_is_reported() -> None:
    assert problems_of("s1", {"disk_slow_seconds": 0.74}) == ["s1: its disk is slow: the last write took 0.7 s"]


@pytest.mark.parametrize(
    ("event", "level"),
    [
        ("snapshot failed", "warning"),
        ("damaged state deleted", "warning"),
        ("scrub failed", "warning"),
        ("disk is slow", "warning"),
        ("time of the cluster is wrong", "warning"),
        ("disk full", "error"),
        ("receiving snapshot", "info"),
    ],
)
def test_failures_are_logged_above_info_level(event: str, level: str) -> None:
    log = RecordedLog()
    log_event(cast(Any, log), event, detail="why")
    assert log.lines == [(level, event)]


def test_leader_advises_restarting_a_server_that_has_outlived_its_copy(server: RequestHarness) -> None:
    leading = server.node.raft.replica.leading
    assert leading is not None
    copy = leading.peers[server.peers[1]]
    server.receive(
        HeartbeatResponse(server.node.raft.replica.term, copy.peer, server.me, copy.session, 2, leading.round)
    )
    copy.forgotten = 7
    server.advance(1)  # the scripted peer responds with its first boot
    assert "s3: two hosts have used its identity" in advice(server)
    assert "then restart s3" in advice(server)
    assert "disk" not in advice(server)
    (problem,) = problems_of("s3", {"identity_conflict": True, "entries_forgotten": 7})
    assert "disk" not in problem
