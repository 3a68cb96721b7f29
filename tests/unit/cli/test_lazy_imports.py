"""Brief commands make all imports lazy. The other tests of the CLI preload its modules, so these start new processes."""

import re
import subprocess
import sys

import pytest

from coordd_cli.main import BRIEF, is_brief
from tests.support.waiting import TIMEOUT_S
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli

PROGRAM = """
import atexit, sys
from coordd_cli import main
if sys.argv.pop(1) == "eager":
    main.BRIEF = ()
atexit.register(lambda: print(sys.get_lazy_imports(), len(sys.modules), file=sys.stderr))
main.main()
"""
LINES = (
    "kv get a",
    "kv get missing -o json",
    "kv get a --detailed",
    "kv get --help",
    "kv get --no-such-option",
    "kv put a 1 --ttl 1h",
    "kv put a 2 --cas 0",
    "kv put a @no-such-file",
    "kv delete b",
    "kv delete team/shop --recurse",
    "kv list",
    "kv list -o json",
    "txn get",
    "txn put_a_1",
    "resolve web --dns-port 0",
    "checks list",
    "checks pass missing",
    "members",
    "nodes",
    "nodes deregister missing",
    "info",
)


def run(mode: str, arguments: list[str], environment: dict[str, str]) -> tuple[object, str, int]:
    """Return the command's exit code and output without their numbers, its mode of imports, and its modules."""
    command = [sys.executable, "-c", PROGRAM, mode, *arguments]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    *errors, report = done.stderr.splitlines()
    imports, modules = report.split()
    # The values of `info` are the server's current figures and flags, so only its names are compared.
    output = re.sub(r"(?m)(?<=\S) .*$", "", done.stdout) if arguments[-1] == "info" else done.stdout
    return (done.returncode, re.sub(r"(?:\S*\d\S*|\s)+", " ", "\n".join((output, *errors)))), imports, int(modules)


def test_each_brief_command_has_a_case() -> None:
    assert [name for name in BRIEF if not any(line.startswith(name) for line in LINES)] == []


@pytest.mark.processes
@pytest.mark.parametrize("line", LINES)
def test_lazy_imports_change_no_result(
    agent: SmallCluster, agent_cli: Cli, environment: dict[str, str], line: str
) -> None:
    results = []
    for mode in ("lazy", "eager"):
        for key in ("a", "b", "team/shop-eu/a"):
            agent_cli("kv", "put", key, "1")
        results.append(run(mode, [*agent.option, *(word.replace("_", " ") for word in line.split())], environment))
    (lazy, lazy_imports, _), (eager, eager_imports, _) = results
    assert (lazy, lazy_imports, eager_imports) == (eager, "all", "normal")
    assert "Traceback" not in str(lazy)


@pytest.mark.processes
def test_kv_get_loads_few_modules(agent: SmallCluster, environment: dict[str, str]) -> None:
    _, _, modules = run("lazy", [*agent.option, "kv", "get", "a"], environment)
    assert modules <= 310  # about 400 with eager imports


@pytest.mark.parametrize(
    "line", ["kv get a", "-o json kv get a", "-ojson kv list", "--agent=a --timeout 1 kv -o json put a b", "nodes"]
)
def test_brief_command_is_recognized_after_global_options(line: str) -> None:
    assert is_brief(line.split())


@pytest.mark.parametrize(
    "line",
    [
        "",
        "kv",
        "kv follow get",
        "kv sync",
        "lock info -- true",
        "-ojson lock info",
        "--agent info lock a",
        "watch kv get",
    ],
)
def test_other_commands_import_eagerly(line: str) -> None:
    assert not is_brief(line.split())
