"""What each child of coordd inherits, compared with a child of flock(1) that has the same caller.

The programs start without the fork server, because Python's own startup changes what they pass on.
"""

import contextlib
import json
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import psutil
import pytest

from coordd.processes.children import daemon_command, program
from coordd.testing.programs import LocalAgent
from tests.support.cluster import ServerCluster
from tests.support.mounts import OWN_MOUNTS
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = [pytest.mark.needs("bash", "flock"), pytest.mark.xdist_group("inheritance")]

CALLERS = {
    "cron": "exec env SHELL=/bin/sh LOGNAME=job",
    "unusual": "umask 027; ulimit -Sn 500 -Ss 4096; exec 7<template; exec nice env --block-signal=USR2 "
    "--ignore-signal=HUP,INT,QUIT,USR1,TERM,CHLD,PIPE,XFSZ LANG=C.UTF-8 LC_CTYPE=C EMPTY= a.b=$'M\\374ller\\n='",
    "c": "exec env LANG=C",
    "utf-8": "exec env LANG=C LC_CTYPE=C.UTF-8",
    "empty-locale": "exec env LC_CTYPE=",
    "unknown-locale": "exec env LC_CTYPE=xx_XX.UTF-8",
    "no-coercion": "exec env PYTHONCOERCECLOCALE=0",
}
"""Lines of bash, which the program's command line is appended to."""
CHILD = ["cat", "fifo"]
"""Unlike a shell or Python, cat changes nothing that it inherits."""
COMMANDS = {
    "lock": ["lock", "{name}", "--ttl", "1h"],
    "elect": ["elect", "{name}", "--ttl", "1h"],
    "watch": ["watch", "kv", "key"],
    "template": ["template", "template:rendered"],
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerCluster]:
    with ServerCluster(tmp_path_factory.mktemp("cluster"), 1) as cluster:
        cluster.bootstrap()
        with cluster.client() as client:
            client.kv_put("key", b"value")
        yield cluster


def command_line(parent: str, cluster: ServerCluster, directory: Path) -> list[str]:
    if parent != "check":
        return [*program("coordctl"), *(word.format(name=directory.name) for word in COMMANDS[parent]), "--", *CHILD]
    ports = cluster.new_ports(2)
    agent = LocalAgent(directory / "a", f"node-{ports[0]}", (ports[0], ports[1]))
    (services := directory / "services").mkdir()
    check = {"name": "child", "args": CHILD, "interval": "1s", "timeout": "10m"}
    (services / "child.json").write_text(json.dumps({"check": check}))
    agent.configure(cluster.servers, {"services_dir": services, "checks": {"scripts": "files"}})
    return daemon_command(agent.command, agent.config)


def process_state(pid: int) -> dict[str, Any]:
    proc = Path(f"/proc/{pid}")
    status = dict(re.findall(r"(\w+):\t(.*)", (proc / "status").read_text()))
    state = {"umask": status["Umask"], "directory": os.readlink(proc / "cwd"), "nice": psutil.Process(pid).nice()}
    for field, label in (("SigBlk", "blocked"), ("SigIgn", "ignored")):
        state |= {
            f"{label} {number.name}": True for number in signal.Signals if int(status[field], 16) >> number - 1 & 1
        }
    for variable in os.fsdecode((proc / "environ").read_bytes()).split("\0")[:-1]:
        name, _, value = variable.partition("=")
        state[f"${name}"] = value
    for line in (proc / "limits").read_text().splitlines()[1:]:
        state[line[:25].strip()] = line[25:].split()[:2]
    for link in (proc / "fd").iterdir():
        if not (target := os.readlink(link)).endswith("/fifo"):
            state[f"fd {link.name}"] = target.partition(":[")[0]
    return state


def inherited(caller: str, command: list[str], cluster: ServerCluster, directory: Path) -> dict[str, Any]:
    """Run a command until its child has opened the FIFO, and return the child's state."""
    environment = {name: value for name, value in cluster.environment.items() if name.startswith("COORD_")}
    os.mkfifo(fifo := directory / "fifo")
    parent = psutil.Popen(
        ["env", "--default-signal", "bash", "-c", f'{CALLERS[caller]} "$@" <template >stdout', "bash", *command],
        cwd=directory,
        env={**environment, "HOME": str(directory), "PATH": "/usr/bin:/bin"},
        stdin=subprocess.DEVNULL,
    )

    def open_fifo() -> int | None:
        assert parent.poll() is None
        with contextlib.suppress(OSError):  # it has no reader yet
            return os.open(fifo, os.O_WRONLY | os.O_NONBLOCK)
        return None

    try:
        with open(wait_for(open_fifo, "the child to start"), "wb"):
            (child,) = (process for process in parent.children(recursive=True) if process.cmdline() == CHILD)
            state = process_state(child.pid)
            parent.kill()
            return state
    finally:
        with contextlib.suppress(psutil.NoSuchProcess):
            parent.kill()
        parent.wait(TIMEOUT_S)
        fifo.unlink()


def documented_differences(parent: str, under_flock: dict[str, Any], lock: str) -> dict[str, Any]:
    """Return the table "What a command inherits" of docs/reference/locks.md. None stands for absent."""
    common = {"ignored SIGPIPE": None, "ignored SIGXFSZ": None}
    if parent in ("lock", "elect"):
        return common | {"$COORD_LOCK_NAME": lock, "$COORD_LOCK_TOKEN": ANY}
    common |= {"$LC_CTYPE": "C.UTF-8"}
    if parent != "check":
        return common | {"fd 0": "pipe", "fd 7": None, "ignored SIGTERM": None}
    common |= {name: None for name in under_flock if name.startswith(("blocked", "ignored"))}
    _, hard = under_flock["Max open files"]
    return common | {"fd 0": os.devnull, "fd 1": "pipe", "fd 2": "pipe", "Max open files": [hard, hard]}


@pytest.mark.parametrize(
    ("parent", "caller"),
    [
        *(pytest.param("lock", caller, marks=[pytest.mark.gate] if caller == "unusual" else []) for caller in CALLERS),
        *((parent, caller) for parent in ("elect", "watch", "template", "check") for caller in ("cron", "unusual")),
    ],
)
def test_child_inherits_as_under_flock(cluster: ServerCluster, tmp_path: Path, parent: str, caller: str) -> None:
    (tmp_path / "template").write_text("text")
    expected = inherited(caller, ["flock", "--close", "lock", *CHILD], cluster, tmp_path)
    expected |= documented_differences(parent, expected, tmp_path.name)
    actual = inherited(caller, command_line(parent, cluster, tmp_path), cluster, tmp_path)
    if parent == "check":  # uvloop can leave its pipe for startup errors open, without a reader
        actual.pop(next((name for name, value in actual.items() if value == "pipe" and name not in expected), ""), None)
    assert actual == {name: value for name, value in expected.items() if value is not None}


def test_failed_command_is_reported_if_the_caller_ignores_sigchld(cluster: ServerCluster, tmp_path: Path) -> None:
    (tmp_path / "in").write_text("text")
    line = ["env", "--ignore-signal=CHLD", *program("coordctl"), "template", "--once", "in:out", "--", "false"]
    done = subprocess.run(
        line, cwd=tmp_path, env=cluster.environment, capture_output=True, text=True, timeout=TIMEOUT_S
    )
    assert (done.returncode, "false ended with" in done.stderr) == (1, True), done.stderr


@pytest.mark.needs("root", "unshare")
def test_lock_runs_nothing_without_proc(cluster: ServerCluster) -> None:
    """The guard could not find the command's descendants, so they would outlive a lost lock."""
    line = [*OWN_MOUNTS, "sh", "-c", 'mount -t tmpfs none /proc && exec "$@"', "sh", *program("coordctl")]
    line += ["lock", "a", "--", "echo", "ran"]
    done = subprocess.run(line, env=cluster.environment, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert (done.returncode, done.stdout, "/proc/self/fd" in done.stderr) == (1, "", True), done.stderr
