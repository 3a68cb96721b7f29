"""A team moves from a real Consul as docs/from-consul.md says, and asks the same questions before and after.

`tests/compat/consul_fixtures` has its settings. tests/e2e/systemd/test_move.py does the same with packages and units.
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
from tests.compat.clients.packages import debian_program
from tests.compat.clients.team import MANAGEMENT, PATIENCE_S, TEAM, Told, answers_as_before, ask_before, copy_for_consul
from tests.support.ports import own_ports

__all__ = ["run"]


def run() -> bool:
    with tempfile.TemporaryDirectory(prefix="move-", dir="/tmp") as name, ExitStack() as ended:
        directory = Path(name)
        http, dns, *others = own_ports(7)
        ports = dict(zip(("http", "dns", "server", "serf_lan", "serf_wan"), (http, dns, *others), strict=False))
        (directory / "ports.json").write_text(json.dumps({"ports": ports | {"grpc": -1}}))
        places = [*(str(TEAM / one) for one in ("consul.d", "services")), str(directory / "ports.json")]
        with _consul(directory, places, (http, dns)) as before:
            _coordctl(directory, "import", "consul", *places, "--out", str(directory / "etc"), "--encoding", "cp1252")
            _fit(directory / "etc", *others[3:])
            ended.enter_context(_running("coordd", directory))
            _coordctl(
                directory, "import", "consul", "--from", f"http://127.0.0.1:{http}", "--out", str(directory / "etc")
            )
        ended.enter_context(_running("coordd-agent", directory))
        return answers_as_before((http, dns), before)


@contextmanager
def _consul(directory: Path, places: list[str], ports: tuple[int, int]) -> Iterator[Told]:
    copies = directory / "copies"
    copy_for_consul(map(Path, places), copies)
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


def _fit(directory: Path, raft_port: int, client_port: int) -> None:
    """The packaged units have folders and ports that this host may need for something else."""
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
        started.wait_ready(PATIENCE_S)
        yield
    finally:
        started.process.terminate()
        started.process.wait()


def _coordctl(directory: Path, *arguments: str) -> None:
    environment = {**os.environ, "CONSUL_HTTP_TOKEN": MANAGEMENT[0][1], "XDG_CONFIG_HOME": str(directory)}
    subprocess.run([*program("coordctl"), *arguments], env=environment, check=True)
