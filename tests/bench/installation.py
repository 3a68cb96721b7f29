"""Installations of coordd, so that a benchmark can compare two of them."""

import argparse
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

_COMPILE = """
import compileall, coordd, coordd_agent, coordd_cli
for package in (coordd, coordd_agent, coordd_cli):
    compileall.compile_dir(package.__path__[0], quiet=2)
"""


class Installation(NamedTuple):
    """A virtual environment with coordd. Its programs run with its own interpreter and dependencies."""

    bin: Path

    @property
    def python(self) -> str:
        return str(self.bin / "python")


def installation(directory: str) -> Installation:
    """Validate a `bin` directory, and compile its packages as pip does. With PYTHONDONTWRITEBYTECODE, an editable
    installation would otherwise compile them at each start."""
    result = Installation(Path(directory).absolute())
    for name in ("python", "coordctl"):
        if not (result.bin / name).is_file():
            raise argparse.ArgumentTypeError(
                f"{directory} has no {name}: expected the bin directory of a virtual environment"
            )
    subprocess.run([result.python, "-P", "-c", _COMPILE], check=True)
    return result


def add_installation_options(parser: argparse.ArgumentParser, against: str) -> None:
    """Add `--installation` and `--against`, which has this help text."""
    parser.add_argument(
        "--installation",
        type=installation,
        default=str(Path(sys.executable).parent),
        metavar="BIN",
        help="the bin directory of the virtual environment to measure (default: this one)",
    )
    parser.add_argument("--against", type=installation, metavar="BIN", help=against)
