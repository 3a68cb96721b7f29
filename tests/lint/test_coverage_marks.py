"""Coverage exclusions in raft/ and state/ are few, and each has a reason."""

import io
import re
import tokenize
from pathlib import Path

PACKAGES = [Path(__file__).parents[2] / "coordd" / "coordd" / package for package in ("raft", "state")]
MAX_EXCLUSIONS = 10
MARK = re.compile(r"pragma: no (?:cover|branch)(.*)")


def marks(module: Path) -> list[tuple[int, str]]:
    """Return the line and reason of each exclusion. The reason follows the pragma, or is on the line above."""
    exclusions = []
    comments = {
        token.start[0]: token.string.lstrip("# ")
        for token in tokenize.generate_tokens(io.StringIO(module.read_text(encoding="utf-8")).readline)
        if token.type == tokenize.COMMENT
    }
    for line, comment in comments.items():
        if mark := MARK.search(comment):
            exclusions.append((line, mark[1].strip(" -:") or comments.get(line - 1, "")))
    return exclusions


def test_coverage_exclusions_are_few_and_explained() -> None:
    exclusions = {
        f"{module.name}:{line}": why
        for package in PACKAGES
        for module in package.rglob("*.py")
        for line, why in marks(module)
    }
    assert len(exclusions) <= MAX_EXCLUSIONS, exclusions
    bare = [location for location, why in exclusions.items() if len(why.split()) < 3]
    assert not bare, "say why this can't be tested"
