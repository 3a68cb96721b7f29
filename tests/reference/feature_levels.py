"""Write the table in docs/reference/feature-levels.md: `python -m tests.reference.feature_levels`."""

import posixpath
import re
from pathlib import Path

from coordd.messages import levels
from package_version import HISTORY, NEXT
from tests.reference.markdown import table

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "feature-levels.md"
FEATURES = {name: row for name, row in vars(levels).items() if isinstance(row, levels.Feature)}


def _commits(level: int) -> str:
    return ", ".join(milestone.commit for milestone in HISTORY if milestone.level == level) or "none"


def _releases(level: int) -> str:
    releases = [f"{row.release} is {row.commit}" for row in HISTORY if row.level == level and row.release]
    return ", ".join([*releases, NEXT] if level == levels.SUPPORTED else releases) or "none"


def _rebase_links(text: str) -> str:
    """Rewrite links that are relative to docs/ for a page in docs/reference/."""
    return re.sub(r"(?<=\]\()[\w./-]+\.md", lambda link: posixpath.relpath(link[0], "reference"), text)


def page() -> str:
    """Return the page with a current table, and with the changes of the newest level."""
    rows = [(str(level), _releases(level), _commits(level)) for level in range(levels.FIRST, levels.SUPPORTED + 1)]
    changes = [f"- {_rebase_links(row.description)}" for row in FEATURES.values() if row == levels.SUPPORTED]
    introduction = PAGE.read_text(encoding="utf-8").partition("| Level | Release |")[0]
    parts = [table(("Level", "Release", "Commits"), rows), f"Level {levels.SUPPORTED} has these changes:"]
    return introduction + "\n\n".join([*parts, "\n".join(changes)]) + "\n"


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
