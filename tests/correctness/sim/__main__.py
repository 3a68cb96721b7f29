"""Run seeds of the simulator. Fail if an invariant is violated, or if too little happened."""

import argparse
import sys
from collections.abc import Iterable
from pathlib import Path

from tests.correctness.sim.children import in_children
from tests.correctness.sim.run import Outcome, replay_line, run
from tests.correctness.sim.summary import Summary
from tests.correctness.sim.virtual.environment import Options


def main(arguments: list[str] | None = None) -> int:
    settings = _parser().parse_args(arguments)
    first, _, last = settings.seeds.partition("..")
    seeds = list(range(int(first), int(last or first) + 1))
    total = Summary()
    failed = _run_all(seeds, settings, total)
    print(total.table())
    shortfalls = total.shortfalls(settings.least_speed)
    for shortfall in shortfalls:
        print(f"too little: {shortfall}")
    print(f"{len(failed)} of {len(seeds)} runs failed" + (f": seeds {sorted(failed)}" if failed else ""))
    return 1 if failed or (shortfalls and not settings.no_floors) else 0


def _run_all(seeds: list[int], settings: argparse.Namespace, total: Summary) -> list[int]:
    """Run these, print and count; returns those that failed."""
    failed = []
    every = [
        Options(
            seed,
            settings.seconds,
            settings.servers,
            settings.paranoid,
            settings.standbys,
            settings.locks,
            settings.founding,
            settings.admit,
            budgets=settings.budgets,
        )
        for seed in seeds
    ]
    outcomes: Iterable[tuple[Options, Outcome | None]]
    if settings.trace is not None:
        outcomes = ((options, _traced(options, settings.trace)) for options in every)
    elif settings.jobs == 1:
        outcomes = ((options, run(options)) for options in every)
    else:
        outcomes = in_children(run, every, settings.jobs)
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
    parser.add_argument("--seeds", default="1..10", help="A..B, or one seed")
    parser.add_argument("--seconds", type=float, default=20.0, help="simulated seconds of each run (default 20)")
    parser.add_argument("--servers", type=int, default=5, help="founding voters (default 5)")
    parser.add_argument("--jobs", type=int, default=1, help="runs at once, each in a process of its own (default 1)")
    parser.add_argument("--paranoid", action="store_true", help="messages as bytes, all invariants from scratch")
    parser.add_argument("--standbys", action="store_true", help="standbys and voters change places")
    parser.add_argument("--locks", action="store_true", help="clients do little else than take locks")
    parser.add_argument("--founding", action="store_true", help="the servers found their cluster under faults")
    parser.add_argument("--admit", action="store_true", help="disks are emptied, and their servers taken in anew")
    parser.add_argument("--budgets", action="store_true", help="ordinary queries and entries take several turns")
    parser.add_argument("--trace", type=Path, help="write the whole trace of the (last) run to this file")
    parser.add_argument("--quiet", action="store_true", help="no line for each run that passes")
    parser.add_argument("--no-floors", action="store_true", help="don't fail if too little happened")
    parser.add_argument(
        "--least-speed", type=float, default=0.0, metavar="N", help="slower than N x real time is too little"
    )
    return parser


if __name__ == "__main__":
    sys.exit(main())
