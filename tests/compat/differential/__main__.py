"""Finds differences between coordd and Consul: `python -m tests.compat.differential AREA [--seeds 1..20] [--steps
40]`

Each difference is printed with a minimal sequence of requests. The exit code is 1 if `accepted.py` does not list one
of them, and 3 if Consul is no longer available.
"""

import argparse
import random
import sys
import time
from functools import partial

from tests.compat.differential.accepted import is_accepted
from tests.compat.differential.areas import AREAS, WITH_ACCESS_CONTROL
from tests.compat.differential.differences import Difference, differences
from tests.compat.differential.programs import consul, coordd
from tests.compat.differential.shrinking import shorten, simplify
from tests.compat.differential.side import Side
from tests.compat.differential.steps import Step
from tests.support.packages import LEFT_OUT, LeftOutError

SETTLED_S = 5.0
"""How long a request is repeated if its response is eventually consistent or randomized."""


class Pair:
    def __init__(self, consul: Side, coordd: Side) -> None:
        self._sides = consul, coordd

    def first_difference(self, steps: list[Step], known: set[str]) -> tuple[int, list[Difference]]:
        """Return the position of the first step with an unknown difference, and the differences. Without any, return
        `len(steps)`.
        """
        position, new = self._run(steps, known)
        # Both programs still update their own node for a moment after they are ready, which shifts indexes.
        if new and any(side.own_node_changed() for side in self._sides):
            return self._run(steps, known)
        return position, new

    def _run(self, steps: list[Step], known: set[str]) -> tuple[int, list[Difference]]:
        for side in self._sides:
            side.empty()
        for position, step in enumerate(steps):
            if new := self._new_differences(step, known):
                return position, new
        return len(steps), []

    def _new_differences(self, step: Step, known: set[str]) -> list[Difference]:
        until = time.monotonic() + SETTLED_S
        while True:
            new = [
                each
                for each in differences(*(side.ask(step) for side in self._sides))
                if not is_accepted(step, each) and _kind(step, each) not in known
            ]
            if not new or not (step.settles or step.method == "DNS") or time.monotonic() > until:
                return new


def _kind(step: Step, difference: Difference) -> str:
    return f"{step.method} {step.path.partition('?')[0].split('/')[:2]} {difference.where} {difference}"


def main() -> int:
    options = _parse()
    try:
        return _compare(options)
    except LeftOutError as gone:
        print(gone)
        return LEFT_OUT


def _compare(options: argparse.Namespace) -> int:
    first, _, last = options.seeds.partition("..")
    access = options.area in WITH_ACCESS_CONTROL
    with consul(options.port, access=access) as theirs, coordd(access=access) as ours:
        pair = Pair(Side("Consul", theirs), Side("coordd", ours))
        known: set[str] = set()
        for seed in range(int(first), int(last or first) + 1):
            show_all(pair, AREAS[options.area](random.Random(seed), options.steps), known, seed)
    print(f"{len(known)} differences")
    return 1 if known else 0


def show_all(pair: Pair, steps: list[Step], known: set[str], seed: int) -> None:
    """Print each kind of difference once, even if several seeds find it."""
    while True:
        position, new = pair.first_difference(steps, known)
        if not new:
            return
        kinds = {_kind(steps[position], each) for each in new}
        print(f"--- seed {seed}")
        shows = partial(_shows, pair, known, kinds)
        for step in simplify(shorten(steps[: position + 1], shows), shows):
            print(f"  {step}")
        for each in new:
            print(f"      {each}", flush=True)
        known |= kinds


def _shows(pair: Pair, known: set[str], kinds: set[str], steps: list[Step]) -> bool:
    position, new = pair.first_difference(steps, known)
    return position == len(steps) - 1 and not kinds.isdisjoint(_kind(steps[position], each) for each in new)


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.compat.differential", description=__doc__)
    parser.add_argument("area", choices=sorted(AREAS))
    parser.add_argument("--seeds", default="1..20")
    parser.add_argument("--steps", type=int, default=40)
    parser.add_argument("--port", type=int, default=27500, help="the first of Consul's ports")
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
