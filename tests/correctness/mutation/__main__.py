"""Run the mutation tests. Exit with 1 if a mutant survives, or if a test fails even without its mutation."""

import argparse
import sys
import time
from collections.abc import Iterable

from tests.correctness.mutation import MUTATIONS, Mutation
from tests.correctness.mutation.trial import is_detected_by, preload
from tests.correctness.sim.bugs import BUGS
from tests.correctness.sim.parallel import map_forked
from tests.support.part import add_option, part_of

TRIAL_S = 1200.0


def run_case(case: tuple[Mutation, str]) -> tuple[bool, float]:
    """Return whether the test detects the mutation, and how long it took."""
    began = time.monotonic()
    return is_detected_by(case[0].edits, case[1]), time.monotonic() - began


def failing_without_mutation(tests: Iterable[str], jobs: int) -> list[str]:
    """Return the tests that don't pass on the original code. They would "detect" any mutation."""
    results = map_forked(lambda test: is_detected_by((), test), sorted(set(tests)), jobs, TRIAL_S)
    return [test for test, has_failed in results if has_failed is not False]


def guards(rules: list[int]) -> list[str]:
    """List the tests and simulator bugs that cover these rules, or all rules."""
    covered = [(mutation.rule, f"tests/{test}") for mutation in MUTATIONS for test in mutation.tests]
    covered += [(int(bug.rule), f"simulator: {name}") for name, bug in BUGS.items() if bug.rule.isdigit()]
    return [f"{rule:>3} {guard}" for rule, guard in sorted(set(covered)) if not rules or rule in rules]


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.correctness.mutation", description=__doc__)
    parser.add_argument("rules", nargs="*", type=int, metavar="NUMBER", help="only these rules")
    add_option(parser)
    parser.add_argument("--jobs", type=int, default=1, help="tests at a time (default 1)")
    parser.add_argument("--list", action="store_true", help="name the tests and the simulator's bugs, and run nothing")
    parser.add_argument("--quiet", action="store_true", help="print only surviving mutants")
    settings = parser.parse_args(arguments)
    chosen = [mutation for mutation in MUTATIONS if not settings.rules or mutation.rule in settings.rules]
    if settings.list:
        print("\n".join(guards(settings.rules)))
        return 0
    cases = part_of([(mutation, test) for mutation in chosen for test in mutation.tests], settings.part)
    if not cases:
        parser.error("no mutation is selected: --list shows the rules that have one")
    preload(test for _, test in cases)
    if failing := failing_without_mutation((test for _, test in cases), settings.jobs):
        print(*(f"{test} FAILS without a mutation" for test in failing), sep="\n")
        return 1
    survivors = 0
    for (mutation, test), result in map_forked(run_case, cases, settings.jobs, TRIAL_S):
        is_detected, seconds = result or (False, 0.0)  # the child raised an exception or timed out
        survivors += not is_detected
        word = "detected" if is_detected else "NOT DETECTED"
        if not (is_detected and settings.quiet):
            print(f"{mutation.rule:>3} {mutation.edits[0].where}: {word} by {test} ({seconds:.1f} s)", flush=True)
    print(f"{len(cases) - survivors} of {len(cases)} mutations detected")
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main())
