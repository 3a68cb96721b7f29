"""What the suites of clients are told about where coordd is."""

import json
import os
import subprocess
import sys
from pathlib import Path

__all__ = ["run_pytest", "suite_environment"]

TEST_SECONDS = 300
"""The start of coordd counts too, and takes half a minute where much else runs."""


def suite_environment(**more: str) -> dict[str, str]:
    """`coordctl_dev` can be imported there, and starts the coordd of this checkout."""
    settings = {
        "COORDCTL": json.dumps([sys.executable, "-m", "coordd_cli.main"]),
        "PYTHONPATH": str(Path(__file__).parent / "plugins"),
    }
    return {**os.environ, **settings, **more}


def run_pytest(python: Path, directory: Path, options: list[str], **settings: str) -> bool:
    """Whether all tests passed. `directory`: where the suite is."""
    common = ["-m", "pytest", "--override-ini", "addopts=", "--timeout", str(TEST_SECONDS), "-q", "--durations", "5"]
    done = subprocess.run([python, *common, *options], cwd=directory, env=suite_environment(**settings), check=False)
    return done.returncode == 0
