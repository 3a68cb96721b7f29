"""Unpacks released versions from the repository's history, for tests that run them."""

import subprocess
import sys
from contextlib import AbstractContextManager
from pathlib import Path
from unittest.mock import patch

from package_version import RELEASES

ROOT = Path(__file__).parents[2]
LAST_RELEASE = list(RELEASES.values())[-1]


def is_in_history(revision: str = LAST_RELEASE) -> bool:
    """Return whether the commit is available. It is not in a shallow clone or a source archive."""
    try:
        return not subprocess.run(["git", "cat-file", "-e", revision], cwd=ROOT, capture_output=True).returncode
    except FileNotFoundError:
        return False


def accepting_old_peers() -> AbstractContextManager[object]:
    """Let the clients in this process use servers and agents before the last release, so that a test can set them up."""
    return patch("coordd.client.protocol.core.OLDEST_SERVED", 0)


def unpack(directory: Path, revision: str = LAST_RELEASE) -> str:
    """Unpack a commit or a release number into an empty directory, and return its PYTHONPATH."""
    revision = RELEASES.get(revision, revision)
    archive = subprocess.run(["git", "archive", revision], cwd=ROOT, check=True, capture_output=True).stdout
    subprocess.run(["tar", "x"], cwd=directory, input=archive, check=True)
    if (hook := directory / "build_hook.py").exists():
        subprocess.run([sys.executable, str(hook)], check=True)
    return ":".join(str(directory / part) for part in ("coordd", "agent", "cli"))
