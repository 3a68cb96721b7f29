"""The package's version, and the table of releases and feature levels.

The source whose hash is in `RECORDED` has the release's number, such as `0.10.0`. Any other source is named like
`0.10.0.dev3100+1f0c2b7a` before that record, and like `0.10.1.dev3101+5e3a90c4` after it. These versions end with the
number of commits and the hash, so pip and apt never take newer code for what is installed. Without git, the number of
commits comes from the variable PACKAGE_COMMITS, or is 0.
"""

import hashlib
import os
import re
import subprocess
from pathlib import Path
from typing import NamedTuple


class Milestone(NamedTuple):
    """A commit whose data directories every later version opens."""

    level: int
    commit: str
    release: str = ""


NEXT = "0.11.0"
"""The number of the release in progress. It exceeds every number in `HISTORY`."""
RECORDED: dict[str, str] = {"0.10.0": "661f3853ff6d8ceec891a355d52fa759a5eefbef76abb72131f2a3b6566eda4c"}
"""The hash of the newest release's source, by its number. `make record` writes this line."""
HISTORY = (
    Milestone(1, "7b237d0"),
    Milestone(2, "2143993"),
    Milestone(2, "3776524"),
    Milestone(3, "2b4772c"),
    Milestone(4, "999b97c"),
    Milestone(5, "3e22ae6"),
    Milestone(6, "94e9624"),
    Milestone(7, "6aec5a5"),
    Milestone(8, "a9fd9e0"),
    Milestone(8, "215bbca5"),
    Milestone(9, "594f3263"),
    Milestone(10, "9f50e405"),
    Milestone(10, "d2d2f475"),
    Milestone(11, "f22c236b"),
    Milestone(12, "1118ba4f"),
    Milestone(12, "44653a7d", "0.2.0"),
    Milestone(13, "223180bd"),
    Milestone(14, "396f1da1"),
    Milestone(14, "a5af06c4", "0.3.0"),
    Milestone(15, "baaa816f"),
    Milestone(15, "e58d4f01", "0.4.0"),
    Milestone(15, "08f928da", "0.5.0"),
    Milestone(15, "05bfb58e", "0.6.0"),
    Milestone(16, "82f98bba"),
    Milestone(16, "eea441d1", "0.7.0"),
    Milestone(16, "9bbbd744", "0.8.0"),
    Milestone(17, "8c27bff5"),
    Milestone(17, "9b7d7465", "0.9.0"),
    Milestone(18, "29e9669d"),
    Milestone(18, "be00f459c", "0.10.0"),
)
"""Oldest first. The table in docs/reference/feature-levels.md is generated from it."""
RELEASES = {milestone.release: milestone.commit for milestone in HISTORY if milestone.release}

ROOT = Path(__file__).parent
PACKAGED = (
    *("coordd", "agent", "cli", "configs", "systemd", "pyproject.toml", "build_hook.py", "README.md", "LICENSE"),
    *("docs", "release", "requirements.lock", "CHANGELOG.md", "SECURITY.md"),
)
"""The source of the wheel, and the further source of the Debian package. This file has the hash, so it is not listed."""
_NOT_SOURCE = re.compile(
    r"""
      (^|/) ( __pycache__/ | \.(?!helmignore$) | \# )  # caches, and hidden files of editors
    | ( ~ | \.(bak|orig|py[cod]|rej) ) $ | \.egg-info/
    | ^configs/helm/coordd/files/defaults\.yaml$  # a symlink to values.yaml, which a zip file may turn into text
    """,
    re.VERBOSE,
)
_GENERATED = b"# Made from _async/"
"""The start of each file that build_hook.py writes."""


def version() -> str:
    digest, release = source_hash(), NEXT
    if NEXT in RECORDED:
        if digest == RECORDED[NEXT]:
            return NEXT
        series, _, patch = NEXT.rpartition(".")
        release = f"{series}.{int(patch) + 1}"
    return f"{release}.dev{_commits()}+{digest[:8]}"


def source_files() -> dict[str, bytes]:
    """Return the content of each source file by its relative path. The selection must not depend on git."""
    paths = (path for name in PACKAGED for path in (ROOT / name, *(ROOT / name).rglob("*")) if path.is_file())
    names = sorted(path.relative_to(ROOT).as_posix() for path in paths)
    files = {name: (ROOT / name).read_bytes() for name in names if not _NOT_SOURCE.search(name)}
    return {name: content for name, content in files.items() if not content.startswith(_GENERATED)}


def source_hash() -> str:
    digest = hashlib.sha256()
    for name, content in source_files().items():
        digest.update(os.fsencode(f"{name}\0{len(content)}\0") + content)
    return digest.hexdigest()


def _commits() -> int:
    if given := os.environ.get("PACKAGE_COMMITS"):
        return int(given)
    try:
        counted = subprocess.run(["git", "rev-list", "--count", "HEAD"], cwd=ROOT, capture_output=True, text=True)
    except OSError:  # there is no git
        return 0
    return int(counted.stdout) if counted.returncode == 0 and (ROOT / ".git").exists() else 0
