"""Run seeds of the simulator. Fail if an invariant is violated, or if the runs had too little activity."""

import argparse
import sys
from collections.abc import Iterable
from pathlib import Path

from tests.correctness.sim.parallel import map_forked
from tests.correctness.sim.randomness import parse_seeds
from tests.correctness.sim.run import Outcome, replay_line, run
from tests.correctness.sim.summary import Summary
from tests.correctness.sim.virtual.environment import Options


def main(arguments: list[str] | None = None) -> int:
    settings = _parser().parse_args(arguments)
    seeds = settings.seeds
    total = Summary()
    failed = _run_all(seeds, settings, total)
    print(total.table())
    shortfalls = total.shortfalls(settings.min_speed)
    for shortfall in shortfalls:
        print(f"too little activity: {shortfall}")
    print(f"{len(failed)} of {len(seeds)} runs failed" + (f": seeds {sorted(failed)}" if failed else ""))
    return 1 if failed or (shortfalls and not settings.no_floors) else 0


def _run_all(seeds: range, settings: argparse.Namespace, total: Summary) -> list[int]:
    """Run the seeds, add their counts to `total`, and return the seeds that failed."""
    failed = []
    runs = [
        Options(
            seed,
            settings.seconds,
            settings.servers,
            settings.paranoid,
            settings.standbys,
            settings.locks,
            settings.bootstrap,
            settings.admit,
            budgets=settings.budgets,
        )
        for seed in seeds
    ]
    outcomes: Iterable[tuple[Options, Outcome | None]]
    if settings.trace is not None:
        outcomes = ((options, _traced(options, settings.trace)) for options in runs)
    elif settings.jobs == 1:
        outcomes = ((options, run(options)) for options in runs)
    else:
        outcomes = map_forked(run, runs, settings.jobs)
    for options, outcome in outcomes:
        if outcome is None:
            outcome = Outcome(options, Summary(runs=1), "the process that ran it died")
        total.add(outcome.summary)
        if outcome.failure:
            failed.append(options.seed)
            print(f"seed {options.seed} FAILED: {outcome.failure}\n{outcome.report}", flush=True)
            print(f"replay: {replay_line(options)}", flush=True)
        elif not settings.quiet:
            print(f"seed {options.seed}: {outcome.summary.line()}", flush=True)
    return failed


def _traced(options: Options, path: Path) -> Outcome:
    with path.open("w", encoding="utf-8") as file:
        return run(options, file)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.correctness.sim", description=__doc__)
    parser.add_argument("--seeds", type=parse_seeds, default="1..10", help="A..B, or one seed")
    parser.add_argument("--seconds", type=float, default=20.0, help="simulated seconds of each run (default 20)")
    parser.add_argument("--servers", type=int, default=5, help="initial voters (default 5)")
    parser.add_argument("--jobs", type=int, default=1, help="parallel runs, each in its own process (default 1)")
    parser.add_argument("--paranoid", action="store_true", help="encode messages, and recheck all invariants")
    parser.add_argument("--standbys", action="store_true", help="standbys replace voters")
    parser.add_argument("--locks", action="store_true", help="clients mostly use locks")
    parser.add_argument("--bootstrap", action="store_true", help="the servers bootstrap their cluster under faults")
    parser.add_argument("--admit", action="store_true", help="disks are wiped, and their servers rejoin")
    parser.add_argument("--budgets", action="store_true", help="ordinary queries and entries take several iterations")
    parser.add_argument("--trace", type=Path, help="write the whole trace of the (last) run to this file")
    parser.add_argument("--quiet", action="store_true", help="print nothing for a run that passes")
    parser.add_argument("--no-floors", action="store_true", help="don't require a minimum of activity")
    parser.add_argument("--min-speed", type=float, default=0.0, metavar="N", help="fail if slower than N x real time")
    return parser


if __name__ == "__main__":
    sys.exit(main())
