"""Each row of the table of limits is read by the code, shown in the manual, and tested."""

import importlib
import re

from coordd import limits
from coordd.limits.limit import Limit
from tests.lint.definitions import ROOT, modules
from tests.reference.limits import sections
from tests.support.costs import DEEP, ENDLESS, LARGE

ROWS = {name: row for name, row in vars(limits).items() if isinstance(row, Limit)}


def test_manual_has_each_row_once() -> None:
    assert [name for rows in sections().values() for name in rows] == list(ROWS)
    assert len({(row.subject, row.unit) for row in ROWS.values()}) == len(ROWS)


def test_code_reads_each_row() -> None:
    sources = (file.read_text(encoding="utf-8") for file in modules() if not file.is_relative_to(ROOT / "tests"))
    assert ROWS.keys() - {name for source in sources for name in re.findall(r"\blimits\.(\w+)", source)} == set()


def test_each_row_has_cases_that_exceed_it() -> None:
    """Each `test_input_limits.py` has a tuple `CASES`, which it gives to the product under a cap on memory."""
    files = (file.relative_to(ROOT) for file in modules() if file.name == "test_input_limits.py")
    tests = (importlib.import_module(".".join(file.with_suffix("").parts)) for file in files)
    tested = {(case.limit, case.excess) for module in tests for case in module.CASES}
    missing = [
        (name, excess)
        for name, row in ROWS.items()
        for excess, applies in ((LARGE, True), (DEEP, row.depth), (ENDLESS, row.is_stream))
        if applies and (row, excess) not in tested
    ]
    assert missing == []
