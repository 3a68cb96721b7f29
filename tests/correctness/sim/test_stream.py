"""Short runs of the change stream in the simulator."""

from collections import Counter

import pytest

from coordd.server.requests.watches import StreamState
from coordd.state.stream.changelog import Changelog
from tests.correctness.sim.stream import run_stream

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def test_views_from_deltas_equal_the_state() -> None:
    counts = Counter[str]()
    for seed in (1, 2, 3):
        outcome = run_stream(seed, 8)
        assert not outcome.failure, (
            f"{outcome.failure}\nreplay: python -m tests.correctness.sim.stream --seeds {seed} --seconds 8"
        )
        counts.update(outcome.summary.counts)
    for name in ("views", "filtered views", "gaps", "resumptions", "restarts", "FinishRestore", "AclPutPolicy"):
        assert counts[f"stream {name}"], name


def test_ignored_change_of_permissions_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    restart = StreamState.restart

    def only_after_overrun(state: StreamState, whose: None, applied: int) -> None:
        if whose is state.whose:
            restart(state, whose, applied)
        state.whose = whose

    monkeypatch.setattr(StreamState, "restart", only_after_overrun)
    assert any(run_stream(seed, 8).invariant == 15 for seed in range(1, 20))


def test_ignored_overrun_of_the_changelog_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Changelog, "floor", lambda *_: 0)
    assert any(run_stream(seed, 8).invariant == 15 for seed in range(1, 20))
