"""Bugs to plant, each of which a run of the simulator must notice: `planted.py` shows which. `bugs.tsv` has them, in the form
of `mutation.py`. What a single test notices is in `tests/correctness/mutation`."""

from dataclasses import dataclass
from pathlib import Path

from tests.correctness.sim.mutation import Edit, read_table

__all__ = ["BUGS", "PROGRESS", "Bug"]

PROGRESS = "progress"
"""The rule of the bugs that only the simulation with real agents can find."""


@dataclass(frozen=True)
class Bug:
    rule: str
    """The rule of the project's list that it removes, or the invariant."""
    edits: tuple[Edit, ...]
    """Text is as if the function stood at the left margin."""


def _bugs() -> dict[str, Bug]:
    found = ((*name.partition(": "), edits) for name, edits, _ in read_table(Path(__file__).with_name("bugs.tsv")))
    return {name: Bug(rule, edits) for rule, _, name, edits in found}


BUGS = _bugs()
