"""Measures the CPU time and the wall time of `coordctl`, `etcdctl` and `consul`, from start to exit."""

import os
import resource
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

from tests.bench.installation import Installation
from tests.bench.latency.rounds import Round, Sample, Settings, Store, repeat
from tests.bench.speed import deployments
from tests.compat.differential.programs import RELEASE
from tests.support.packages import debian_program

_NAMES = ("`kv get`", "`lock x -- true`", "`--help`", "Tab")
_VALUE = "the-value"
_TIMEOUT_S = 600.0
"""The demo takes minutes on a busy machine."""


class Command(NamedTuple):
    arguments: str
    output: str = ""
    """A string that the command must print."""
    variables: Mapping[str, str] = MappingProxyType({})


class _Tool(NamedTuple):
    program: Path
    variables: Mapping[str, str]
    """The variables that direct it to its store."""
    put: str
    commands: tuple[Command, ...]
    """One for each of `_NAMES`."""


_COORDCTL = (
    Command("kv get a", _VALUE),
    Command("lock x -- true"),
    Command("--help", "lock"),
    Command("", "lock", {"_COORDCTL_COMPLETE": "bash_complete", "COMP_WORDS": "coordctl ", "COMP_CWORD": "1"}),
)
_ETCDCTL = (
    Command("get a", _VALUE),
    Command("lock x -- true"),
    Command("--help", "lock"),
    Command("__complete ", "lock"),
)
_CONSUL = (
    Command("kv get a", _VALUE),
    Command("lock x true"),
    Command("--help", "lock"),
    Command("", "lock", {"COMP_LINE": "consul "}),
)


@contextmanager
def _tool(store: Store) -> Iterator[_Tool]:
    if isinstance(store, Installation):
        with deployments.coordd_agent(3, etcd_api=False, python=store.python) as agent:
            variables = {"COORD_AGENT": agent.local_socket, "COORD_SERVERS": ""}
            yield _Tool(store.bin / "coordctl", variables, "kv put", _COORDCTL)
    elif store == "etcd":
        program = debian_program("etcdctl", "trixie", "etcd-client")
        with deployments.etcd() as leader:
            yield _Tool(program, {"ETCDCTL_ENDPOINTS": leader.address}, "put", _ETCDCTL)
    else:
        with deployments.consul_agent() as agent:
            yield _Tool(debian_program("consul", RELEASE), {"CONSUL_HTTP_ADDR": agent.address}, "kv put", _CONSUL)


def _children_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def run_command(name: str, program: Path, command: Command, variables: Mapping[str, str], home: str) -> Sample:
    """Run a command once. Its CPU time includes the processes that it has waited for."""
    # Inherited variables could direct a command to a proxy or to another cluster.
    environment = {
        "PATH": os.defpath,
        "HOME": home,
        "TMPDIR": home,
        "LANG": "C.UTF-8",
        **variables,
        **command.variables,
    }
    words = [program, *(command.arguments.split(" ") if command.arguments else ())]
    cpu_s, began = _children_cpu_seconds(), time.perf_counter()
    done = subprocess.run(
        words, env=environment, cwd=home, input="", capture_output=True, text=True, timeout=_TIMEOUT_S, check=False
    )
    wall_s, cpu_s = time.perf_counter() - began, _children_cpu_seconds() - cpu_s
    if done.returncode or command.output not in done.stdout + done.stderr:
        raise RuntimeError(f"{name} failed: {done}")
    return {f"{name}: CPU time": cpu_s * 1000, f"{name}: wall time": wall_s * 1000}


@contextmanager
def commands(store: Store, settings: Settings) -> Iterator[Round]:
    with _tool(store) as tool, tempfile.TemporaryDirectory() as home:
        run_command("put", tool.program, Command(f"{tool.put} a {_VALUE}"), tool.variables, home)
        runs = [
            partial(run_command, name, tool.program, command, tool.variables, home)
            for name, command in zip(_NAMES, tool.commands, strict=True)
        ]

        def run_each() -> Sample:
            return {name: value for run in runs for name, value in run().items()}

        run_each()
        yield partial(repeat, run_each, settings.seconds)


@contextmanager
def demo(store: Store, settings: Settings) -> Iterator[Round]:
    assert isinstance(store, Installation)
    with tempfile.TemporaryDirectory() as home:
        yield partial(run_command, "`coordctl demo`", store.bin / "coordctl", Command("demo"), {}, home)
