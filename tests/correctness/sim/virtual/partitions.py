"""Shapes of network partitions. Each function returns the links to cut among `names`."""

from collections.abc import Callable, Sequence

from tests.correctness.sim.randomness import SeededRandom
from tests.correctness.sim.virtual.network import Link

Shape = Callable[[Sequence[str], str, SeededRandom], list[Link]]
"""Takes the names, the leader (or any name if there is none) and a generator."""


def between(some: Sequence[str], others: Sequence[str]) -> list[Link]:
    """Return all links between two groups, in both directions."""
    return [link for name in some for other in others if name != other for link in ((name, other), (other, name))]


def minority(names: Sequence[str], leader: str, rng: SeededRandom) -> list[Link]:
    """Separate a minority that does not include the leader."""
    others = [name for name in names if name != leader]
    apart = rng.sample(others, max(1, (len(names) - 1) // 2))
    return between(apart, [name for name in names if name not in apart])


def majority(names: Sequence[str], leader: str, rng: SeededRandom) -> list[Link]:
    """Leave the leader in a minority."""
    others = rng.sample([name for name in names if name != leader], max(0, (len(names) - 1) // 2 - 1))
    apart = [leader, *others]
    return between(apart, [name for name in names if name not in apart])


def alone(names: Sequence[str], leader: str, rng: SeededRandom) -> list[Link]:
    """Isolate the leader."""
    return between([leader], names)


def bridge(names: Sequence[str], leader: str, rng: SeededRandom) -> list[Link]:
    """Split the servers into two halves, except for one server that reaches both."""
    _, *rest = rng.sample(names, len(names))
    half = len(rest) // 2
    return between(rest[:half], rest[half:])


def ring(names: Sequence[str], leader: str, rng: SeededRandom) -> list[Link]:
    """Let each server reach only its two neighbours."""
    order = rng.sample(names, len(names))
    size = len(order)
    return [
        (order[a], order[b]) for a in range(size) for b in range(size) if a != b and (a - b) % size not in (1, size - 1)
    ]


def leader_inbound(names: Sequence[str], leader: str, rng: SeededRandom) -> list[Link]:
    """Cut the links to the leader."""
    return [(name, leader) for name in names if name != leader]


def leader_outbound(names: Sequence[str], leader: str, rng: SeededRandom) -> list[Link]:
    """Cut the links from the leader."""
    return [(leader, name) for name in names if name != leader]


def one_way(names: Sequence[str], leader: str, rng: SeededRandom) -> list[Link]:
    """Cut a random third of the directed links."""
    links = [(name, other) for name in names for other in names if name != other]
    return rng.sample(links, max(1, len(links) // 3))


SHAPES: dict[str, Shape] = {
    "alone": alone,
    "bridge": bridge,
    "leader inbound": leader_inbound,
    "majority": majority,
    "minority": minority,
    "leader outbound": leader_outbound,
    "one-way": one_way,
    "ring": ring,
}
