"""Runs and type-checks the Python programs in the docs against a real server."""

import re
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from coordd.testing import Cluster
from tests.e2e.clients.programs import documented_programs, typed_programs, with_long_timeouts, write_typed_programs
from tests.support.waiting import TIMEOUT_S

NOT_STANDALONE = ("pytest_plugins", "import web", "sys.argv", "Shards(", "Service(", "run_every(", "Transport(")
"""Marks fragments, and programs that need peers. test_recipes.py and test_ephemeral.py run the latter."""
FOLLOWS = "client.changes("
"""Marks a program that follows changes until it is killed."""
CAMPAIGNS = "signal.SIGTERM"
"""Marks a leader-elected worker, which test_recipes.py runs."""
OVERRIDE = re.compile(r"\b(?:cast|isinstance)\(|# *(?:type|mypy|pyright):")
PROGRAMS = {
    name: with_long_timeouts(code, ttl=3600)
    for name, code in documented_programs().items()
    if not any(word in code for word in NOT_STANDALONE)
}


def test_documented_programs_type_check(tmp_path: Path) -> None:
    count = write_typed_programs(tmp_path)
    checked = subprocess.run([sys.executable, "-m", "mypy", "--strict", tmp_path], capture_output=True, text=True)
    assert f"no issues found in {count} source files" in checked.stdout, checked.stdout


def test_documented_programs_do_not_override_the_type_checker() -> None:
    overrides = {name: OVERRIDE.findall(code) for name, code in typed_programs().items()}
    assert {name: words for name, words in overrides.items() if words} == {}


@pytest.mark.parametrize("name", [name for name, code in PROGRAMS.items() if CAMPAIGNS not in code])
def test_documented_program_runs(name: str, coordd_server: Cluster, tmp_path: Path) -> None:
    program, code = tmp_path / "test_program.py", PROGRAMS[name]
    program.write_text(code, encoding="utf-8")
    command = [sys.executable, "-W", "error", str(program)]
    if "\ndef test_" in code:
        (tmp_path / "conftest.py").write_text('pytest_plugins = ["coordd.testing.fixtures"]\n', encoding="utf-8")
        command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", str(tmp_path)]
    if FOLLOWS in code:
        assert "orders/1" in first_line(command, coordd_server)
    else:
        done = subprocess.run(command, env=coordd_server.environment, cwd=tmp_path, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr


def first_line(command: list[str], server: Cluster) -> str:
    """Write orders until the program prints a line, and return that line."""
    command = [command[0], "-u", *command[1:]]
    seen = threading.Event()

    def order() -> None:
        with server.client(timeout=TIMEOUT_S) as client:
            number = 0
            while not seen.wait(0.1):
                number += 1
                client.kv_put("orders/1", str(number))

    ordering = threading.Thread(target=order)
    with subprocess.Popen(command, env=server.environment, stdout=subprocess.PIPE, text=True) as process:
        ordering.start()
        assert process.stdout is not None
        line = process.stdout.readline()
        seen.set()
        process.kill()
    ordering.join()
    return line
