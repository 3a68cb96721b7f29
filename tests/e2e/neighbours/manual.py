"""The limits that the manual documents."""

import re
from pathlib import Path

DOCS = Path(__file__).parents[3] / "docs"
_TABLE = re.compile(r"^\| Limit \|.*\n\|[-| ]+\n((?:\|.*\n)+)", re.MULTILINE)


def table_limits(text: str) -> dict[str, str]:
    """Return the name and the value in each row of the tables whose first column is `Limit`."""
    rows = (row.split("|") for table in _TABLE.findall(text) for row in table.splitlines())
    return {cells[1].strip(): cells[2].strip() for cells in rows}


def documented_limits() -> dict[tuple[str, str], str]:
    """Return the value of each limit by its page and name."""
    return {
        (page.relative_to(DOCS).as_posix(), name): value
        for page in sorted(DOCS.rglob("*.md"))
        for name, value in table_limits(page.read_text(encoding="utf-8")).items()
    }


def numbers(value: str) -> tuple[int, ...]:
    return tuple(int(digits.replace(",", "")) for digits in re.findall(r"(?<![\w-])\d+(?:,\d{3})*", value))
