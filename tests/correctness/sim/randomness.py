"""All randomness of a run: a tree of generators derived from one seed.

Each component has its own branch, so extra draws in one component don't affect another. String seeds use SHA-512 and
not `hash`, so the tree does not depend on PYTHONHASHSEED. Renaming a branch changes what every seed does.
"""

import random


class SeededRandom(random.Random):
    """A random generator that is seeded with its path in the tree."""

    def __new__(cls, path: str) -> SeededRandom:
        return super().__new__(cls)

    def __init__(self, path: str) -> None:
        super().__init__(path)
        self.path = path

    def branch(self, name: object) -> SeededRandom:
        """Return a new child generator. The same name always gives the same sequence."""
        return SeededRandom(f"{self.path}/{name}")

    def happens(self, probability: float) -> bool:
        return probability > 0.0 and self.random() < probability


def parse_seeds(text: str) -> range:
    """Parse "FIRST..LAST", or a single seed."""
    first, _, last = text.partition("..")
    return range(int(first), int(last or first) + 1)
