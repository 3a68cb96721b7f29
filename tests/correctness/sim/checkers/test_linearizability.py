"""Tests of the linearizability checker, against brute force and on the classic anomalies."""

import random
from collections.abc import Callable
from typing import Any

import pytest

from tests.correctness.sim.checkers.linearizability import (
    FOREVER,
    LockModel,
    Model,
    Operation,
    RegisterModel,
    SetModel,
    UndecidedError,
    brute_force,
    linearizable,
)


def register_operation(rng: random.Random) -> tuple[tuple[object, ...], object]:
    values = [(), (1,), (2,)]
    kind = rng.choice(["put", "get", "get", "cas", "delete"])
    if kind == "put":
        return ("put", rng.randint(1, 2)), None
    if kind == "get":
        return ("get",), rng.choice(values)
    if kind == "cas":
        return ("cas", rng.choice(values), rng.randint(1, 2)), rng.random() < 0.5
    return ("delete", rng.choice(values)), rng.random() < 0.5


def lock_operation(rng: random.Random) -> tuple[tuple[object, ...], object]:
    kind = rng.choice(["acquire", "acquire", "release", "fenced", "end"])
    if kind == "acquire":
        return ("acquire", rng.choice("ab"), rng.randint(1, 4)), rng.randint(0, 4)
    if kind == "end":
        return ("end", rng.choice("ab")), None
    return (kind, rng.randint(1, 4)), rng.random() < 0.5


def set_operation(rng: random.Random) -> tuple[tuple[object, ...], object]:
    kind = rng.choice(["add", "add", "remove", "list", "list"])
    if kind == "list":
        return ("list",), tuple(name for name in "abc" if rng.random() < 0.5)
    return (kind, rng.choice("abc")), None


OBJECTS: list[tuple[Model[Any], Callable[..., Any]]] = [
    (RegisterModel(), register_operation),
    (LockModel(), lock_operation),
    (SetModel(), set_operation),
]


def history(
    rng: random.Random, model: Model[Any], draw: Callable[[random.Random], tuple[tuple[object, ...], object]]
) -> list[Operation]:
    """Return a random history whose answers are mostly plausible, so that both verdicts are common."""
    operations: list[Operation] = []
    state = model.initial
    for moment in range(rng.randint(1, 6)):
        call = moment - rng.choice([0, 1, 2, 3])
        reply = FOREVER if rng.random() < 0.15 else moment + rng.choice([0.5, 1, 2])
        for _ in range(8):
            request, answer = draw(rng)
            operation = Operation(call, reply, request, answer)
            after = model.step(state, operation)
            if after is not None or rng.random() < 0.05:
                state = state if after is None else after
                operations.append(operation)
                break
    return operations


@pytest.mark.slow
@pytest.mark.parametrize(("model", "draw"), OBJECTS)
def test_checker_agrees_with_brute_force(model: Model[Any], draw: Callable[..., Any]) -> None:
    verdicts = []
    for seed in range(1500):
        operations = history(random.Random(seed), model, draw)
        expected = brute_force(operations, model)
        assert linearizable(operations, model) is expected, f"seed {seed}: {operations}"
        verdicts.append(expected)
    assert min(verdicts.count(True), verdicts.count(False)) > 50, "both verdicts must be common"


def test_stale_read_is_detected() -> None:
    put = [Operation(0, 1, ("put", 1)), Operation(2, 3, ("put", 2))]
    assert linearizable([*put, Operation(4, 5, ("get",), (2,))], RegisterModel())
    assert not linearizable([*put, Operation(4, 5, ("get",), (1,))], RegisterModel())


def test_write_without_reply_may_appear_late_but_not_vanish() -> None:
    lost = Operation(0, FOREVER, ("put", 1))
    late = [Operation(1, 2, ("get",), ()), Operation(3, 4, ("get",), (1,))]
    assert linearizable([lost, *late], RegisterModel())
    assert not linearizable([lost, *late, Operation(5, 6, ("get",), ())], RegisterModel())


def test_two_lock_holders_are_detected() -> None:
    first = Operation(0, 1, ("acquire", "a"), 5)
    assert not linearizable([first, Operation(2, 3, ("acquire", "b"), 6)], LockModel())
    ended = Operation(1, 3, ("end", "a"))
    assert linearizable([first, ended, Operation(2, 3, ("acquire", "b"), 6)], LockModel())
    assert not linearizable([first, ended, Operation(4, 5, ("acquire", "b"), 5)], LockModel()), "a token came twice"


def test_missing_set_member_is_detected() -> None:
    added = [Operation(0, 1, ("add", "a")), Operation(2, 3, ("add", "b"))]
    assert linearizable([*added, Operation(4, 5, ("list",), ("a", "b"))], SetModel())
    assert linearizable([*added, Operation(2, 5, ("list",), ("a",))], SetModel())
    assert not linearizable([*added, Operation(4, 5, ("list",), ("b",))], SetModel())
    assert not linearizable([*added, Operation(2, 5, ("list",), ("b",))], SetModel()), "a was there before b"


def test_search_stops_at_its_limit() -> None:
    lost = [Operation(0, FOREVER, ("put", number)) for number in range(20)]
    gets = [Operation(number, number + 0.5, ("get",), (99,)) for number in range(1, 3)]
    with pytest.raises(UndecidedError):
        linearizable([*lost, *gets], RegisterModel(), maximum=1000)


def test_long_histories_are_cheap() -> None:
    operations = [Operation(i, i + 4, ("put", i)) for i in range(2000)]
    operations += [Operation(i + 4.5, i + 5, ("get",), (i,)) for i in range(0, 2000, 50)]
    assert linearizable(sorted(operations), RegisterModel())
