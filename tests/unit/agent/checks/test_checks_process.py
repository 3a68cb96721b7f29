"""Checks in a real agent process, registered by `coordctl` and by files."""

import http.server
import signal
import socket
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from coordd.services.check_kinds import KINDS
from tests.support import fork_server
from tests.support.mounts import with_name_server
from tests.support.ports import own_ports
from tests.support.waiting import wait_for
from tests.unit.agent.checks.recorded_programs import SYSTEMCTL, write_program
from tests.unit.agent.support.processes import HOST, AgentProcess

pytestmark = pytest.mark.processes

NAME_SERVER = "127.0.53.1"
"""A loopback address that no other test uses."""


class Healthy(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def web() -> Iterator[str]:
    """Start a healthy HTTP server, and return its address."""
    server = http.server.ThreadingHTTPServer((HOST, 0), Healthy)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    yield f"{HOST}:{server.server_port}"
    server.shutdown()
    thread.join()
    server.server_close()


def start(directory: Path, extra: str = "") -> AgentProcess:
    port, unused_port = own_ports(2)
    return AgentProcess(directory, port, unused_port, extra)


@pytest.mark.needs("mounts")
def test_unresponsive_name_server_delays_neither_other_checks_nor_shutdown(tmp_path: Path, web: str) -> None:
    class WithOwnResolvConf(AgentProcess):
        def start(self, log: int) -> subprocess.Popen[bytes]:
            command = [*with_name_server(NAME_SERVER, tmp_path / "resolv.conf"), *self.command()]
            with (tmp_path / "resolv.conf").open("a") as file:
                file.write("options timeout:30 attempts:5\n")
            return subprocess.Popen(command, stderr=log)

    agent = WithOwnResolvConf(tmp_path, *own_ports(2))
    targets = [f"http://n{number}.example/" for number in range(300)] + [f"http://{web}/"] * 20
    rows = [f'[[services]]\nname = "s{n}"\nchecks = [{{ http = "{url}" }}]' for n, url in enumerate(targets)]
    (tmp_path / "services.d" / "all.toml").write_text("\n".join(rows))
    with socket.socket(type=socket.SOCK_DGRAM) as silent, agent.running() as process:
        silent.bind((NAME_SERVER, 53))
        wait_for(lambda: list(agent.checks().values()).count("passing") == 20)
        assert silent.recv(512), "the name server got no query"
        process.send_signal(signal.SIGTERM)
        assert process.wait(timeout=60) == 0, "the agent waited for the name server"


def test_every_kind_of_check_is_registered_and_passes(tmp_path: Path, web: str, health_server: str) -> None:
    silent = socket.socket(type=socket.SOCK_DGRAM)
    silent.bind((HOST, 0))
    options = {
        "http": [f"http://{web}/"],
        "tcp": [web],
        "udp": [f"{HOST}:{silent.getsockname()[1]}"],
        "grpc": [health_server + "/well"],
        "h2ping": [health_server],
        "ttl": ["1h"],
        "alias": ["http"],
        "alias-node": ["h1"],
        "unit": ["running"],
        "process": [psutil.Process().name()],
        "listener": [web.rpartition(":")[2]],
        "disk": ["/", "--warning-above", "100", "--critical-above", "100"],
        "memory": ["--warning-above", "100", "--critical-above", "100"],
        "load": ["--warning-above", "100000", "--critical-above", "100000"],
    }
    write_program(tmp_path / "systemctl", SYSTEMCTL)
    with pytest.MonkeyPatch.context() as patch, silent:
        kinds = {kind.field.removesuffix("_ms").replace("_", "-") for kind in KINDS if not kind.files_only}
        assert options.keys() == kinds, "each kind of check has a row in `options`"
        patch.setenv("PATH", str(tmp_path), prepend=":")
        agent = start(tmp_path, '[checks]\nscripts = "files"\n')
        script = '[[services]]\nname = "script"\nchecks = [{ script = ["sh", "-c", "exit 0"] }]'
        (tmp_path / "services.d" / "script.toml").write_text(script)
        # Each registration would wait a second for a server.
        agent.first = "import coordd_agent.catalog.anti_entropy as sync; sync._DISCONNECTED_TIMEOUT_S = 0.01"
        with agent.running():
            for name, values in options.items():
                coordctl(agent, "services", "register", name, f"--{name}", *values)
            coordctl(agent, "checks", "pass", "service:ttl")
            expected = {f"service:{name}" for name in ("script", *options)}
            wait_for(lambda: {key for key, status in agent.checks().items() if status == "passing"} == expected)


def coordctl(agent: AgentProcess, *arguments: str) -> None:
    done = fork_server.run("coordctl", ["--agent", str(agent.socket), *arguments])
    assert done.returncode == 0, done.stderr
