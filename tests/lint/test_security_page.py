"""The tests that SECURITY.md names exist, and each vulnerability that it lists has one."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "SECURITY.md").read_text(encoding="utf-8")
NAMED = sorted(set(re.findall(r"`(tests/[\w/]+\.py)(?:::(\w+))?`", PAGE)))
VULNERABILITIES = re.findall(r"^\| (.+) \| (.+) \| (.+) \|$", PAGE.partition("## Vulnerabilities")[2], re.MULTILINE)[1:]


@pytest.mark.parametrize(("file", "name"), NAMED)
def test_named_test_exists(file: str, name: str) -> None:
    text = (ROOT / file).read_text(encoding="utf-8")
    assert f"def {name}(" in text if name else "def test_" in text


def test_each_vulnerability_has_a_test() -> None:
    assert len(VULNERABILITIES) > 20
    assert [vulnerability for vulnerability, _, here in VULNERABILITIES if "`tests/" not in here] == []
