"""Breadth-first search of the Raft model, which finds a violation by its shortest path.

A visited state is stored as a 16-byte digest with the digest of its predecessor, and the frontier as arrays of
numbers. A million states take about 200 MB.
"""

import time
from array import array
from collections.abc import Callable
from hashlib import blake2b

from tests.correctness.model_check.raft.canonical import renamed
from tests.correctness.model_check.raft.model import ALL, RaftModel, State
from tests.correctness.model_check.raft.scopes import Action
from tests.correctness.model_check.search import Result
from tests.correctness.sim.gc_pause import gc_disabled


def search(model: RaftModel, seconds: float, report: Callable[[Result], None] = lambda _: None) -> Result:
    """Visit every state, within `seconds` of CPU time. `report` receives the progress after each depth."""
    with gc_disabled():
        return _search(model, seconds, report)


def _search(model: RaftModel, seconds: float, report: Callable[[Result], None]) -> Result:
    began, depth, width = time.process_time(), 0, len(model.start)
    first = _digest(model.start)
    origin = {first: first}
    partly: dict[bytes, int] = {}
    """For partly expanded states, the servers whose moves have been queued."""
    waiting, movers = array("I", model.start), array("i", [ALL])

    def result(complete: bool, violation: str = "", path: tuple[Action, ...] = ()) -> Result:
        return Result(len(origin), depth, time.process_time() - began, complete, violation, path)

    while movers:
        report(result(False))
        depth, layer, layer_movers = depth + 1, waiting, movers
        waiting, movers = array("I"), array("i")
        for at, move in enumerate(layer_movers):
            state = tuple(layer[at * width : (at + 1) * width])
            digest = _digest(state)
            try:
                for successor, next_movers in model.following(state, move):
                    new, then = model.lowest(successor, next_movers)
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
                return result(False, str(error), _path(model, origin, digest))
            if time.process_time() - began > seconds:
                return result(False)
    return result(True)


def _digest(state: State) -> bytes:
    return blake2b(array("I", state).tobytes(), digest_size=16).digest()


def _path(model: RaftModel, origin: dict[bytes, bytes], last: bytes) -> tuple[Action, ...]:
    """Return the events up to the one that the model has just tried from `last`, with that state's server names."""
    digests, path = [last], model.steps
    while (before := origin[digests[-1]]) != digests[-1]:
        digests.append(before)
    state, taken = model.start, []
    for digest in reversed(digests[:-1]):
        successor = next(new for new, _ in model.following(state) if _digest(model.lowest(new, ALL)[0]) == digest)
        taken.append((model.steps, model.names_in_lowest(successor)))
        state, _ = model.lowest(successor, ALL)
    names: dict[str, str] = {}
    for steps, after in reversed(taken):
        names = {old: names.get(new, new) for old, new in after.items()}
        path = [renamed(step, names) for step in steps] + path
    return tuple(path)
