"""Write the table of feature levels in docs/upgrade.md: `python -m tests.reference.feature_levels`."""

import re
from pathlib import Path

from coordd.messages import levels
from tests.reference.markdown import table

PAGE = Path(__file__).parents[2] / "docs" / "upgrade.md"
FEATURES = {name: row for name, row in vars(levels).items() if isinstance(row, levels.Feature)}
_COMMITS = {
    1: "7b237d0",
    2: "2143993, 3776524",
    3: "2b4772c",
    4: "999b97c",
    5: "3e22ae6",
    6: "94e9624",
    7: "6aec5a5",
    8: "a9fd9e0, 215bbca5",
    9: "594f3263",
    10: "9f50e405, d2d2f475",
    11: "f22c236b",
    12: "1118ba4f, 44653a7d",
    13: "223180bd",
    14: "b119adf1",
}
_NEW_COMMANDS = {
    1: "The first release.",
    5: "Adds the key history and etcd's API.",
    7: "Adds automatic address changes, the timeline and joined datacenters.",
    8: "Adds Raft groups.",
}
"""What a level added through new kinds of command, which need no gate."""


def page() -> str:
    """Return the page with a current table."""
    rows = []
    for level in range(levels.FIRST, levels.SUPPORTED + 1):
        changes = [feature.description for feature in FEATURES.values() if feature == level]
        rows.append((str(level), _COMMITS[level], " ".join([_NEW_COMMANDS.get(level, ""), *changes])))
    current = table(("Level", "Commits", "Changes"), rows) + "\n"
    return re.sub(r"\| Level \|.*\n(\|.*\n)+", lambda _: current, PAGE.read_text(encoding="utf-8"))


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
