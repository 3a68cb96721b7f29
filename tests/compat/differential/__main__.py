"""`python -m tests.compat.differential AREA [--seeds 1..20] [--steps 40]`: where coordd and Consul differ.

Shows each difference with the fewest requests that lead to it. Ends with 1 if there is one that `accepted.py` does not have,
and with 3 if Consul can no longer be had.
"""

import argparse
import random
import sys
import time
from functools import partial

from tests.compat.clients.packages import LEFT_OUT, LeftOutError
from tests.compat.differential.accepted import is_accepted
from tests.compat.differential.areas import AREAS, WITH_ACCESS_CONTROL
from tests.compat.differential.differences import Difference, differences
from tests.compat.differential.programs import consul, coordd
from tests.compat.differential.shorten import shorten, simplify
from tests.compat.differential.side import Side
from tests.compat.differential.steps import Step

SETTLED_SECONDS = 5.0
"""In which answers follow a change, and may be the same where they are drawn."""


class Pair:
    def __init__(self, consul: Side, coordd: Side) -> None:
        self._sides = consul, coordd

    def first_difference(self, steps: list[Step], known: set[str]) -> tuple[int, list[Difference]]:
        """The step after which they differ first, in another way than those known, and how; without one, how many there are."""
        place, found = self._run(steps, known)
        # Both programs still update their own node for a moment after they are ready, which shifts indexes.
        if found and any(side.own_node_changed() for side in self._sides):
            return self._run(steps, known)
        return place, found

    def _run(self, steps: list[Step], known: set[str]) -> tuple[int, list[Difference]]:
        for side in self._sides:
            side.empty()
        for place, step in enumerate(steps):
            if found := self._new_differences(step, known):
                return place, found
        return len(steps), []

    def _new_differences(self, step: Step, known: set[str]) -> list[Difference]:
        until = time.monotonic() + SETTLED_SECONDS
        while True:
            found = [
                each
                for each in differences(*(side.ask(step) for side in self._sides))
                if not is_accepted(step, each) and _kind(step, each) not in known
            ]
            if not found or not (step.settles or step.method == "DNS") or time.monotonic() > until:
                return found


def _kind(step: Step, found: Difference) -> str:
    return f"{step.method} {step.path.partition('?')[0].split('/')[:2]} {found.where} {found}"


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
    """Each kind of difference once, however many seeds meet it."""
    while True:
        place, found = pair.first_difference(steps, known)
        if not found:
            return
        kinds = {_kind(steps[place], each) for each in found}
        print(f"--- seed {seed}")
        shows = partial(_shows, pair, known, kinds)
        for step in simplify(shorten(steps[: place + 1], shows), shows):
            print(f"  {step}")
        for each in found:
            print(f"      {each}", flush=True)
        known |= kinds


def _shows(pair: Pair, known: set[str], kinds: set[str], steps: list[Step]) -> bool:
    place, found = pair.first_difference(steps, known)
    return place == len(steps) - 1 and not kinds.isdisjoint(_kind(steps[place], each) for each in found)


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.compat.differential", description=__doc__)
    parser.add_argument("area", choices=sorted(AREAS))
    parser.add_argument("--seeds", default="1..20")
    parser.add_argument("--steps", type=int, default=40)
    parser.add_argument("--port", type=int, default=27500, help="the first of Consul's ports")
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
