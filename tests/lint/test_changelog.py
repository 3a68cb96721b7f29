"""Releases have dates, and none after 0.4.0 lists breaking changes (docs/dev/change.md, "Changing released behaviour")."""

import re

from package_version import RELEASES
from tests.lint.definitions import ROOT

CHANGELOG = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
BREAKING = re.compile(r"^(?:#+ |\*\*)\W*breaking\b", re.IGNORECASE | re.MULTILINE)


def test_no_release_after_0_4_0_has_a_section_breaking() -> None:
    later, earlier = CHANGELOG.split("\n## 0.4.0 ")
    assert BREAKING.search(earlier), "the pattern finds the sections of earlier releases"
    assert not BREAKING.search(later), "keep the released behaviour: listing a break does not permit it"


def test_each_release_has_a_date() -> None:
    assert RELEASES.keys() <= set(re.findall(r"^## (\S+) \(\d{4}-\d\d-\d\d\)$", CHANGELOG, re.MULTILINE))
