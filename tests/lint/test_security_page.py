"""The tests that SECURITY.md names exist, and each hole that it lists has one."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "SECURITY.md").read_text(encoding="utf-8")
NAMED = sorted(set(re.findall(r"`(tests/[\w/]+\.py)(?:::(\w+))?`", PAGE)))
HOLES = re.findall(r"^\| (.+) \| (.+) \| (.+) \|$", PAGE.partition("## Vulnerabilities")[2], re.MULTILINE)[1:]


@pytest.mark.parametrize(("file", "name"), NAMED)
def test_it_is_there(file: str, name: str) -> None:
    text = (ROOT / file).read_text(encoding="utf-8")
    assert f"def {name}(" in text if name else "def test_" in text


def test_each_hole_has_a_test() -> None:
    assert len(HOLES) > 20
    assert [hole for hole, _, here in HOLES if "`tests/" not in here] == []
