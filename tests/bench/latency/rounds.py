"""Measures several stores in alternating rounds, and formats their times and ratios."""

import statistics
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Literal, NamedTuple

from tests.bench.installation import Installation
from tests.bench.speed.table import format_range

Peer = Literal["etcd", "consul"]
Store = Installation | Peer

Sample = Mapping[str, float]
"""The values of one round, by the name of their row."""
Round = Callable[[], Sample]


class Settings(NamedTuple):
    rounds: int
    seconds: float
    scale: float
    seed: int


class Case(NamedTuple):
    start: Callable[[Store, Settings], AbstractContextManager[Round]]
    """Deploys a store and warms it up."""
    peers: tuple[Peer, ...] = ()
    rounds: int = 7
    is_default: bool = True


def repeat(measure: Round, seconds: float) -> Sample:
    """Measure for this long, but at least once, and return the median of each row."""
    deadline, samples = time.monotonic() + seconds, [measure()]
    while time.monotonic() < deadline:
        samples.append(measure())
    return {name: statistics.median(sample[name] for sample in samples) for name in samples[0]}


def alternate(sides: Mapping[str, Round], rounds: int) -> dict[str, list[Sample]]:
    """Run one round of each side after the other, and reverse the order each time."""
    samples: dict[str, list[Sample]] = {label: [] for label in sides}
    for number in range(rounds):
        for label in reversed(list(sides)) if number % 2 else sides:
            samples[label].append(sides[label]())
    return samples


def header(labels: Sequence[str]) -> str:
    cells = ["Case", *labels, *(f"Ratio to {label}" for label in labels[1:])]
    return f"| {' | '.join(cells)} |\n|{'---|' * len(cells)}"


def rows(labels: Sequence[str], samples: Mapping[str, Sequence[Sample]]) -> Iterator[str]:
    """Yield the rows of the first side: the median of each side, and the first side's ratio to each other one."""
    for name in samples[labels[0]][0]:
        columns = [[sample[name] for sample in samples.get(label, ()) if name in sample] for label in labels]
        medians = (_number(statistics.median(column)) if column else "-" for column in columns)
        ratios = (_ratio(columns[0], column) if column else "-" for column in columns[1:])
        yield f"| {' | '.join((name, *medians, *ratios))} |"


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:#.3g}"


def _ratio(ours: Sequence[float], theirs: Sequence[float]) -> str:
    ratios = [our / their for our, their in zip(ours, theirs, strict=True)]
    return f"{statistics.median(ratios):.2f} ({format_range(ratios, '.2f')})"
