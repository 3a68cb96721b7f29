"""Search every order of events in a small cluster:

    python -m tests.correctness.model_check.raft                            every scope, with its long budgets
    python -m tests.correctness.model_check.raft votes log --seconds 600    two scopes, for up to ten minutes each
    python -m tests.correctness.model_check.raft votes tick=3 restart=1     one scope, with other budgets

The command exits with 1 if it finds a violation, and prints the events that lead there.
"""

import argparse
import sys
from functools import partial

from tests.correctness.model_check.raft.model import RaftModel
from tests.correctness.model_check.raft.scopes import SCOPES
from tests.correctness.model_check.raft.search import search


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.correctness.model_check.raft",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("words", nargs="*", metavar="SCOPE|EVENT=NUMBER", help=f"scopes: {', '.join(SCOPES)}")
    parser.add_argument("--seconds", type=float, default=300, help="CPU time for each scope (300)")
    parser.add_argument("--progress", action="store_true", help="print the progress after each depth")
    options = parser.parse_args()
    changes = dict(word.split("=", 1) for word in options.words if "=" in word)
    names = [word for word in options.words if "=" not in word] or list(SCOPES)
    if unknown := set(names) - SCOPES.keys():
        parser.error(f"no such scope: {', '.join(sorted(unknown))}")
    violated = False
    for name in names:
        budgets = dict(SCOPES[name].long)
        if not changes.keys() <= budgets.keys() or not all(number.isdecimal() for number in changes.values()):
            parser.error(f"{name} has budgets for {', '.join(budgets)}, which are whole numbers")
        budgets |= {kind: int(number) for kind, number in changes.items()}
        report = partial(print, name, file=sys.stderr, flush=True) if options.progress else lambda _: None
        result = search(RaftModel(SCOPES[name], budgets), options.seconds, report)
        print(name, *[f"{kind}={number}" for kind, number in budgets.items()], "-", result, flush=True)
        violated |= bool(result.violation)
    return int(violated)


if __name__ == "__main__":
    sys.exit(main())
