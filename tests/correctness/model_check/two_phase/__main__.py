"""Search every order of events in two-phase commit, with larger scopes than the tests have:

    python -m tests.correctness.model_check.two_phase                  every scope, with one more election
    python -m tests.correctness.model_check.two_phase --also write     every scope, with one more write

The command exits with 1 if it finds a violation, and prints the events that lead there.
"""

import argparse
import sys

from tests.correctness.model_check.search import search
from tests.correctness.model_check.two_phase.model import SCOPES, TwoPhaseModel


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.correctness.model_check.two_phase",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--also", default="election", choices=("election", "write", "retry", "loss", "sweep"))
    parser.add_argument("--seconds", type=float, default=300, help="CPU time for each scope (300)")
    options = parser.parse_args()
    violated = False
    for name, budgets in SCOPES.items():
        result = search(TwoPhaseModel(budgets | {options.also: budgets.get(options.also, 0) + 1}), options.seconds)
        print(name, "-", result, flush=True)
        violated |= bool(result.violation)
    return int(violated)


if __name__ == "__main__":
    sys.exit(main())
