"""Clients work without Linux's constants, functions and /proc. Other programs say that they need Linux."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from coordd.testing import Cluster
from tests.support.waiting import TIMEOUT_S

LIKE_MACOS = """
import os, re, select, selectors, signal, socket, sys, sysconfig, time
for module, names in {
    time: "CLOCK_BOOTTIME|CLOCK_TAI",
    os: "eventfd|EFD_|pipe2|pidfd|memfd|fdatasync|posix_fa|sched_.etaffinity|.*xattr|O_PATH|O_TMPFILE|.etres.id",
    select: "epoll|EPOLL|POLLRDHUP",
    signal: "SIGRT|SIGPWR|SIGSTKFLT|sigwaitinfo|sigtimedwait|pidfd",
    socket: "TCP_(INFO|KEEPIDLE|USER_TIMEOUT|QUICKACK|CORK)|SO_PEERCRED|SOCK_(NONBLOCK|CLOEXEC)|AF_NETLINK|MSG_MORE",
}.items():
    for name in filter(re.compile(names).match, dir(module)):
        delattr(module, name)
selectors.DefaultSelector = selectors.PollSelector

def hide_proc(event, arguments):
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith(("/proc", "/sys/")):
        raise FileNotFoundError(2, "No such file or directory", arguments[0])

sys.addaudithook(hide_proc)
import urllib.request  # these two would look for parts of a Python that was built on macOS
sysconfig.get_config_vars()
sys.platform = "darwin"
"""

LIBRARY = """
import asyncio
from coordd.client import KvCache, Service, connect, connect_async, settings

with connect(timeout=60) as client, client.lock("a") as lock, Service(client, "web", port=1):
    client.kv_put("app/k", "v", fence=lock.fence)
    with KvCache(client, "app/") as cache:
        assert list(cache.values.values()) == ["v"]

async def main():
    async with connect_async(timeout=60) as client, client.lock("a"):
        assert await client.kv_get("app/k")

asyncio.run(main())
time.clock_gettime = lambda clock: clock
assert settings.clock() == time.CLOCK_MONOTONIC_RAW
"""

COMMANDS = """
from typer.testing import CliRunner
from coordd_cli.index import COMMANDS
from coordd_cli.program import app

with open("in.j2", "w") as file:
    file.write("text")
portable = (
    "kv put k v", "kv get k", "kv export", "txn 'get k'", "services register db", "services list", "checks list",
    "nodes", "members", "info", "lock list", "session list", "timeline", "maint", "operator raft list-peers",
    "template --once in.j2:out -- true", "backup save saved", "version",
)
for line in (*portable, *(f"{name} --help" for name in COMMANDS)):
    result = CliRunner().invoke(app, line, catch_exceptions=False)
    assert result.exit_code == 0, (line, result.output)
for line in ("lock a -- true", "elect a -- true", "dev"):
    result = CliRunner().invoke(app, line, catch_exceptions=False)
    assert result.exit_code == 2 and "needs Linux" in result.output, (line, result.output)
"""


def run(program: str, directory: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", LIKE_MACOS + program],
        env={"PATH": os.environ["PATH"], "HOME": str(directory), **variables},
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=4 * TIMEOUT_S,
        check=False,
    )


@pytest.mark.parametrize("program", [LIBRARY, COMMANDS], ids=["library", "commands"])
def test_clients_work(coordd_server: Cluster, tmp_path: Path, program: str) -> None:
    with coordd_server.agent() as agent:
        result = run(program, tmp_path, COORD_HTTP=agent.http, COORD_TIMEOUT_S="60")
    assert result.returncode == 0, result.stderr
    assert "Traceback" not in result.stderr


@pytest.mark.parametrize(
    ("program", "code"),
    [
        ("from coordd.server.main import run; sys.exit(run(['--config', 'absent']))", 2),
        ("from coordd_agent.main import main; sys.exit(main(['--config', 'absent']))", 2),
        ("from coordd.testing import Cluster; Cluster()", 1),
    ],
    ids=["server", "agent", "testing"],
)
def test_daemons_say_that_they_need_linux(tmp_path: Path, program: str, code: int) -> None:
    result = run(program, tmp_path)
    assert "needs Linux, but this system is darwin" in result.stderr
    assert result.returncode == code
