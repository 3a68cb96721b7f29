"""A command that waits must not import from the package later, because an upgrade may replace its files."""

import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from coordd.client import Client
from coordd.processes.children import program
from tests.support.waiting import TIMEOUT_S, wait_for
from tests.unit.cli.real_processes import install, start
from tests.unit.cli.small_cluster import SmallCluster

pytestmark = pytest.mark.processes

REPORT_WHILE_WAITING = """
import os, pathlib, sys
from coordd_cli.core import connect
from coordd_cli.main import main

def report(link):
    print(*sys.modules, flush=True)
    os._exit(0)

socket = pathlib.Path(sys.argv.pop(1))
connect.default_agent_socket = lambda environ: socket
connect.Link.agent_has_started = report
main()
"""


@pytest.mark.parametrize("verb", ["watch", "template"])
def test_waiting_command_needs_no_file_of_the_package(
    server: SmallCluster, environment: dict[str, str], tmp_path: Path, verb: str
) -> None:
    packages, log = install(tmp_path / "packages"), tmp_path / "log"
    (script := tmp_path / "script").write_text(f"#!/bin/sh\necho first >> {log}\n")
    script.chmod(0o755)
    (template := tmp_path / "in.j2").write_text('{{ key("a") }}')
    arguments = ["kv", "a"] if verb == "watch" else [f"{template}:{tmp_path / 'out'}"]
    with Client(f"{server.address}@{server.pair.public}", timeout=TIMEOUT_S) as client, ExitStack() as cleanup:
        client.kv_put("a", "1")
        command = [*program("coordctl"), *server.option, verb, *arguments, "--", str(script)]
        waiter = start(cleanup, command, environment | {"PYTHONPATH": str(packages)})
        wait_for(lambda: log.exists() and log.read_text())
        shutil.rmtree(packages)
        (new_script := tmp_path / "new").write_text(f"echo second >> {log}\n")  # without #!, it needs a shell
        new_script.chmod(0o755)
        new_script.replace(script)
        client.kv_put("a", "2")
        wait_for(lambda: waiter.poll() is not None or "second" in log.read_text())
        assert "second" in log.read_text(), waiter.communicate()[1]


def test_command_that_waits_for_the_agent_has_loaded_both_clients(environment: dict[str, str], tmp_path: Path) -> None:
    """The agent's socket may turn out to be closed to this user."""
    del environment["COORD_AGENT"]
    command = [sys.executable, "-c", REPORT_WHILE_WAITING, str(tmp_path / "no-agent.sock"), "watch", "kv", "a"]
    environment["COORD_IGNORE_FILES"] = "true"
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=True)
    assert {"coordd.client.blocking", "coordd.client.http_client"} <= set(done.stdout.split())
