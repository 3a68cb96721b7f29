"""Simulate real agents under faults, and check that each of their views makes progress."""

import argparse
import sys
from collections import Counter
from pathlib import Path

from tests.correctness.sim.agents.simulation import Outcome, run
from tests.correctness.sim.agents.system import fix_hash_seed
from tests.correctness.sim.parallel import map_forked
from tests.correctness.sim.randomness import parse_seeds

COMMAND = "python -m tests.correctness.sim.agents"


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__)
    parser.add_argument("--seeds", type=parse_seeds, default="1..10", help="A..B, or one seed")
    parser.add_argument("--jobs", type=int, default=1, help="parallel runs (default 1)")
    parser.add_argument("--trace", type=Path, help="write the trace of the last run to this file")
    settings = parser.parse_args(arguments)
    seeds = settings.seeds

    def run_seed(seed: int) -> Outcome:
        if settings.trace is None or seed != seeds[-1]:
            return run(seed)
        with settings.trace.open("w", encoding="utf-8") as file:
            return run(seed, file)

    failed, counts, cpu_s = [], Counter[str](), 0.0
    for seed, result in map_forked(run_seed, seeds, settings.jobs):
        outcome = result or Outcome({"the run": "killed its process"})
        counts.update(outcome.counts)
        cpu_s += outcome.cpu_s
        for subject, violation in outcome.violations.items():
            print(f"seed {seed} FAILED: {subject} {violation}", flush=True)
        if outcome.violations:
            failed.append(seed)
    for name, count in sorted(counts.items()):
        print(f"  {name:<44} {count:>8}")
    print(f"{len(failed)} of {len(seeds)} runs failed; {cpu_s / len(seeds):.1f} s of CPU time each")
    if failed:
        print(f"replay: {COMMAND} --seeds {min(failed)} --trace trace.txt")
    return 1 if failed else 0


if __name__ == "__main__":
    fix_hash_seed()
    sys.exit(main())
