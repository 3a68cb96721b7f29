"""The changelog has a dated section for each release."""

import re

from package_version import RELEASES
from tests.lint.definitions import ROOT


def test_each_release_has_a_date() -> None:
    changelog = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    assert RELEASES.keys() <= set(re.findall(r"^## (\S+) \(\d{4}-\d\d-\d\d\)$", changelog, re.MULTILINE))
