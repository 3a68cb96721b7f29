"""`coordctl dev --servers 3`, with the commands that it prints and those of the README."""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from coordd.errors import ConfigError
from coordd_cli.dev import cluster as dev_cluster
from coordd_cli.dev import servers as dev_servers
from tests.support.dev_ports import dev_ports, read_addresses
from tests.support.waiting import TIMEOUT_S, wait_for
from tests.unit.cli.small_cluster import coordctl
from tests.unit.cli.support import COORDCTL

README = Path(__file__).parents[4] / "README.md"
VARIABLE = re.compile(r"(?<=index )\d+|(?<=127.0.0.1:)\d+|(?<=  )\d+\.\d+\.\d+\S*$", re.MULTILINE)
"""Raft indexes, ports and versions."""


@contextmanager
def running(environment: dict[str, str], *options: str) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen([*COORDCTL, "dev", *options], env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
            process.terminate()
            assert process.wait(TIMEOUT_S) == 0
        finally:
            process.kill()


def read_instructions(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    printed = ""
    while "Ctrl-C" not in printed:
        printed += process.stdout.readline() or pytest.fail(f"coordctl dev exited early: {printed}")
    return printed


def exported(printed: str) -> dict[str, str]:
    (export,) = re.findall(r"export (COORD_AGENT=.*)", printed)
    return dict(word.split("=", 1) for word in export.split())


def readme_examples(heading: str) -> list[tuple[str, str]]:
    """Return the commands in a section of the README, each with the output that is shown for it."""
    section = README.read_text(encoding="utf-8").partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return re.findall(r"^\$ (.*)\n((?:[^$`].*\n)*)", section, re.MULTILINE)


def assert_prints(command: str, shown: str, shell: dict[str, str]) -> None:
    """Run a command in a shell, and compare its output apart from what differs between runs."""

    def words(text: str) -> list[list[str]]:
        return [line.split() for line in VARIABLE.sub("N", text).strip().splitlines()]

    def output() -> list[list[str]]:
        done = subprocess.run(
            command, shell=True, env=shell, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=TIMEOUT_S
        )
        return words(done.stdout.decode().replace(" already leads", " leads"))

    expected = words(shown)
    if command.startswith("coordctl members"):  # it shows one server's view, which may lag
        wait_for(lambda: output() == expected, command)
    else:
        assert output() == expected, command


@pytest.mark.processes
def test_examples_of_the_readme_print_what_it_shows(environment: dict[str, str], short_dir: Path) -> None:
    jobs = [job for job in readme_examples("The main jobs") if re.match("coordctl (kv|lock|members|operator)", job[0])]
    assert any("$COORD_LOCK_TOKEN" in command for command, _ in jobs)
    path = {"PATH": f"{Path(sys.executable).parent}:{environment['PATH']}"}
    with running(environment, "--servers", "3", "--data-dir", str(short_dir), *dev_ports()) as process:
        shell = environment | path | exported(read_instructions(process))
        for command, shown in jobs:
            assert_prints(command, shown, shell)
        for leader in ("s2", "s3"):  # the examples for members work whichever server leads
            assert coordctl("operator", "raft", "transfer-leader", leader, environment=shell).returncode == 0
            for command, shown in jobs[-2:]:
                assert_prints(command, shown, shell)


@pytest.mark.extended
@pytest.mark.processes
def test_servers_can_be_killed_and_restarted_as_printed(environment: dict[str, str], short_dir: Path) -> None:
    options = ["--data-dir", str(short_dir), *dev_ports()]
    with running(environment, "--servers", "3", *options) as process:
        printed = read_instructions(process)
        shell = environment | exported(printed)

        def run(*arguments: str) -> str:
            return wait_for(
                lambda: (done := coordctl(*arguments, environment=shell)).returncode == 0 and done.stdout, arguments[0]
            )

        def leader() -> str:
            peers = json.loads(run("operator", "raft", "list-peers", "--output", "json"))
            return next((peer["name"] for peer in peers if peer["role"] == "leader"), "")

        assert all(name in run("members") for name in ("s1", "s2", "s3", "dev"))
        kill, restart = re.findall(r"Kill and restart s1:\n +(.*)\n +(.*)", printed)[0]
        subprocess.run(["sh", "-c", kill], check=True, timeout=TIMEOUT_S)
        wait_for(lambda: not (short_dir / "s1" / "pid").exists(), "the file of the dead process to go")
        run("kv", "put", "a", "kept")
        subprocess.run(["sh", "-c", restart], check=True, timeout=TIMEOUT_S)
        transfer = "operator", "raft", "transfer-leader", "s1"
        wait_for(lambda: coordctl(*transfer, environment=shell) and leader() == "s1", "s1 to lead")
    assert not list(short_dir.glob("*/pid"))
    with running(environment, "--output", "json", *options) as process:
        assert len(read_addresses(process)["servers"]) == 3
        assert run("kv", "get", "a") == "kept"


@pytest.mark.parametrize(("size", "other"), [(1, 3), (3, 1), (3, 5)])
def test_existing_cluster_keeps_its_size_and_ports(short_dir: Path, size: int, other: int) -> None:
    first = dev_cluster._place(short_dir, dev_cluster.DevOptions(1, 2, raft_port=3, client_port=4, servers=size))
    dev_servers.configure(first.servers, "dc1")
    again = dev_cluster._place(short_dir, dev_cluster.DevOptions(1, 2))
    assert [server.entry for server in again.servers] == [server.entry for server in first.servers]
    assert len({port for server in again.servers for port in server.ports}) == 2 * size
    with pytest.raises(ConfigError, match=f"keeps its size of {size}"):
        dev_cluster._place(short_dir, dev_cluster.DevOptions(1, 2, servers=other))
