"""Check that the simulator detects every planted bug.

    python -m tests.correctness.sim.planted [NAME…]    find the fastest seed for each bug, and record it
    python -m tests.correctness.sim.planted --check    start from the recorded seeds

The command fails if a bug survives, because the simulator has a blind spot there. Any change to the product can
change what a seed does, so `--check` also tries the following seeds, and records the one that detects the bug.
"""

import argparse
import re
import sys
import time
from pathlib import Path
from typing import NamedTuple

from tests.correctness.sim.agents import simulation
from tests.correctness.sim.agents.applications import simulation as applications
from tests.correctness.sim.agents.expiry import simulation as expiry
from tests.correctness.sim.agents.operator import simulation as operator
from tests.correctness.sim.agents.partial_failures import simulation as partial_failures
from tests.correctness.sim.agents.system import fix_hash_seed
from tests.correctness.sim.bugs import APPLICATIONS, BUGS, EXPIRY, OPERATOR, PARTIAL_FAILURES, PROGRESS
from tests.correctness.sim.mutation import planted
from tests.correctness.sim.parallel import map_forked
from tests.correctness.sim.run import run
from tests.correctness.sim.virtual.environment import Options
from tests.support.part import add_option, part_of

FILE = Path(__file__).with_name("planted.tsv")
SIMULATED_S = 20.0
CPU_LIMIT_S = 300.0
"""The CPU time for each bug."""
WALL_LIMIT_S = 4 * CPU_LIMIT_S
CANDIDATE_SEEDS = 2
"""A search picks the fastest of this many seeds that detect the bug."""
MAX_SEEDS = 150
_BROKEN_EDIT = re.compile(r"\b(AttributeError|ImportError|ModuleNotFoundError|NameError|TypeError)\b")
"""These errors suggest that an edit no longer fits the code around it, so they don't count as a catch."""


class Catch(NamedTuple):
    bug: str
    by: str
    """Such as "seed 7"."""
    seconds: float
    """The CPU time until the failure."""
    failure: str


def recorded() -> dict[str, Catch]:
    """Return the catches in `planted.tsv`."""
    lines = FILE.read_text(encoding="utf-8").splitlines()[1:] if FILE.exists() else []
    rows = (line.split("\t") for line in lines)
    return {bug: Catch(bug, by, float(seconds), failure) for bug, by, seconds, failure in rows}


SEEDS = recorded()


def hunt(bug: str, seeds: range, enough: int = 1) -> Catch | None:
    """Find up to `enough` seeds that fail only with the bug planted, and return the fastest."""
    caught: list[Catch] = []
    began = time.process_time()
    for seed in seeds:
        limit = CPU_LIMIT_S / 10 if caught else CPU_LIMIT_S
        if len(caught) == enough or time.process_time() - began > limit:
            break
        before = time.process_time()
        with planted(*BUGS[bug].edits):
            failure = _failure(bug, seed)
        spent = time.process_time() - before
        if failure and not _BROKEN_EDIT.search(failure) and not _failure(bug, seed):
            caught.append(Catch(bug, f"seed {seed}", round(spent, 2), failure.split("(")[0].strip()))
    return min(caught, key=lambda catch: catch.seconds, default=None)


def _failure(bug: str, seed: int) -> str:
    """Run a seed of the simulation that can find this bug, and return its failure or ""."""
    if BUGS[bug].rule == PROGRESS:
        return simulation.run(seed).failure
    if BUGS[bug].rule == PARTIAL_FAILURES:
        return partial_failures.run(seed).failure
    if BUGS[bug].rule == APPLICATIONS:
        return applications.run(seed).failure
    if BUGS[bug].rule == OPERATOR:
        return operator.run(seed).failure
    if BUGS[bug].rule == EXPIRY:
        return expiry.run(seed).failure
    return run(Options(seed, SIMULATED_S)).failure


def search(bug: str) -> Catch | None:
    return hunt(bug, range(1, 1 + MAX_SEEDS), CANDIDATE_SEEDS)


def check(bug: str) -> Catch | None:
    first = int(SEEDS[bug].by.removeprefix("seed ")) if bug in SEEDS else 1
    return hunt(bug, range(first, first + 1 + MAX_SEEDS))


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.correctness.sim.planted", description=__doc__.split("\n")[0])
    parser.add_argument("names", nargs="*", metavar="NAME", help="only these bugs")
    parser.add_argument("--check", action="store_true", help="start from the recorded seeds")
    add_option(parser)
    parser.add_argument("--jobs", type=int, default=2, help="bugs at a time (default 2)")
    settings = parser.parse_args(arguments)
    names = settings.names or part_of(list(BUGS), settings.part)
    survivors = []
    catches = dict(SEEDS)
    for bug, catch in map_forked(check if settings.check else search, names, settings.jobs, WALL_LIMIT_S):
        if catch is None:
            survivors.append(bug)
            print(f"{bug:<50} SURVIVED", flush=True)
            continue
        catches[bug] = catch
        is_new_seed = bug in SEEDS and SEEDS[bug].by != catch.by and settings.check
        summary = (
            f"{catch.by}{' (not the recorded seed)' if is_new_seed else ''}, {catch.seconds:.1f} s: {catch.failure}"
        )
        print(f"{bug:<50} {summary[:150]}", flush=True)
        if is_new_seed or not settings.check:
            _write([catches[bug] for bug in BUGS if bug in catches])
    print(f"{len(names) - len(survivors)} of {len(names)} caught")
    return 1 if survivors else 0


def _write(catches: list[Catch]) -> None:
    lines = ["\t".join(Catch._fields), *("\t".join(map(str, catch)) for catch in catches)]
    written = FILE.with_suffix(".new")  # tests read the file meanwhile
    written.write_text("\n".join(lines) + "\n", encoding="utf-8")
    written.replace(FILE)


if __name__ == "__main__":
    fix_hash_seed()
    sys.exit(main())
