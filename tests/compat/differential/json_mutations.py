"""Random mutations of JSON documents."""

import random
from collections.abc import Iterator
from copy import deepcopy
from typing import Any

__all__ = ["elements", "mutate"]

VALUES = (None, "", "x", 0, -1, 1.5, 1 << 64, True, [], {}, [None], ["x"], {"x": "y"}, {"x": None})


def mutate(rng: random.Random, document: Any) -> Any:
    """Return a copy in which one field is missing, renamed, or has a value that may be invalid."""
    made = [deepcopy(document)]
    holder, key = rng.choice(list(elements(made)))
    match rng.randrange(4):
        case 0:
            del holder[key]
        case 1 if isinstance(key, str):
            holder[rng.choice((key.lower(), key.upper(), f"{key}s"))] = holder.pop(key)
        case _:
            holder[key] = rng.choice(VALUES)
    return made[0] if made else None


def elements(value: Any) -> Iterator[tuple[Any, Any]]:
    """Yield (container, index or name) for every element, at any depth."""
    parts = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    for key, part in parts:
        yield value, key
        yield from elements(part)
