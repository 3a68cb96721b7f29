"""Renders man pages as a user sees them."""

import os
import subprocess
from pathlib import Path


def render(page: Path, width: int = 80) -> str:
    """Return the text of a page. Fail if man or groff warns."""
    environment = {"PATH": os.environ["PATH"], "LC_ALL": "C.UTF-8", "MANWIDTH": str(width)}
    command = ["man", "--warnings=w", "--local-file", str(page)]
    done = subprocess.run(command, env=environment, capture_output=True, encoding="utf-8", check=True)
    assert done.stderr == "", page.name
    return done.stdout


def squeeze(text: str) -> str:
    """Remove all white space, so that texts compare equal however they are wrapped."""
    return "".join(text.split())
