"""Properties of random logs: batching is irrelevant, the model agrees, and no command crashes `apply`."""

import os
import subprocess
import sys
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from types import NoneType
from typing import Annotated, Any, Literal, get_args, get_origin, get_type_hints

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordd.messages import levels
from coordd.messages.command import Command, Failure, RaiseFeatureLevel, RegisterClient
from coordd.messages.query import KvList, KvPairs, ListLocks, Locks
from tests.support.seeds import seeded_rng
from tests.support.state.empty import open_state
from tests.support.state.harness import SECOND, entry, result_of, rows
from tests.support.state.model import Model, plain
from tests.unit.state.random_logs import (
    HEADERS,
    MODELLED,
    NAMES,
    OTHERS,
    applied_in,
    make_log,
    random_command,
    random_modelled,
    random_steps,
)

pytestmark = pytest.mark.slow


@given(
    steps=st.lists(st.tuples(st.one_of(*MODELLED, *OTHERS), HEADERS), max_size=40),
    sizes=st.lists(st.integers(1, 12), min_size=1, max_size=5),
)
def test_batching_of_the_log_does_not_matter(steps: list[Any], sizes: list[int]) -> None:
    compare_batchings(make_log(steps), sizes)


def test_batching_of_a_long_log_does_not_matter() -> None:
    compare_batchings(make_log(random_steps(seeded_rng(), 3_000, random_command)), [256, 7, 64])


def compare_batchings(log: list[tuple[int, bytes]], sizes: list[int]) -> None:
    single, one_by_one = applied_in(log, [1])
    other, in_batches = applied_in(log, sizes)
    assert in_batches == one_by_one
    assert rows(other) == rows(single)
    assert other.digest == single.digest
    assert single.verify()
    assert other.verify()
    assert other.row_counts == {name: len(table_rows) for name, table_rows in rows(other).items()}
    single.close()
    other.close()


@given(st.lists(st.tuples(st.one_of(*MODELLED), HEADERS), max_size=40))
def test_random_commands_match_the_model(steps: list[tuple[Command, tuple[int, int, int, int]]]) -> None:
    compare_with_model(steps)


def test_long_random_log_matches_the_model() -> None:
    rng = seeded_rng()
    compare_with_model(random_steps(rng, 2_000, random_modelled))


def compare_with_model(steps: Sequence[tuple[Command, tuple[int, int, int, int]]]) -> None:
    machine = open_state()
    model = Model()
    log = make_log(steps)
    machine.apply(1, log[:3])
    for client in (2, 3):
        model.clients[client] = {}
    time = 0
    for (term, data), (command, (passed, client, number, below)) in zip(log[3:], steps, strict=True):
        time += passed * SECOND
        (applied,) = machine.apply(machine.applied + 1, [(term, data)])
        expected = model.apply(applied.index, time, command, client, number, max(0, number - below))
        assert plain(applied.result) == expected
        pairs = result_of(machine, KvPairs, KvList(""))
        assert {
            pair.key: (pair.value, pair.flags, pair.modify_index, pair.lock_index, pair.version, pair.session)
            for pair in pairs.pairs
        } == {key: pair.shown() for key, pair in model.pairs.items()}
        locks = result_of(machine, Locks, ListLocks())
        shown = {lock.name: (lock.holder, lock.token, [w.session for w in lock.waiters]) for lock in locks.locks}
        assert shown == model.shown_locks()
    assert machine.verify()
    machine.close()


ANY_INT = st.integers(-(1 << 63), (1 << 64) - 1)
ANY_TEXT = st.text(max_size=8) | NAMES | st.sampled_from(["", "\0", "k" * 600])


def anything(declared: Any) -> st.SearchStrategy[Any]:
    """Return a strategy for every value that this type allows on the wire."""
    plain_types = {int: ANY_INT, str: ANY_TEXT, bytes: st.binary(max_size=40), bool: st.booleans(), NoneType: st.none()}
    if declared in plain_types:
        return plain_types[declared]
    origin, args = get_origin(declared), get_args(declared)
    if origin is Annotated:
        bounds = [(meta.ge, meta.le) for meta in args[1:] if isinstance(meta, msgspec.Meta) and meta.ge is not None]
        return st.integers(*bounds[0]) if bounds else anything(args[0])
    if origin is Literal:
        return st.sampled_from(args)
    if origin is dict:
        return st.dictionaries(anything(args[0]), anything(args[1]), max_size=3)
    if origin is tuple and args[-1] is Ellipsis:
        return st.lists(anything(args[0]), max_size=3).map(tuple)
    if origin is tuple:
        return st.tuples(*map(anything, args))
    if args:
        return st.one_of(*map(anything, args))
    return any_struct(declared)


@cache
def any_struct(kind: type) -> st.SearchStrategy[Any]:
    """Return a deferred and cached strategy, since a struct may contain itself."""

    def build() -> st.SearchStrategy[Any]:
        hints = get_type_hints(kind, include_extras=True)
        return st.builds(kind, **{name: anything(declared) for name, declared in hints.items()})

    return st.deferred(build)


def is_supported(command: Command) -> bool:
    """Return False for a raise to an unsupported feature level, which stops `apply` by design."""
    return not isinstance(command, RaiseFeatureLevel) or command.level <= levels.SUPPORTED


@given(
    commands=st.lists(
        st.tuples(
            st.one_of(*map(anything, get_args(Command)), *MODELLED, *OTHERS).filter(is_supported),
            st.integers(-(1 << 63), (1 << 63) - 1),
            st.integers(0, 3) | st.integers(0, (1 << 64) - 1),
            st.integers(0, (1 << 64) - 1),
            st.integers(0, (1 << 64) - 1),
        ),
        max_size=12,
    )
)
def test_no_command_makes_apply_fail(commands: list[tuple[Command, int, int, int, int]]) -> None:
    machine = open_state()
    machine.apply(1, [(1, entry(RegisterClient()))])
    for command, time, client, number, lowest in commands:
        (applied,) = machine.apply(machine.applied + 1, [(1, entry(command, time, client, number, lowest))])
        assert applied.result is not None
        assert machine.fault is None
        if isinstance(
            applied.result, Failure
        ):  # The message is replicated, so it must not depend on the Python version.
            assert applied.result.text.isascii()
        machine.required(command)
    assert machine.verify()
    machine.close()


DIGEST_PROGRAM = """
import random
from tests.unit.state.random_logs import applied_in, make_log, random_command, random_steps
machine, _ = applied_in(make_log(random_steps(random.Random(7), 500, random_command)), [50])
print(machine.digest)
machine.close()
"""


def test_digest_does_not_depend_on_the_hash_seed() -> None:
    """The iteration order of sets differs between processes."""
    digests = set()
    for hash_seed in ("1", "2", "3"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        ran = subprocess.run(
            [sys.executable, "-c", DIGEST_PROGRAM],
            env=environment,
            cwd=Path(__file__).parents[3],
            capture_output=True,
            text=True,
            check=True,
            timeout=600,
        )
        digests.add(ran.stdout)
    assert len(digests) == 1
