"""The demo passes after pip has installed coordd without extras, outside the checkout. `.ci/run release` runs this."""

import os
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from coordd.processes.children import clean_environment
from package_version import ROOT

pytestmark = [pytest.mark.extended, pytest.mark.needs("git", "history"), pytest.mark.timeout(900)]


def run(*command: str | Path, cwd: Path, env: dict[str, str] | None = None) -> str:
    done = subprocess.run(command, cwd=cwd, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.parametrize("origin", ["wheel", "git URL"])
def test_demo_passes_and_the_version_is_the_commits(tmp_path: Path, origin: str) -> None:
    clone, programs, home = tmp_path / "clone", tmp_path / "venv" / "bin", tmp_path / "home"
    run("git", "clone", "--quiet", ROOT, clone, cwd=tmp_path)
    version = run(sys.executable, "-c", "from package_version import version; print(version())", cwd=clone).strip()
    venv.create(programs.parent, symlinks=True, with_pip=True)
    locked = os.environ | dict.fromkeys(("PIP_CONSTRAINT", "PIP_BUILD_CONSTRAINT"), str(ROOT / "requirements.lock"))
    requirement: str | Path = f"git+{clone.as_uri()}"
    if origin == "wheel":
        run(programs / "pip", "wheel", "--no-deps", clone, cwd=tmp_path, env=locked)
        (requirement,) = tmp_path.glob("*.whl")
    run(programs / "pip", "install", requirement, cwd=tmp_path, env=locked)
    clone.rename(tmp_path / "moved")
    home.mkdir()
    environment = clean_environment(home, PYTHONPATH="", PATH=os.defpath)
    assert run(programs / "coordctl", "--version", cwd=home, env=environment).split() == ["coordctl", version]
    print(run(programs / "coordctl", "demo", cwd=home, env=environment))
