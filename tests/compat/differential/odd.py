"""JSON as odd clients write it."""

import random
from collections.abc import Iterator
from copy import deepcopy
from typing import Any

__all__ = ["odd", "places"]

VALUES = (None, "", "x", 0, -1, 1.5, 1 << 64, True, [], {}, [None], ["x"], {"x": "y"}, {"x": None})


def odd(rng: random.Random, document: Any) -> Any:
    """A copy in which one thing is missing, has another name, or a value that may not fit."""
    made = [deepcopy(document)]
    holder, place = rng.choice(list(places(made)))
    match rng.randrange(4):
        case 0:
            del holder[place]
        case 1 if isinstance(place, str):
            holder[rng.choice((place.lower(), place.upper(), f"{place}s"))] = holder.pop(place)
        case _:
            holder[place] = rng.choice(VALUES)
    return made[0] if made else None


def places(value: Any) -> Iterator[tuple[Any, Any]]:
    """Every list and map in it with each of its indexes or names."""
    parts = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    for place, part in parts:
        yield value, place
        yield from places(part)
