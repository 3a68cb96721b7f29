"""Search every order of events while two clusters copy a prefix from each other:

    python -m tests.correctness.model_check.mirror                        every scope, with one more write than the tests have
    python -m tests.correctness.model_check.mirror restore --seconds 600  this one, for ten minutes at most

The command ends with 1 if it finds a violation, and prints the events that lead there.
"""

import argparse
import sys

from tests.correctness.model_check.mirror.moving import MOVES, MovingWorld
from tests.correctness.model_check.mirror.search import search
from tests.correctness.model_check.mirror.world import SCOPES, World


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.correctness.model_check.mirror",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("scopes", nargs="*", metavar="SCOPE", help=f"of {', '.join(map(repr, [*SCOPES, *MOVES]))}")
    parser.add_argument("--seconds", type=float, default=300, help="of the processor, for each scope (300)")
    options = parser.parse_args()
    if unknown := set(options.scopes) - SCOPES.keys() - MOVES.keys():
        parser.error(f"no such scope: {', '.join(sorted(unknown))}")
    violated = False
    for name in options.scopes or [*SCOPES, *MOVES]:
        budgets, own = SCOPES.get(name) or (MOVES[name], False)
        budgets = budgets | {"write": budgets["write"] + 1}
        world = World(budgets, own) if name in SCOPES else MovingWorld(budgets)
        result = search(world, options.seconds)
        print(name, "-", result, flush=True)
        violated |= bool(result.violation)
    return int(violated)


if __name__ == "__main__":
    sys.exit(main())
