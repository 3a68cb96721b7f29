"""Compares two joined clusters with two Consul datacenters: `python -m tests.compat.differential.datacenters
[--seeds 1..20]`

The random requests of the other areas go to `dc1`, and many of them name `dc2`. Output and exit codes are those of
`python -m tests.compat.differential`.
"""

import argparse
import random
import sys

from tests.compat.differential.__main__ import Pair, show_all
from tests.compat.differential.areas import catalog, kv, query, session
from tests.compat.differential.programs import Ports, two_consuls, two_coordds
from tests.compat.differential.side import Answer, Side
from tests.compat.differential.steps import Step
from tests.support.packages import LEFT_OUT, LeftOutError

AREAS = (catalog, kv, query, session)
DATACENTERS = ("dc2", "dc2", "dc2", "DC2", "dc1", "none", "")
FORWARDED = "rpc error making call: "
QUESTIONS = (
    Step("GET", "catalog/datacenters"),
    Step("DNS", "{node}.node.dc2.consul", {}),
    *(
        Step("DNS", name, {"type": kind})
        for name in (
            "consul.service.dc2.consul",
            "web.service.dc2.consul",
            "up.service.dc2.consul",
            "web.service.none.consul",
            "n1.node.dc2.consul",
            "q.query.dc2.consul",
        )
        for kind in ("A", "SRV")
    ),
)


class Joined(Side):
    """A side whose requests go to `dc1`, which is joined with `dc2`."""

    def __init__(self, name: str, here: Ports, there: Ports) -> None:
        super().__init__(name, here)
        self._there = Side(name, there)

    def ask(self, step: Step) -> Answer:
        """Send a step, and remove the prefix that Consul adds to a forwarded error."""
        answer = super().ask(step)
        body = answer.body
        return answer._replace(body=body.removeprefix(FORWARDED) if isinstance(body, str) else body)

    def empty(self) -> None:
        super().empty()
        self._there.empty()

    def own_node_changed(self) -> bool:
        return super().own_node_changed() or self._there.own_node_changed()

    def first_compared_index(self, step: Step) -> int:
        """Each datacenter has its own sequence of indexes."""
        if "dc=dc2" in step.path.lower():
            return self._there.first_compared_index(step)
        return super().first_compared_index(step)


def steps(rng: random.Random, count: int) -> list[Step]:
    made = rng.choice(AREAS).steps(rng, count)
    return [_remote(rng, step) if rng.random() < 0.8 else rng.choice(QUESTIONS) for step in made]


def _remote(rng: random.Random, step: Step) -> Step:
    datacenter = rng.choice(DATACENTERS)
    if isinstance(step.body, dict) and step.path.startswith("catalog/"):
        return step._replace(body=step.body | {"Datacenter": datacenter})
    return step._replace(path=f"{step.path}{'&' if '?' in step.path else '?'}dc={datacenter}")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.compat.differential.datacenters", description=__doc__)
    parser.add_argument("--seeds", default="1..20")
    parser.add_argument("--steps", type=int, default=40)
    parser.add_argument("--port", type=int, default=27520, help="the first of Consul's ports")
    options = parser.parse_args()
    first, _, last = options.seeds.partition("..")
    known: set[str] = set()
    try:
        with two_consuls(options.port) as theirs, two_coordds() as ours:
            pair = Pair(Joined("Consul", *theirs), Joined("coordd", *ours))
            for seed in range(int(first), int(last or first) + 1):
                show_all(pair, steps(random.Random(seed), options.steps), known, seed)
    except LeftOutError as gone:
        print(gone)
        return LEFT_OUT
    print(f"{len(known)} differences")
    return 1 if known else 0


if __name__ == "__main__":
    sys.exit(main())
