"""The planted bugs of `bugs.tsv`, each of which the simulator must detect.

`mutation.py` describes the table's format, and `planted.py` finds a seed for each bug. Mutations that a single unit
test detects are in `tests/correctness/mutation`.
"""

from dataclasses import dataclass
from pathlib import Path

from tests.correctness.sim.mutation import Edit, read_table

PROGRESS, PARTIAL_FAILURES, APPLICATIONS, OPERATOR = "progress", "partial failures", "applications", "operator"
EXPIRY = "expiry"
"""The `rule` of bugs that only one of the simulations with real agents can detect."""


@dataclass(frozen=True)
class Bug:
    rule: str
    """The rule of docs/dev/rules.md, or the invariant, that the bug breaks."""
    edits: tuple[Edit, ...]
    """Edits apply to the function's dedented source."""


def _bugs() -> dict[str, Bug]:
    rows = ((*name.partition(": "), edits) for name, edits, _ in read_table(Path(__file__).with_name("bugs.tsv")))
    return {name: Bug(rule, edits) for rule, _, name, edits in rows}


BUGS = _bugs()
