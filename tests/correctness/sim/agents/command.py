"""The command line of the simulations with agents."""

import argparse
from collections import Counter
from collections.abc import Callable, Mapping
from pathlib import Path

from tests.correctness.sim.agents.runs import Outcome
from tests.correctness.sim.parallel import map_forked
from tests.correctness.sim.randomness import parse_seeds


def main(command: str, description: str | None, simulations: Mapping[str, Callable[..., Outcome]]) -> int:
    """Run the seeds on the command line. Each simulation takes a seed, and optionally a file for its trace."""
    parser = argparse.ArgumentParser(prog=command, description=description)
    parser.add_argument("--seeds", type=parse_seeds, default="1..10", help="A..B, or one seed")
    parser.add_argument("--only", choices=simulations, help="run one simulation (default: each, for each seed)")
    parser.add_argument("--jobs", type=int, default=1, help="parallel runs (default 1)")
    parser.add_argument("--trace", type=Path, help="write the trace of the last run to this file")
    settings = parser.parse_args()
    runs = [(seed, name) for seed in settings.seeds for name in simulations if settings.only in (None, name)]

    def run_one(run: tuple[int, str]) -> Outcome:
        seed, name = run
        if settings.trace is None or run != runs[-1]:
            return simulations[name](seed)
        with settings.trace.open("w", encoding="utf-8") as file:
            return simulations[name](seed, file)

    failed, counts, cpu_s = [], Counter[str](), 0.0
    for (seed, name), result in map_forked(run_one, runs, settings.jobs):
        outcome = result or Outcome({"the run": "killed its process"})
        counts.update(outcome.counts)
        cpu_s += outcome.cpu_s
        for subject, violation in outcome.violations.items():
            print(f"seed {seed} FAILED ({outcome.scenario or name}): {subject} {violation}", flush=True)
        if outcome.violations:
            failed.append((seed, name))
    for name, count in sorted(counts.items()):
        print(f"  {name:<60} {count:>8}")
    print(f"{len(failed)} of {len(runs)} runs failed; {cpu_s / len(runs):.1f} s of CPU time each")
    if failed:
        seed, name = min(failed)
        print(f"replay: {command} --seeds {seed} --only {name} --trace trace.txt")
    return 1 if failed else 0
