"""The external programs of a build."""

import contextlib
import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

from package_version import ROOT

PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
LOCK_FILE = ROOT / "requirements.lock"
DATE_WITHOUT_GIT = 1_767_225_600
"""2026-01-01, as a Unix time."""


class BuildError(Exception):
    pass


def require(*programs: str) -> None:
    if missing := [program for program in programs if shutil.which(program) is None]:
        raise BuildError(f"not found on PATH: {', '.join(missing)}; see docs/install.md")


def run(*command: str | Path) -> str:
    """Run a command in the repository, and return its standard output."""
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        raise BuildError(f"{' '.join(map(str, command))} exited with {done.returncode}\n{done.stdout}".rstrip())
    return done.stdout


def source_date() -> int:
    """Return the Unix time for all dates in a package: SOURCE_DATE_EPOCH if it is set, or the time of the commit."""
    if given := os.environ.get("SOURCE_DATE_EPOCH"):
        if not given.isdecimal():
            raise BuildError(f"invalid SOURCE_DATE_EPOCH {given!r}: expected seconds since 1970")
        return int(given)
    if (ROOT / ".git").exists() and shutil.which("git"):
        # git refuses to read a clone of another user. The version then has no commit count either.
        with contextlib.suppress(BuildError):
            return int(run("git", "log", "-1", "--no-show-signature", "--format=%ct"))
    return DATE_WITHOUT_GIT


class Tools:
    """A virtual environment with pip and the build backend. It installs only the locked versions."""

    def __init__(self, directory: Path) -> None:
        run(sys.executable, "-m", "venv", directory)
        self.directory = directory
        self._python = directory / "bin" / "python"
        self.install(*PYPROJECT["build-system"]["requires"])

    def install(self, *arguments: str | Path) -> None:
        self.run_module("pip", "install", "--quiet", "--no-compile", "--constraint", LOCK_FILE, *arguments)

    def run_module(self, module: str, *arguments: str | Path) -> str:
        return run(self._python, "-I", "-m", module, *arguments)

    def build(self, target: str, directory: Path) -> Path:
        """Build the "wheel" or the "sdist" in a new directory, and return its path."""
        self.run_module("hatchling", "build", "--target", target, "--directory", directory)
        [built] = directory.iterdir()
        return built
