"""Tests the history of metrics that a server keeps for the last minutes."""

from pathlib import Path

from coordd.messages.client import Info, InfoRequest
from coordd.messages.metrics_history import Sample
from coordd.server.requests.status import MAX_SAMPLES, SAMPLE_S, History
from tests.support.server.harness import NodeHarness, RequestHarness


def test_samples_are_periodic_and_bounded(tmp_path: Path) -> None:
    harness = NodeHarness(tmp_path, 1)
    harness.become_leader()
    history = History(harness.node, lambda: {"write_p50_ms": 1.5, "write_p99_ms": 4})
    log, term = harness.node.raft.replica.log, harness.node.raft.replica.term
    for tenth in range(101):
        history.run_once(harness.now + tenth / 10)
    assert history.samples(harness.now + 11) == tuple(
        Sample(age, log.last, term, 1.5, 4.0) for age in (11_000, 6_000, 1_000)
    )
    for number in range(2 * MAX_SAMPLES):
        history.run_once(harness.now + 10 + number * SAMPLE_S)
    assert len(history.samples(harness.now)) == MAX_SAMPLES


def test_lagging_server_takes_no_samples(tmp_path: Path) -> None:
    """Otherwise catching up would look like a burst of writes, and old terms like elections."""
    harness = NodeHarness(tmp_path, 3)
    history = History(harness.node, dict)
    history.run_once(harness.now)
    assert not history.samples(harness.now), "no leader is known"
    last = harness.last_index
    harness.receive_heartbeats(last + 1)
    history.run_once(harness.now)
    assert not history.samples(harness.now), "an entry is missing"
    harness.restart()
    history = History(harness.node, dict)
    harness.receive_heartbeats(last)
    history.run_once(harness.now)
    assert len(history.samples(harness.now)) == 1
    history.run_once(harness.now + 3 * SAMPLE_S)
    assert len(history.samples(harness.now)) == 1, "the server is partitioned"


def test_history_is_returned_on_request(server: RequestHarness) -> None:
    server.parts.overview.run_once(server.now)
    plain, full = server.request(InfoRequest()), server.request(InfoRequest(history=True))
    assert isinstance(plain, Info)
    assert isinstance(full, Info)
    assert not plain.history
    assert full.history[-1].last_index == full.figures["last_index"]
