"""Is every planted bug caught, and by which seed?

    python -m tests.correctness.sim.planted [NAME…]      look for the seed that notices each soonest, and write it down
    python -m tests.correctness.sim.planted --check      begin with what is written down, and look on only for
what no longer notices

A bug that nothing notices within its time means that the simulator is blind there: the command ends with 1. Since any change
of the product changes what a seed does, a check goes on to the next seeds before it gives up, and writes down the one that it
finds.
"""

import argparse
import sys
import time
from pathlib import Path
from typing import NamedTuple

from tests.correctness.sim.agents import simulation
from tests.correctness.sim.agents.system import fix_hash_seed
from tests.correctness.sim.bugs import BUGS, PROGRESS
from tests.correctness.sim.children import in_children
from tests.correctness.sim.mutation import planted
from tests.correctness.sim.part import add_option, part_of
from tests.correctness.sim.run import run
from tests.correctness.sim.virtual.environment import Options

__all__ = ["SEEDS", "Catch", "hunt", "recorded"]

FILE = Path(__file__).with_name("planted.tsv")
SECONDS = 20.0
"""Simulated, of each run."""
LIMIT = 300.0
"""Seconds of one core's time for each bug."""
PATIENCE = 4 * LIMIT
"""Real seconds: other work may slow this one down."""
ENOUGH = 2
"""Seeds that notice, of which a search takes the one that does so soonest."""
TRIED = 150
MORE = 150
"""Seeds that a check tries behind the one that is written down."""


class Catch(NamedTuple):
    bug: str
    by: str
    """A seed."""
    seconds: float
    """Real ones until it noticed."""
    told: str
    """What it said."""


def recorded() -> dict[str, Catch]:
    """What the last search wrote down."""
    lines = FILE.read_text(encoding="utf-8").splitlines()[1:] if FILE.exists() else []
    found = (line.split("\t") for line in lines)
    return {bug: Catch(bug, by, float(seconds), told) for bug, by, seconds, told in found}


SEEDS = recorded()


def hunt(bug: str, seeds: range, enough: int = 1) -> Catch | None:
    """Of the first seeds that fail with the bug planted, and not without it, the one that does so soonest."""
    caught: list[Catch] = []
    began = time.process_time()
    for seed in seeds:
        limit = LIMIT / 10 if caught else LIMIT
        if len(caught) == enough or time.process_time() - began > limit:
            break
        before = time.process_time()
        with planted(*BUGS[bug].edits):
            failure = _failure(bug, seed)
        spent = time.process_time() - before
        if failure and not _failure(bug, seed):
            caught.append(Catch(bug, f"seed {seed}", round(spent, 2), failure.split("(")[0].strip()))
    return min(caught, key=lambda catch: catch.seconds, default=None)


def _failure(bug: str, seed: int) -> str:
    """Run a seed of the simulation that can find this bug, and return its failure or ""."""
    if BUGS[bug].rule == PROGRESS:
        return simulation.run(seed).failure
    return run(Options(seed, SECONDS)).failure


def search(bug: str) -> Catch | None:
    return hunt(bug, range(1, 1 + TRIED), ENOUGH)


def check(bug: str) -> Catch | None:
    first = int(SEEDS[bug].by.removeprefix("seed ")) if bug in SEEDS else 1
    return hunt(bug, range(first, first + 1 + MORE))


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.correctness.sim.planted", description=__doc__.split("\n")[0])
    parser.add_argument("names", nargs="*", metavar="NAME", help="only these bugs")
    parser.add_argument("--check", action="store_true", help="begin where the last search found it")
    add_option(parser)
    parser.add_argument("--jobs", type=int, default=2, help="bugs at a time (default 2)")
    settings = parser.parse_args(arguments)
    names = settings.names or part_of(list(BUGS), settings.part)
    survivors = []
    found = dict(SEEDS)
    for bug, catch in in_children(check if settings.check else search, names, settings.jobs, PATIENCE):
        if catch is None:
            survivors.append(bug)
            print(f"{bug:<50} SURVIVED", flush=True)
            continue
        found[bug] = catch
        anew = bug in SEEDS and SEEDS[bug].by != catch.by and settings.check
        told = f"{catch.by}{' (not the one written down)' if anew else ''}, {catch.seconds:.1f} s: {catch.told}"
        print(f"{bug:<50} {told[:150]}", flush=True)
        if anew or not settings.check:
            _write([found[bug] for bug in BUGS if bug in found])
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
