"""Breadth-first search, which finds a violation by its shortest path.

A state that was seen is kept as 16 bytes, beside those of the state before it. States that are still
to be looked at wait in arrays, as numbers. So a million states take about 200 MB.
"""

import gc
import time
from array import array
from collections.abc import Callable
from hashlib import blake2b
from typing import NamedTuple

from tests.correctness.model_check.raft.frozen import renamed
from tests.correctness.model_check.raft.scopes import Action
from tests.correctness.model_check.raft.world import ALL, State, World

__all__ = ["Result", "search"]


class Result(NamedTuple):
    states: int
    depth: int
    seconds: float
    """Of the processor."""
    complete: bool
    """Whether no state was left to look at."""
    violation: str = ""
    path: tuple[Action, ...] = ()
    """The events that lead to the violation."""

    def __str__(self) -> str:
        end = "all" if self.complete else "VIOLATED" if self.violation else "cut off"
        told = [f"{self.states} states, depth {self.depth}, {self.seconds:.0f} s: {end}"]
        return "\n  ".join([*told, *[" ".join(map(str, event)) for event in self.path], self.violation]).rstrip()


def search(world: World, seconds: float, report: Callable[[Result], None] = lambda _: None) -> Result:
    """Look at every state, for so many seconds of the processor at most.

    `report` is told how far the search has come after each depth.
    """
    collects = gc.isenabled()
    gc.disable()  # nothing is thrown away, and looking for it takes most of the time
    try:
        return _search(world, seconds, report)
    finally:
        if collects:
            gc.enable()


def _search(world: World, seconds: float, report: Callable[[Result], None]) -> Result:
    began, depth, width = time.process_time(), 0, len(world.start)
    first = _digest(world.start)
    origin = {first: first}
    partly: dict[bytes, int] = {}
    """Who has been moved already, in states where not everybody has."""
    waiting, movers = array("I", world.start), array("i", [ALL])

    def result(complete: bool, violation: str = "", path: tuple[Action, ...] = ()) -> Result:
        return Result(len(origin), depth, time.process_time() - began, complete, violation, path)

    while movers:
        report(result(False))
        depth, layer, who = depth + 1, waiting, movers
        waiting, movers = array("I"), array("i")
        for at, move in enumerate(who):
            state = tuple(layer[at * width : (at + 1) * width])
            digest = _digest(state)
            try:
                for found, next_movers in world.following(state, move):
                    new, then = world.lowest(found, next_movers)
                    key = _digest(new)
                    if key not in origin:
                        origin[key] = digest
                    elif key not in partly or not then & ~partly[key]:
                        continue
                    before = partly.pop(key, 0)
                    if then != ALL:
                        partly[key] = before | then
                    waiting.extend(new)
                    movers.append(then & ~before)
            except AssertionError as error:
                return result(False, str(error), _path(world, origin, digest))
            if time.process_time() - began > seconds:
                return result(False)
    return result(True)


def _digest(state: State) -> bytes:
    return blake2b(array("I", state).tobytes(), digest_size=16).digest()


def _path(world: World, origin: dict[bytes, bytes], last: bytes) -> tuple[Action, ...]:
    """Return all events up to the one that `world` has just tried from the last state. Servers are named
    as they are there."""
    digests, path = [last], world.steps
    while (before := origin[digests[-1]]) != digests[-1]:
        digests.append(before)
    state, taken = world.start, []
    for digest in reversed(digests[:-1]):
        found = next(new for new, _ in world.following(state) if _digest(world.lowest(new, ALL)[0]) == digest)
        taken.append((world.steps, world.names_in_lowest(found)))
        state, _ = world.lowest(found, ALL)
    names: dict[str, str] = {}
    for steps, after in reversed(taken):
        names = {old: names.get(new, new) for old, new in after.items()}
        path = [renamed(step, names) for step in steps] + path
    return tuple(path)
