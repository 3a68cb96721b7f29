"""Mutation tests: remove each rule of docs/dev/rules.md from the code, and check that a test fails.

Each line of `mutations.tsv` has the rule's number, the function, the source fragment to replace, its
replacement, and the tests that must then fail. `sim/mutation.py` applies it in memory.
`python -m tests.correctness.mutation [NUMBER…]` reports surviving mutants. The bugs that the
simulator must find are in `sim/bugs.tsv`.
"""

from pathlib import Path
from typing import NamedTuple

from tests.correctness.sim.mutation import Edit, read_table


class Mutation(NamedTuple):
    rule: int
    edits: tuple[Edit, ...]
    tests: tuple[str, ...]
    """Node IDs below `tests/`. Each test must fail, a parametrized one in at least one case."""


MUTATIONS = tuple(
    Mutation(int(rule), edits, tests) for rule, edits, tests in read_table(Path(__file__).with_name("mutations.tsv"))
)
