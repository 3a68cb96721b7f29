"""The version of a package that is built here: it follows the code, so that pip never takes newer code for what is installed.

`0.2.0.dev1146+1f0c2b7a`: the next release, the number of commits, and a hash of the source. Without git, the number is
that of the variable PACKAGE_COMMITS, or 0. A release is built with an empty `DEV`.
"""

import hashlib
import os
import subprocess
from pathlib import Path

NEXT = "0.2.0"
DEV = ".dev"
ROOT = Path(__file__).parent
PACKAGED = ("coordd", "agent", "cli", "configs", "systemd", "pyproject.toml", "build_hook.py")
MADE = ROOT / "coordd" / "coordd" / "client" / "_sync"
"""The build makes it from the rest."""


def version() -> str:
    return f"{NEXT}{DEV}{_commits()}+{_source_hash()}" if DEV else NEXT


def _commits() -> int:
    if given := os.environ.get("PACKAGE_COMMITS"):
        return int(given)
    try:
        counted = subprocess.run(["git", "rev-list", "--count", "HEAD"], cwd=ROOT, capture_output=True, text=True)
    except OSError:  # there is no git
        return 0
    return int(counted.stdout) if counted.returncode == 0 and (ROOT / ".git").exists() else 0


def _source_hash() -> str:
    found = hashlib.sha256()
    for name in PACKAGED:
        top = ROOT / name
        for path in sorted(top.rglob("*")) if top.is_dir() else [top]:
            if path.is_file() and "__pycache__" not in path.parts and path.parent != MADE:
                found.update(f"{path.relative_to(ROOT)}\0{path.stat().st_size}\0".encode())
                found.update(path.read_bytes())
    return found.hexdigest()[:8]
