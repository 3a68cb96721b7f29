"""What a server remembers of the last minutes."""

from pathlib import Path

from coordd.messages.client import Info, InfoRequest
from coordd.messages.metrics_history import Sample
from coordd.server.requests.status import MAX_SAMPLES, SAMPLE_SECONDS, History
from tests.unit.server.support import NodeHarness, RequestHarness


def test_a_sample_every_some_seconds_and_no_more_than_so_many(tmp_path: Path) -> None:
    harness = NodeHarness(tmp_path, 1)
    harness.become_leader()
    history = History(harness.node, lambda: {"write_p50_ms": 1.5, "write_p99_ms": 4})
    log, term = harness.node.raft.replica.log, harness.node.raft.replica.term
    for tenth in range(101):
        history.turn(harness.now + tenth / 10)
    assert history.told(harness.now + 11) == tuple(
        Sample(age, log.last, term, 1.5, 4.0) for age in (11_000, 6_000, 1_000)
    )
    for number in range(2 * MAX_SAMPLES):
        history.turn(harness.now + 10 + number * SAMPLE_SECONDS)
    assert len(history.told(harness.now)) == MAX_SAMPLES


def test_a_server_that_catches_up_takes_no_samples(tmp_path: Path) -> None:
    """Else the entries of hours would look like writes of seconds, and the terms before it came like elections."""
    harness = NodeHarness(tmp_path, 3)
    history = History(harness.node, dict)
    history.turn(harness.now)
    assert not history.told(harness.now), "it has heard of no leader"
    last = harness.node.raft.replica.log.last
    harness.receive_heartbeats(last + 1)
    history.turn(harness.now)
    assert not history.told(harness.now), "an entry is missing"
    harness.restart()
    history = History(harness.node, dict)
    harness.receive_heartbeats(last)
    history.turn(harness.now)
    assert len(history.told(harness.now)) == 1
    history.turn(harness.now + 3 * SAMPLE_SECONDS)
    assert len(history.told(harness.now)) == 1, "it is cut off"


def test_history_is_returned_on_request(server: RequestHarness) -> None:
    server.operator.turn(server.now)
    plain, full = server.request(InfoRequest()), server.request(InfoRequest(history=True))
    assert isinstance(plain, Info)
    assert isinstance(full, Info)
    assert not plain.history
    assert full.history[-1].last_index == full.figures["last_index"]
