"""Migration from a real Consul by hand (docs/reference/consul-migration.md), with the same queries before and after.

The settings are in `tests/compat/consul_fixtures`. tests/e2e/systemd/test_move.py does the same with systemd units.
"""

import json
import os
import subprocess
import tempfile
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from coordd.processes.children import Daemon, daemon_command, program, write_toml
from tests.compat.clients.example_site import (
    MANAGEMENT,
    TEAM,
    Baseline,
    answers_as_before,
    ask_before,
    copy_for_consul,
)
from tests.support.packages import debian_program
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S

__all__ = ["run"]


def run() -> bool:
    with tempfile.TemporaryDirectory(prefix="move-", dir="/tmp") as name, ExitStack() as stack:
        directory = Path(name)
        http, dns, *others = own_ports(7)
        ports = dict(zip(("http", "dns", "server", "serf_lan", "serf_wan"), (http, dns, *others), strict=False))
        (directory / "ports.json").write_text(json.dumps({"ports": ports | {"grpc": -1}}))
        sources = [*(str(TEAM / part) for part in ("consul.d", "services")), str(directory / "ports.json")]
        with _consul(directory, sources, (http, dns)) as before:
            _coordctl(directory, "import", "consul", *sources, "--out", str(directory / "etc"))
            _use_test_paths(directory / "etc", *others[3:])
            stack.enter_context(_running("coordd", directory))
            (own,) = tomllib.loads((directory / "etc/server.toml").read_text(encoding="utf-8"))["servers"]
            server = f"{own['client_address']}@{own['public_key']}"
            _coordctl(directory, "operator", "raft", "bootstrap", "--server", server, "--timeout", f"{TIMEOUT_S:g}")
            _coordctl(
                directory, "import", "consul", "--from", f"http://127.0.0.1:{http}", "--out", str(directory / "etc")
            )
        stack.enter_context(_running("coordd-agent", directory))
        return answers_as_before((http, dns), before)


@contextmanager
def _consul(directory: Path, sources: list[str], ports: tuple[int, int]) -> Iterator[Baseline]:
    copies = directory / "copies"
    copy_for_consul(map(Path, sources), copies)
    command = [
        str(debian_program("consul", "bullseye")),
        "agent",
        f"-config-dir={copies}",
        f"-data-dir={directory / 'old'}",
    ]
    old = Daemon.start("consul", command, directory / "consul.log", os.environ)
    try:
        yield ask_before(ports, old.check_alive)
    finally:
        old.process.terminate()
        old.process.wait()


def _use_test_paths(directory: Path, raft_port: int, client_port: int) -> None:
    """Replace the default directories and ports, which this host may be using."""
    text = {name: (directory / f"{name}.toml").read_text(encoding="utf-8") for name in ("server", "agent")}
    for name, content in text.items():
        values: Mapping[str, Any] = tomllib.loads(
            content.replace(":8310", f":{raft_port}").replace(":8311", f":{client_port}")
        )
        own = {"local_socket": str(directory / "agent.sock")} if name == "agent" else {"log_level": "info"}
        write_toml(directory / f"{name}.toml", {**values, **own, "data_dir": str(directory / name)})


@contextmanager
def _running(name: str, directory: Path) -> Iterator[None]:
    file = {"coordd": "server.toml", "coordd-agent": "agent.toml"}[name]
    started = Daemon.start(name, daemon_command(name, directory / "etc" / file), directory / f"{name}.log", os.environ)
    try:
        started.wait_ready(TIMEOUT_S)
        yield
    finally:
        started.process.terminate()
        started.process.wait()


def _coordctl(directory: Path, *arguments: str) -> None:
    environment = {**os.environ, "CONSUL_HTTP_TOKEN": MANAGEMENT[0][1], "XDG_CONFIG_HOME": str(directory)}
    subprocess.run([*program("coordctl"), *arguments], env=environment, check=True)
