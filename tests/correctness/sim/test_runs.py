"""Short runs of the simulator in each of its modes, and tests that a seed is reproducible."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.correctness.sim.run import Outcome, replay_line, run
from tests.correctness.sim.summary import Summary
from tests.correctness.sim.virtual.environment import Options

ROOT = Path(__file__).parents[3]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]  # CPU-bound, and run in parallel with other such tests


def run_passing(options: Options) -> Outcome:
    outcome = run(options)
    assert not outcome.failure, f"{outcome.failure}\n{outcome.report}\n{replay_line(options)}"
    return outcome


def test_invariants_hold_for_a_few_seeds() -> None:
    total = Summary()
    for seed in range(1, 4):
        outcome = run_passing(Options(seed, seconds=10))
        total.add(outcome.summary)
    assert total.counts["operations"] > 10 * total.simulated, total.table()  # short runs stay below the usual minimum


@pytest.mark.parametrize("servers", [1, 2, 3])
def test_invariants_hold_in_small_clusters(servers: int) -> None:
    run_passing(Options(5, seconds=6, servers=servers))


@pytest.mark.parametrize("servers", [2, 3, 5])
def test_rule_77_servers_bootstrap_their_cluster_under_faults(servers: int) -> None:
    for seed in range(1, 5):
        run_passing(Options(seed, seconds=5, servers=servers, bootstrap=True))


def test_rule_95_old_level_rises_although_leaders_crash() -> None:
    counts = [run_passing(Options(seed, seconds=4, servers=3)).summary.counts for seed in (3, 6, 9)]
    assert sum(each["crashes during the level's rise"] for each in counts)
    assert all(each["operations"] for each in counts)


def test_rule_75_wiped_servers_rejoin_without_data_loss() -> None:
    replaced = 0
    for seed in range(4, 7):
        outcome = run_passing(Options(seed, seconds=15, admit=True))
        replaced += outcome.summary.counts["disks replaced"]
    assert replaced


def test_paranoid_run_equals_the_normal_run() -> None:
    fast = run(Options(8, seconds=5))
    paranoid = run(Options(8, seconds=5, paranoid=True))
    assert (fast.failure, paranoid.failure) == ("", "")
    assert fast.summary.counts == paranoid.summary.counts


def test_seed_gives_the_same_trace_under_any_hash_seed(tmp_path: Path) -> None:
    traces = []
    for hash_seed in ("1", "2"):
        trace = tmp_path / hash_seed
        subprocess.run(
            [
                sys.executable,
                "-m",
                "tests.correctness.sim",
                "--seeds=8",
                "--seconds=5",
                "--no-floors",
                f"--trace={trace}",
            ],
            cwd=ROOT,
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            check=True,
            capture_output=True,
            timeout=600,
        )
        traces.append(trace.read_bytes())
    assert len(traces[0]) > 100_000
    assert traces[0] == traces[1]
