"""Regular expressions match the same on every supported Python."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
UNGUARDED = re.compile(r"(?<!\()(?<!\|\(\?!\))\)[*+?]\+")


def test_possessive_groups_end_with_an_alternative_that_fails() -> None:
    """Before Python 3.11.5, as in Debian 12, a possessive repeat keeps the position at which its last iteration
    failed (CPython issue 106052). A last alternative `|(?!)` resets the position.
    """
    sources = [path for directory in ("coordd", "agent", "cli") for path in (ROOT / directory).rglob("*.py")]
    assert [str(path) for path in sources if UNGUARDED.search(path.read_text(encoding="utf-8"))] == []
    assert UNGUARDED.search(r"(?:a|bc)*+")
