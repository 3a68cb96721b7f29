"""Breadth-first search, which finds a violation by its shortest path."""

import gc
import time

from tests.correctness.model_check.mirror.moving import MovingWorld
from tests.correctness.model_check.mirror.world import State, World
from tests.correctness.model_check.raft.search import Result

__all__ = ["search"]


def search(world: World | MovingWorld, seconds: float) -> Result:
    """Look at every state, for so many seconds of the processor at most."""
    collects = gc.isenabled()
    gc.disable()  # nothing is thrown away, and looking for it takes most of the time
    try:
        return _search(world, seconds)
    finally:
        if collects:
            gc.enable()


def _search(world: World, seconds: float) -> Result:
    began, depth = time.process_time(), 0
    origin: dict[State, State | None] = {world.start: None}
    layer = [world.start]
    while layer:
        depth, layer, states = depth + 1, [], layer
        for state in states:
            try:
                for new in world.following(state):
                    if new not in origin:
                        origin[new] = state
                        layer.append(new)
            except AssertionError as error:
                path = _path(world, origin, state)
                return Result(len(origin), depth, time.process_time() - began, False, str(error), path)
            if time.process_time() - began > seconds:
                return Result(len(origin), depth, seconds, False)
    return Result(len(origin), depth, time.process_time() - began, True)


def _path(world: World, origin: dict[State, State | None], state: State) -> tuple[tuple[object, ...], ...]:
    """Return all events up to the one that `world` has just tried from `state`."""
    path = world.steps
    while before := origin[state]:
        next(new for new in world.following(before) if new == state)
        path, state = world.steps + path, before
    return tuple(path)
