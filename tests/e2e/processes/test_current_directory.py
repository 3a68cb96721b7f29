"""No child process imports modules from the current directory."""

import ast
import subprocess
from pathlib import Path

import pytest

from coordd.processes.children import MODULES, program
from coordd.server.runtime.child_process import start_child
from tests.support.waiting import TIMEOUT_S

ROOT = Path(__file__).parents[3]


@pytest.fixture
def marker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change into a directory whose modules shadow real ones. Return the file that they create."""
    marker = tmp_path / "imported"
    for module in ("coordd", "coordd_agent", "coordd_cli", "json"):
        (tmp_path / f"{module}.py").write_text(f"open({str(marker)!r}, 'w')\nraise SystemExit(99)")
    monkeypatch.chdir(tmp_path)
    return marker


@pytest.mark.parametrize("name", MODULES)
def test_program_ignores_the_current_directory(name: str, marker: Path) -> None:
    done = subprocess.run([*program(name), "--version"], capture_output=True, timeout=TIMEOUT_S)
    assert (done.returncode, marker.exists()) == (0, False)


def test_server_child_ignores_the_current_directory(marker: Path) -> None:
    channel, process = start_child("coordd.gateway.main", str(marker.with_name("cache")))
    channel.close()
    assert isinstance(process, subprocess.Popen)
    process.wait(TIMEOUT_S)
    assert not marker.exists()


def test_every_interpreter_is_started_with_a_safe_path() -> None:
    """Each command line that begins with `sys.executable` continues with -P or -I."""
    unsafe = []
    for path in (path for package in ("coordd", "agent", "cli") for path in (ROOT / package).rglob("*.py")):
        if "executable" not in (source := path.read_text()):
            continue
        for node in ast.walk(ast.parse(source)):
            words = [ast.unparse(word) for word in node.elts[:2]] if isinstance(node, ast.List | ast.Tuple) else []
            if words[:1] == ["sys.executable"] and words[1:] not in (["'-P'"], ["'-I'"]):
                unsafe.append(f"{path}:{node.lineno}")
    assert not unsafe
