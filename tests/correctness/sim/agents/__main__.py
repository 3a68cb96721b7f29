"""Simulate real agents under faults.

`views` checks that each view makes progress. `partial-failures` checks that one bad server, link or
neighbour costs nobody a lock.
"""

import argparse
import sys
from collections import Counter
from pathlib import Path

from tests.correctness.sim.agents import simulation as views
from tests.correctness.sim.agents.partial_failures import simulation as partial_failures
from tests.correctness.sim.agents.runs import Outcome
from tests.correctness.sim.agents.system import fix_hash_seed
from tests.correctness.sim.parallel import map_forked
from tests.correctness.sim.randomness import parse_seeds

COMMAND = "python -m tests.correctness.sim.agents"
_SIMULATIONS = {"views": views.run, "partial-failures": partial_failures.run}


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__)
    parser.add_argument("--seeds", type=parse_seeds, default="1..10", help="A..B, or one seed")
    parser.add_argument("--only", choices=_SIMULATIONS, help="run one simulation (default: each, for each seed)")
    parser.add_argument("--jobs", type=int, default=1, help="parallel runs (default 1)")
    parser.add_argument("--trace", type=Path, help="write the trace of the last run to this file")
    settings = parser.parse_args(arguments)
    runs = [(seed, name) for seed in settings.seeds for name in _SIMULATIONS if settings.only in (None, name)]

    def run_one(run: tuple[int, str]) -> Outcome:
        seed, name = run
        if settings.trace is None or run != runs[-1]:
            return _SIMULATIONS[name](seed)
        with settings.trace.open("w", encoding="utf-8") as file:
            return _SIMULATIONS[name](seed, file)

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
        print(f"replay: {COMMAND} --seeds {seed} --only {name} --trace trace.txt")
    return 1 if failed else 0


if __name__ == "__main__":
    fix_hash_seed()
    sys.exit(main())
