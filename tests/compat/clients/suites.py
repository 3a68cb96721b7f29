"""Runs third-party test suites against this checkout."""

import json
import os
import subprocess
import sys
from pathlib import Path

__all__ = ["run_pytest", "suite_environment"]

TEST_S = 300
"""The timeout of a test includes coordd's start, which can take half a minute on a busy machine."""


def suite_environment(**more: str) -> dict[str, str]:
    """Return an environment in which `coordctl_dev` can be imported, and starts this checkout's coordd."""
    settings = {
        "COORDCTL": json.dumps([sys.executable, "-m", "coordd_cli.main"]),
        "PYTHONPATH": str(Path(__file__).parent / "plugins"),
    }
    return {**os.environ, **settings, **more}


def run_pytest(python: Path, directory: Path, options: list[str], **settings: str) -> bool:
    """Run the suite in `directory`, and return whether it passed."""
    common = ["-m", "pytest", "--override-ini", "addopts=", "--timeout", str(TEST_S), "-q", "--durations", "5"]
    done = subprocess.run([python, *common, *options], cwd=directory, env=suite_environment(**settings), check=False)
    return done.returncode == 0
