"""Breadth-first search of a model with hashable states, which finds a violation by its shortest path."""

import time
from collections.abc import Iterator
from typing import Any, NamedTuple, Protocol

from tests.correctness.sim.gc_pause import gc_disabled

State = Any


class Model(Protocol):
    start: State
    steps: Any
    """The events that led to the last state that `following` has tried."""

    def following(self, state: State) -> Iterator[State]:
        """Yield the successors of a state. Raise AssertionError if one violates a property."""


class Result(NamedTuple):
    states: int
    depth: int
    cpu_s: float
    complete: bool
    """Whether every reachable state was visited."""
    violation: str = ""
    path: tuple[tuple[object, ...], ...] = ()
    """The events that lead to the violation."""

    def __str__(self) -> str:
        end = "all" if self.complete else "VIOLATED" if self.violation else "cut off"
        summary = f"{self.states} states, depth {self.depth}, {self.cpu_s:.0f} s: {end}"
        return "\n  ".join([summary, *[" ".join(map(str, event)) for event in self.path], self.violation]).rstrip()


def search(model: Model, seconds: float) -> Result:
    """Visit every state, within `seconds` of CPU time."""
    with gc_disabled():
        return _search(model, seconds)


def _search(model: Model, seconds: float) -> Result:
    began, depth = time.process_time(), 0
    origin: dict[State, State | None] = {model.start: None}
    layer = [model.start]
    while layer:
        depth, layer, states = depth + 1, [], layer
        for state in states:
            try:
                for new in model.following(state):
                    if new not in origin:
                        origin[new] = state
                        layer.append(new)
            except AssertionError as error:
                path = _path(model, origin, state)
                return Result(len(origin), depth, time.process_time() - began, False, str(error), path)
            if time.process_time() - began > seconds:
                return Result(len(origin), depth, seconds, False)
    return Result(len(origin), depth, time.process_time() - began, True)


def _path(model: Model, origin: dict[State, State | None], state: State) -> tuple[tuple[object, ...], ...]:
    """Return the events up to the one that the model has just tried from `state`."""
    path = model.steps
    while before := origin[state]:
        next(new for new in model.following(before) if new == state)
        path, state = model.steps + path, before
    return tuple(path)
