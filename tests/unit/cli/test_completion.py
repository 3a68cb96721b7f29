"""Shell completion, and `coordctl debug`."""

import json
import os
import pty
import shlex
import subprocess
import sys
import tarfile
from contextlib import suppress
from pathlib import Path

import click
import pytest
from click.shell_completion import CompletionItem, get_completion_class

from coordd.messages.client import ReadResult
from coordd.messages.command import CheckDefinition, KvPut, Register, ServiceDefinition
from coordd.messages.local import ListLocalChecks
from coordd.messages.query import CheckInfo, Checks
from coordd_cli.core.parsing import shell_completion, typer_click
from tests.support.waiting import TIMEOUT_S
from tests.unit.cli.small_cluster import PATIENT, SmallCluster, coordctl
from tests.unit.cli.support import Cli

pytestmark = pytest.mark.processes

Environment = dict[str, str]


def completed(line: str, environment: Environment) -> list[str]:
    """Return the completions that bash would offer after this line."""
    variables = {"COMP_WORDS": line, "COMP_CWORD": str(len(line.split(" ")) - 1), "_COORDCTL_COMPLETE": "bash_complete"}
    done = coordctl(environment=environment | variables)
    assert (done.returncode, done.stderr) == (0, "")
    return [each.removeprefix("plain,") for each in done.stdout.splitlines() if each]


def make_program(path: Path) -> None:
    """Write an executable that a shell can run as coordctl."""
    code = f"{PATIENT}\nfrom coordd_cli.main import main\nmain()"
    path.write_text(f'#!/bin/sh\nexec {shlex.join([sys.executable, "-c", code])} "$@"\n')
    path.chmod(0o755)


def test_names_come_from_the_cluster(agent: SmallCluster, environment: Environment) -> None:
    agent.seed(KvPut("config/web", b""))
    agent.seed(KvPut("color", b""))
    environment["COORD_AGENT"] = agent.option[1]
    assert completed("coordctl wat", environment) == ["watch"]
    assert completed("coordctl kv get co", environment) == ["color", "config/"]
    assert completed("coordctl kv get config/", environment) == ["config/web"]


def test_watch_completes_names_of_its_kind(agent: SmallCluster, environment: Environment) -> None:
    agent.seed(KvPut("color", b""))
    agent.seed(Register("n1", "10.0.0.1", services=(ServiceDefinition("web", "web"),)))
    environment["COORD_AGENT"] = agent.option[1]
    assert completed("coordctl watch ", environment) == ["kv", "service", "node", "check", "lock"]
    assert completed("coordctl watch service ", environment) == ["web"]
    assert completed("coordctl watch kv ", environment) == ["color"]
    assert completed("coordctl watch nonsense ", environment) == []
    assert completed("coordctl operator raft remove-peer ", environment) == ["s1"]


def test_completed_names_are_quoted(agent: SmallCluster, environment: Environment, tmp_path: Path) -> None:
    """Bash inserts a completion into the command line verbatim."""
    for name in ("$(touch made)", "a b", "it's", "two\nplain,lines", "back\\'; touch made; '"):
        agent.seed(KvPut(f"x{name}", b""))
    environment["COORD_AGENT"] = agent.option[1]
    program = tmp_path / "coordctl"
    make_program(program)
    function = coordctl("completion", "bash", environment=environment).stdout
    ask = f"COMP_WORDS=(coordctl kv get x) COMP_CWORD=3; _coordctl_completion {program}"
    # Evaluate each completion, as if the user had chosen it and pressed Enter.
    script = f'{function}\n{ask}\nfor one in "${{COMPREPLY[@]}}"; do eval "printf \'%s\\n\' $one"; done'
    done = subprocess.run(
        ["bash", "-c", script],
        env=environment,
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
        timeout=TIMEOUT_S,
    )
    assert sorted(done.stdout.splitlines()) == ["x$(touch made)", "xa b", "xback'; touch made; '", "xit's"]
    assert not (tmp_path / "made").exists()


def test_completion_is_silent_without_an_agent(environment: Environment) -> None:
    assert completed("coordctl kv get co", environment) == []


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_each_shell_gets_a_function(shell: str, environment: Environment) -> None:
    done = coordctl("completion", shell, environment=environment)
    assert f"_COORDCTL_COMPLETE={shell}_complete" in done.stdout
    if shell == "bash":
        assert subprocess.run(["bash", "-n"], input=done.stdout, text=True, check=False).returncode == 0


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
@pytest.mark.parametrize(
    ("line", "token"), [("coordctl kv ", ""), ("coordctl kv g", "g"), ("coordctl kv 'a b", "'a b")]
)
def test_response_matches_clicks_script(shell: str, line: str, token: str, monkeypatch: pytest.MonkeyPatch) -> None:
    items = [CompletionItem("a:b,c"), CompletionItem("a:b", help="One, two: three.")]
    requests = []
    monkeypatch.setenv("COMP_WORDS", line)
    monkeypatch.setenv("COMP_CWORD", token if shell == "fish" else "2")
    monkeypatch.setattr(typer_click, "completions", lambda program, words: requests.append(words) or items)
    reference = get_completion_class(shell)(click.Command("coordctl"), {}, "coordctl", "")
    args, incomplete = reference.get_completion_args()
    assert shell_completion.response(shell, None) == "\n".join(map(reference.format_completion, items))
    assert requests == [[*args, incomplete]]


def test_fish_splits_a_completion_only_after_its_type(environment: Environment) -> None:
    """With an unlimited split, fish 3.6 offers `a` for the key `a,b`."""
    assert 'string split ","' not in coordctl("completion", "fish", environment=environment).stdout


def test_unknown_shell_is_refused(environment: Environment) -> None:
    done = coordctl("completion", "tcsh", environment=environment)
    assert (done.returncode, "give one of bash, zsh, fish" in done.stderr) == (2, True)


def test_debug_report_has_metrics_and_no_values(agent_cli: Cli, agent: SmallCluster, tmp_path: Path) -> None:
    agent.seed(KvPut("password", b"hunter2"))
    file = tmp_path / "report.tar.gz"
    done = agent_cli.run("debug", str(file))
    assert done.returncode == 0, done.stderr
    with tarfile.open(file) as archive:
        parts = {member.name: archive.extractfile(member).read().decode() for member in archive}
    assert set(parts) == {"host.json", "agent.json", "servers.json", "log.json"}
    assert json.loads(parts["host.json"])["packages"]["coordd"]
    assert not any("hunter2" in part or "password" in part for part in parts.values())
    again = agent_cli.run("debug", str(file))
    assert (again.returncode, "can't be written: File exists" in again.stderr) == (1, True)


CHECKS = ("service:db", "service:web", "service:web:2")


@pytest.fixture
def names(agent: SmallCluster, environment: Environment) -> SmallCluster:
    """Create names with the characters at which bash splits words."""
    checks = [CheckInfo("n1", CheckDefinition(id_, id_, "passing"), "", (), 1, 1) for id_ in CHECKS]
    agent.replies[ListLocalChecks] = ReadResult(1, Checks(tuple(checks)))
    agent.seed(KvPut("a=bb@c", b""))
    agent.seed(Register("n1", "10.0.0.1", services=(ServiceDefinition("n:1", "n:1"),)))
    environment["COORD_AGENT"] = agent.option[1]
    return agent


@pytest.mark.parametrize(
    ("pieces", "offered"),
    [
        ("checks pass service : w", ["web", "web:2"]),
        ("checks pass service :", ["db", "web", "web:2"]),
        ("checks pass serv", list(CHECKS)),
        ("checks pass service : web :", ["2"]),
        ("checks pass service:d", ["service:db"]),
        ("kv get a = b", ["bb@c"]),
        ("checks list --service = n :", ["1"]),
        ("checks list --service = n", ["n:1"]),
        ("--output = json checks pass service : d", ["db"]),
    ],
)
def test_bash_gets_the_rest_of_a_word_that_it_has_split(
    names: SmallCluster, environment: Environment, pieces: str, offered: list[str]
) -> None:
    assert completed(f"coordctl {pieces}", environment) == offered


def test_files_and_names_with_colons_are_completed_at_a_terminal(
    names: SmallCluster, environment: Environment, tmp_path: Path
) -> None:
    program, taken = tmp_path / "coordctl", tmp_path / "taken"
    make_program(program)
    function = coordctl("completion", "bash", environment=environment).stdout
    own = f'coordctl() {{ printf "%s\\n" "$*" >> "{taken}"; }}\n'
    (tmp_path / "rc").write_text(f"{function}\n{own}")
    path = f"{tmp_path}:{environment['PATH']}"
    pid, descriptor = pty.fork()
    if pid == 0:
        os.execvpe("bash", ["bash", "--rcfile", str(tmp_path / "rc"), "-i"], {**environment, "PATH": path})
    try:
        for line in (
            "checks pass service:d\t",
            "checks pass service\\:d\t",
            "kv get a=\t",
            "checks list --service=n:\t",
            f"backup check {tmp_path}/tak\t",
        ):
            os.write(descriptor, f"coordctl {line}\n".encode())
        os.write(descriptor, b"exit\n")
        with suppress(OSError):  # the terminal closes when its shell exits
            while os.read(descriptor, 4096):
                pass
    finally:
        os.close(descriptor)
        os.waitpid(pid, 0)
    assert [line.rstrip() for line in taken.read_text().splitlines()] == [
        "checks pass service:db",
        "checks pass service:db",
        "kv get a=bb@c",
        "checks list --service=n:1",
        f"backup check {taken}",
    ]
