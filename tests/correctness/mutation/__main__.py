"""Run the mutation tests. Exit with 1 if a mutant survives."""

import argparse
import sys
import time

from tests.correctness.mutation import REMOVALS, Removal
from tests.correctness.mutation.trial import load, notices
from tests.correctness.sim.bugs import BUGS
from tests.correctness.sim.parallel import in_children
from tests.correctness.sim.part import add_option, part_of


def tried(case: tuple[Removal, str]) -> tuple[bool, float]:
    """Whether the test noticed, and after how many seconds."""
    began = time.monotonic()
    return notices(case[0].edits, case[1]), time.monotonic() - began


def guards(rules: list[int]) -> list[str]:
    """What fails without each of these rules, or without any."""
    seen = [(removal.rule, f"tests/{test}") for removal in REMOVALS for test in removal.tests]
    seen += [(int(bug.rule), f"simulator: {name}") for name, bug in BUGS.items() if bug.rule.isdigit()]
    return [f"{rule:>3} {guard}" for rule, guard in sorted(set(seen)) if not rules or rule in rules]


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.correctness.mutation", description=__doc__)
    parser.add_argument("rules", nargs="*", type=int, metavar="NUMBER", help="only these rules")
    add_option(parser)
    parser.add_argument("--jobs", type=int, default=1, help="tests at a time (default 1)")
    parser.add_argument("--list", action="store_true", help="name the tests and the simulator's bugs, and run nothing")
    parser.add_argument("--quiet", action="store_true", help="only what was not noticed")
    settings = parser.parse_args(arguments)
    chosen = [removal for removal in REMOVALS if not settings.rules or removal.rule in settings.rules]
    if settings.list:
        print("\n".join(guards(settings.rules)))
        return 0
    cases = part_of([(removal, test) for removal in chosen for test in removal.tests], settings.part)
    load(test for _, test in cases)
    blind = 0
    for (removal, test), result in in_children(tried, cases, settings.jobs, seconds=1200.0):
        seen, seconds = result or (False, 0.0)  # no result: the child has said why, or took too long
        blind += not seen
        word = "noticed" if seen else "NOT SEEN"
        if not (seen and settings.quiet):
            print(f"{removal.rule:>3} {removal.edits[0].where}: {word} by {test} ({seconds:.1f} s)", flush=True)
    print(f"{len(cases) - blind} of {len(cases)} removals noticed")
    return 1 if blind else 0


if __name__ == "__main__":
    sys.exit(main())
