"""Search every order of events while two clusters mirror a prefix from each other:

    python -m tests.correctness.model_check.mirror                          all scopes, with one extra write
    python -m tests.correctness.model_check.mirror restore --seconds 600    one scope, for up to ten minutes

The command exits with 1 if it finds a violation, and prints the events that lead there.
"""

import argparse
import sys

from tests.correctness.model_check.mirror.model import SCOPES, MirrorModel
from tests.correctness.model_check.mirror.move_model import MOVES, MoveModel
from tests.correctness.model_check.search import search


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.correctness.model_check.mirror",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("scopes", nargs="*", metavar="SCOPE", help=f"any of {', '.join(map(repr, [*SCOPES, *MOVES]))}")
    parser.add_argument("--seconds", type=float, default=300, help="CPU time for each scope (300)")
    options = parser.parse_args()
    if unknown := set(options.scopes) - SCOPES.keys() - MOVES.keys():
        parser.error(f"no such scope: {', '.join(sorted(unknown))}")
    violated = False
    for name in options.scopes or [*SCOPES, *MOVES]:
        budgets, own = SCOPES.get(name) or (MOVES[name], False)
        budgets = budgets | {"write": budgets["write"] + 1}
        model = MirrorModel(budgets, own) if name in SCOPES else MoveModel(budgets)
        result = search(model, options.seconds)
        print(name, "-", result, flush=True)
        violated |= bool(result.violation)
    return int(violated)


if __name__ == "__main__":
    sys.exit(main())
