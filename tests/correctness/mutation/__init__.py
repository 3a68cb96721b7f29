"""Rules taken out of the product one at a time, and the tests that notice: the proof behind docs/dev/rules.md.

`removals.tsv` has a line for each: the rule's number, the function in which it stands, the piece of its source that is
exchanged, and the tests that must fail then (`sim/mutation.py` has the form, and exchanges it; no file changes).
`python -m tests.correctness.mutation [NUMBER…]` tells which tests did not notice. What runs of the simulator notice is in
`sim/bugs.tsv`.
"""

from pathlib import Path
from typing import NamedTuple

from tests.correctness.sim.mutation import Edit, read_table

__all__ = ["REMOVALS", "Removal"]


class Removal(NamedTuple):
    rule: int
    edits: tuple[Edit, ...]
    tests: tuple[str, ...]
    """Node ids below `tests/`. Each of them must fail; of a test with parameters, one case."""


REMOVALS = tuple(
    Removal(int(rule), edits, tests) for rule, edits, tests in read_table(Path(__file__).with_name("removals.tsv"))
)
