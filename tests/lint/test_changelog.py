"""No release after 0.4.0 lists breaking changes (docs/dev/change.md, "Changing released behaviour")."""

import re

from tests.lint.definitions import ROOT

BREAKING = re.compile(r"^(?:#+ |\*\*)\W*breaking\b", re.IGNORECASE | re.MULTILINE)


def test_no_release_after_0_4_0_has_a_section_breaking() -> None:
    later, earlier = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8").split("\n## 0.4.0\n")
    assert BREAKING.search(earlier), "the pattern finds the sections of earlier releases"
    assert not BREAKING.search(later), "keep the released behaviour: listing a break does not permit it"
