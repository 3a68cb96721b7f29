"""Type-checks the guides' examples as a user does: outside the repository, with coordd installed from a wheel."""

import json
import site
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from tests.e2e.clients.programs import DOCS, write_typed_programs
from tests.support.packages import npm_packages

PYRIGHT = "pyright@1.1.414"

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return an interpreter that has coordd from a wheel, and all other packages from this environment."""
    directory = tmp_path_factory.mktemp("environment")
    venv.create(directory, symlinks=True)
    python = directory / "bin" / "python"
    pip = [sys.executable, "-m", "pip", "--python", python]
    subprocess.run([*pip, "install", "--quiet", "--no-deps", DOCS.parent], check=True)
    # Python does not read the .pth files in these directories, so the editable installation stays hidden.
    (packages,) = directory.glob("lib/python*/site-packages")
    (packages / "others.pth").write_text("\n".join(site.getsitepackages()), encoding="utf-8")
    return python


def test_examples_pass_mypy(python: Path, tmp_path: Path) -> None:
    count = write_typed_programs(tmp_path)
    command = [sys.executable, "-m", "mypy", "--strict", "--python-executable", python, "."]
    checked = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert f"no issues found in {count} source files" in checked.stdout, checked.stdout + checked.stderr


@pytest.mark.needs("npm")
def test_examples_pass_pyright(python: Path, tmp_path: Path) -> None:
    count = write_typed_programs(tmp_path)
    command = [npm_packages("pyright", PYRIGHT) / ".bin" / "pyright", "--outputjson", "--pythonpath", python, "."]
    report = json.loads(subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE).stdout)
    assert [f"{Path(item['file']).name}: {item['message']}" for item in report["generalDiagnostics"]] == []
    assert report["summary"]["filesAnalyzed"] == count
