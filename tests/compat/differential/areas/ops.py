"""Events, coordinates, the state of the servers, and the settings of autopilot."""

import random
from typing import Any

from tests.compat.differential.json_mutations import mutate
from tests.compat.differential.steps import Step

__all__ = ["steps"]

PLAIN = {
    "CleanupDeadServers": True,
    "LastContactThreshold": "200ms",
    "MaxTrailingLogs": 250,
    "MinQuorum": 0,
    "ServerStabilizationTime": "10s",
}
SETTINGS: dict[str, tuple[Any, ...]] = {
    "CleanupDeadServers": (True, False),
    "LastContactThreshold": ("200ms", "1s", "x", "", 200_000_000),
    "MaxTrailingLogs": (250, 0, 1),
    "MinQuorum": (0, 3),
    "ServerStabilizationTime": ("10s", "0s", "1m"),
    "CreateIndex": (0,),
    "ModifyIndex": ("{index}", 1),
}
EVENTS = ("{run}-a", "{run}-a", "{run}-b", "{run}%20c")
FILTERS = (
    "node={node}",
    "node=.",
    "node=other",
    "service=web",
    "service=(",
    "tag=x",
    "service=web&tag=x",
    "node=",
)
VECTOR = [0.1] * 8
COORDINATES = (
    {"Vec": VECTOR, "Error": 1.5, "Adjustment": 0, "Height": 0.001},
    {"Vec": VECTOR[:3], "Error": 1.5, "Adjustment": 0, "Height": 0.001},
    {"Vec": VECTOR, "Error": 1.5, "Height": -1},
    {},
    None,
)
READS = (
    "status/leader?dc=dc9",
    "status/peers?dc=dc9",
    "status/leader?stale&consistent",
    "status/none",
    "coordinate/node/none",
    "coordinate/node/",
    "coordinate/nodes?segment=x",
    "coordinate/nodes?dc=dc9",
    "operator/autopilot/configuration?dc=dc9",
    "operator/autopilot/configuration?stale",
)


def steps(rng: random.Random, count: int) -> list[Step]:
    return [Step("PUT", "operator/autopilot/configuration", PLAIN), *(_step(rng) for _ in range(count))]


def _step(rng: random.Random) -> Step:
    match rng.randrange(12):
        case 0 | 1:
            path = f"event/fire/{rng.choice((*EVENTS, ''))}{_filter(rng)}"
            return Step(
                rng.choice(("PUT", "PUT", "PUT", "GET")),
                path,
                rng.choice((None, b"", b"\xff\x00", b"x" * 300, b"x" * 600)),
            )
        case 2 | 3:
            return Step("GET", f"event/list?name={rng.choice(EVENTS)}{_filter(rng).replace('?', '&')}")
        case 4 | 5:
            given = {"Node": rng.choice(("n1", "none", "", None)), "Coord": rng.choice(COORDINATES)}
            return Step("PUT", "coordinate/update", mutate(rng, given) if rng.random() < 0.4 else given)
        case 6 | 7 | 8:
            given = PLAIN | {name: rng.choice(values) for name, values in SETTINGS.items() if rng.random() < 0.2}
            path = (
                f"operator/autopilot/configuration{rng.choice(('', '', '?cas={index}', '?cas=1', '?cas=x', '?cas=0'))}"
            )
            return Step("PUT", path, mutate(rng, given) if rng.random() < 0.3 else given)
        case 9 | 10:
            return Step("GET", "operator/autopilot/configuration")
        case _:
            return Step("GET", rng.choice(READS))


def _filter(rng: random.Random) -> str:
    return f"?{rng.choice(FILTERS)}" if rng.random() < 0.4 else ""
