"""The package's version, and the table of releases and feature levels.

A build from a clone is named like `0.10.0.dev3100+1f0c2b7a`: the next release, the number of commits, and a hash of the
source. So pip and apt never take newer code for what is installed. Without git, the number of commits comes from the
variable PACKAGE_COMMITS, or is 0. `make release` sets PACKAGE_RELEASE, which leaves only the release's number.
"""

import hashlib
import os
import subprocess
from pathlib import Path
from typing import NamedTuple


class Milestone(NamedTuple):
    """A commit whose data directories every later version opens."""

    level: int
    commit: str
    release: str = ""


NEXT = "0.10.0"
"""The number of the release in progress. It exceeds every number in `HISTORY`."""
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
)
"""Oldest first. The table in docs/reference/feature-levels.md is generated from it."""
RELEASES = {milestone.release: milestone.commit for milestone in HISTORY if milestone.release}

ROOT = Path(__file__).parent
PACKAGED = ("coordd", "agent", "cli", "configs", "systemd", "pyproject.toml", "build_hook.py")
GENERATED = ROOT / "coordd" / "coordd" / "client" / "_sync"


def version() -> str:
    return NEXT if os.environ.get("PACKAGE_RELEASE") else f"{NEXT}.dev{_commits()}+{_source_hash()}"


def _commits() -> int:
    if given := os.environ.get("PACKAGE_COMMITS"):
        return int(given)
    try:
        counted = subprocess.run(["git", "rev-list", "--count", "HEAD"], cwd=ROOT, capture_output=True, text=True)
    except OSError:  # there is no git
        return 0
    return int(counted.stdout) if counted.returncode == 0 and (ROOT / ".git").exists() else 0


def _source_hash() -> str:
    digest = hashlib.sha256()
    for name in PACKAGED:
        top = ROOT / name
        for path in sorted(top.rglob("*")) if top.is_dir() else [top]:
            if path.is_file() and "__pycache__" not in path.parts and path.parent != GENERATED:
                digest.update(f"{path.relative_to(ROOT)}\0{path.stat().st_size}\0".encode())
                digest.update(path.read_bytes())
    return digest.hexdigest()[:8]
