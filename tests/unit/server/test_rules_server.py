"""Tests the server's rules in docs/dev/rules.md that have no other test."""

import time
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from coordd.messages.client import Read, ReadResult
from coordd.messages.command import KvPut
from coordd.messages.query import KvGet
from coordd.server import daemon
from coordd.server.loop import Loop
from coordd.server.runtime.metrics import ServerMetrics
from coordd.server.settings import ServerSettings, core_settings
from coordd.settings.config import load
from tests.support.server.harness import MakeServer, RequestHarness
from tests.unit.settings.examples import CONFIGS


def test_rule_59_lease_leaves_a_tenth_of_the_election_timeout_for_clock_drift() -> None:
    core = core_settings(load(ServerSettings, CONFIGS / "server.toml").raft)
    assert 0 < core.lease_duration < 0.9 * core.election_timeout


def test_rule_60_clock_counts_suspend(monkeypatch: pytest.MonkeyPatch) -> None:
    clocks = {time.CLOCK_BOOTTIME: 5000.0, time.CLOCK_MONOTONIC: 1.0}  # a host that was suspended for long
    with monkeypatch.context() as patched:
        patched.setattr(time, "clock_gettime", clocks.__getitem__)
        assert daemon.boot_clock()() == 5000.0


@pytest.mark.parametrize("consistency", ["default", "consistent", "stale"])
def test_rule_64_reads_append_no_entries(server: RequestHarness, consistency: str) -> None:
    server.write(KvPut("a", b"1"))
    log = server.node.raft.replica.log
    before = log.last
    for _ in range(20):
        if consistency == "default":
            server.node.raft.replica.leading.lease_until = 0.0
        assert isinstance(server.request(Read(KvGet("a"), consistency)), ReadResult)
    assert log.last == before


def test_rule_101_stalled_loop_is_detected_although_a_heartbeat_was_queued() -> None:
    """The heartbeat is received first, and postpones the next deadline."""
    loop, never = MagicMock(_metrics=ServerMetrics(), _tick_at=float("inf")), float("inf")
    loop._clients.awake = loop._snapshots.active = loop._writer.waiting = False
    loop._node.machine.applied = loop._node.committed = 0
    loop._maintenance.next_at, loop._node.next_deadline = never, 90.0
    loop._peers.receive.side_effect = lambda clock: setattr(loop._node, "next_deadline", never)
    loop._slow.threshold_s = float("inf")
    loop._clock = lambda: 100.0
    Loop.run_once(loop, {loop._process.peer_sockets})
    assert not loop._node.tick.called
    assert loop._metrics.tick_late_ms_max == 10_000


def test_rule_101_clock_is_read_again_after_a_slow_write() -> None:
    """The core has seen the write's completion time, and its time must never go back."""
    loop, time_now = MagicMock(_metrics=ServerMetrics(), _tick_at=0.0), [100.0]

    def write() -> bool:
        time_now[0] += 5.0
        return True

    loop._writer.write.side_effect = write
    loop._clients.awake = loop._clients.has_backlog = loop._snapshots.active = False
    loop._node.machine.applied, loop._node.committed = 0, 1
    loop._maintenance.next_at = loop._node.next_deadline = float("inf")
    loop._slow.threshold_s = float("inf")
    loop._clock = lambda: time_now[0]
    Loop.run_once(loop, set())
    loop._apply.assert_called_once_with(105.0)
    loop._tick.assert_called_once_with(105.0)


@pytest.mark.parametrize(
    ("owner", "method", "stage"),
    [
        ("", "_handle_thread_results", "thread results"),
        ("_clients", "receive", "requests"),
        ("_writer", "write", "log write"),
        ("_node", "apply_some", "apply"),
        ("_clients", "publish", "reads"),
        ("_clients", "tick", "periodic work"),
    ],
)
def test_rule_101_slow_iteration_is_logged_with_its_stage_once_a_minute(
    make_server: MakeServer, owner: str, method: str, stage: str
) -> None:
    server, logged = make_server(1), []
    server.node.on_event = logged.append
    component = getattr(server.loop, owner, server.loop)

    def write_with_delay(seconds: float) -> list[dict[str, object]]:
        original = getattr(component, method)

        def delayed_once(*args: object) -> object:
            setattr(component, method, original)
            server.now += seconds
            return original(*args)

        setattr(component, method, delayed_once)
        server.write(KvPut("a", b""))
        server.advance(0.1)
        return [event.values for event in logged if event.name == "slow loop iteration"]

    assert server.settings.raft.election_ms == 300
    assert not write_with_delay(0.14)
    assert write_with_delay(0.16) == [{"total_ms": 160, "stage": stage, "stage_ms": 160}]
    server.now += 58
    assert len(write_with_delay(0.16)) == 1
    server.now += 2
    assert len(write_with_delay(0.16)) == 2


def test_leader_that_lost_its_state_reports_its_metrics(tmp_path: Path) -> None:
    """The leader keeps sampling metrics after its damaged file was quarantined."""
    loop = MagicMock(_started=0.0)
    loop._node.has_state, loop._files.path.return_value = False, tmp_path / "gone"
    loop._writer.latency.quantile.return_value = loop._clients.proposals.latency.quantile.return_value = 0.0
    loop._node.raft.replica.election_timeout, loop._settings.data_dir = 1.0, tmp_path
    loop._clients.proposals.__len__.return_value = loop._clients.watches.__len__.return_value = 0
    assert daemon.Daemon._metrics(loop)["state_bytes"] == 0
