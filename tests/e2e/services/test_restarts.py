"""`coordctl services restart` and `maintenance --wait`, with real processes."""

import json
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from coordd.messages.local import CheckSpec
from coordd.messages.query import ListChecks
from tests.e2e.manual.cluster import ManualCluster
from tests.support.agents import AgentProcess, coordctl, run_coordctl
from tests.support.cluster import ServerCluster
from tests.support.launchers import python_command
from tests.support.ports import own_ports
from tests.support.rollout import statuses_during
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = pytest.mark.extended

APP = """
import contextlib, http.server, os, signal, sys, time
port, agent = int(sys.argv[1]), sys.argv[2]
signal.signal(signal.SIGTERM, lambda *_: sys.exit())

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()

    def log_message(self, *arguments):
        pass

time.sleep(4)
with http.server.HTTPServer(("127.0.0.1", port), Handler) as server, contextlib.ExitStack() as stack:
    if agent:
        from coordd.client import Client, Service
        client = stack.enter_context(Client(agent=agent))
        stack.enter_context(Service(client, "web", id=f"web-{os.getpid()}", address="127.0.0.1", port=port, ttl=15))
    server.serve_forever()
"""
RESTART = 'touch "$0"; while test -e "$0"; do sleep 0.1; done'


class Unit:
    """Runs the application, and restarts it when the file `request` appears, as a service manager would."""

    def __init__(self, request: Path, port: int, agent: str) -> None:
        self.request = request
        self._command = [sys.executable, "-c", APP, str(port), agent]
        self.process = subprocess.Popen(self._command)
        self.restarts = 0
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._supervise)
        self._thread.start()

    def _supervise(self) -> None:
        while not self._stop.wait(0.05):
            if self.request.exists():
                self.process.terminate()
                self.process.wait()
                self.process = subprocess.Popen(self._command)
                self.restarts += 1
                self.request.unlink()

    def close(self) -> None:
        self._stop.set()
        self._thread.join()
        self.process.kill()
        self.process.wait()


@pytest.mark.needs("nginx")
@pytest.mark.parametrize("registers_itself", [False, True], ids=["checked", "registers itself"])
def test_three_hosts_restart_without_a_failed_request(
    manual: ManualCluster, tmp_path: Path, registers_itself: bool
) -> None:
    """The start takes 4 s, and the check's interval is 2 s. Its failure would only show after 20 s."""
    manual.shell("coordctl acl token create --service-identity web --out web.token")
    agents = [manual.new_agent(name) for name in ("h2", "h3", "h4")]
    units, restarts = [], []
    for file in manual.agents[0].directory.rglob("web.toml"):
        file.unlink()
    manual.shell("coordctl reload", manual.agents[0])
    variables = {"COORD_SERVERS": "", "COORD_TOKEN_FILE": str(manual.directory / "web.token")}
    with ExitStack() as stack:
        for agent, port in zip(agents, own_ports(3), strict=True):
            agent.start()
            address = f"ipc://{agent.socket}"
            units.append(unit := Unit(tmp_path / f"restart-{port}", port, address if registers_itself else ""))
            stack.callback(unit.close)
            service_id = f"web-{unit.process.pid}" if registers_itself else "web"
            if not registers_itself:
                check = f"--http http://127.0.0.1:{port}/ --interval 2s --failures-before-critical 10"
                manual.shell(f"coordctl services register web --address 127.0.0.1 --port {port} {check}", agent)
            command = [
                "services",
                "restart",
                service_id,
                "--drain",
                "5s",
                "--observe",
                "1s",
                "--",
                "sh",
                "-c",
                RESTART,
                str(unit.request),
            ]
            restarts.append((manual.environment | variables | {"COORD_AGENT": address}, command))
        (tmp_path / "nginx").mkdir()
        proxy_host = manual.environment | variables | {"COORD_HTTP": manual.agents[0].http}
        statuses = statuses_during(tmp_path / "nginx", proxy_host, restarts)
    print(f"statuses: {dict(statuses)}")
    assert (statuses.keys(), [unit.restarts for unit in units]) == ({200}, [1, 1, 1])


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[AgentProcess]:
    """Yield the only agent of a cluster. It has the service `web`, without checks."""
    with ServerCluster(tmp_path, 1) as cluster, AgentProcess(cluster, "h1") as agent:
        cluster.bootstrap()
        agent.start()
        agent.register("web", port=80)
        yield agent


def services(agent: AgentProcess, line: str, status: int = 0) -> subprocess.CompletedProcess[str]:
    done = coordctl(agent.cluster, "services", *line.split(), agent=agent)
    assert done.returncode == status, done
    return done


def tickets(agent: AgentProcess) -> list[str]:
    with agent.cluster.client() as client:
        return [info.check.notes for info in client.read(ListChecks(ids=("_restart:web",))).value.checks]


def test_restart_reports_each_outcome(agent: AgentProcess) -> None:
    for line, status, text in (
        ("restart web", 2, "missing command"),
        ("restart web --abandon -- true", 2, "takes no command"),
        ("restart web -- no-such-program", 2, "not an executable program"),
        ("restart web --drain -1 -- true", 2, "--drain"),
        ("restart db -- true", 3, "no service with id db"),
        ("restart web --abandon", 3, "no failed restart"),
        ("restart web -- true", 1, "--observe 0"),
        ("restart web --observe 0 -- true", 10, "--min-healthy 0"),
        ("restart web --min-healthy 0 --drain 0 --observe 0 -- false", 1, "exited with 1"),
        ("maintenance off web", 0, "its restart has failed"),
        ("restart web --min-healthy 0 --drain 0 --observe 0 -- true", 0, "has no checks"),
    ):
        assert text in services(agent, line, status).stderr
    done = services(agent, "restart web --min-healthy 0 --drain 0 --observe 0 -o json -- echo restarting")
    assert json.loads(done.stdout) == {"id": "web", "restarted": True}
    failed = services(agent, "restart web --min-healthy 0 --drain 0 --observe 0 -o json -- false", 1)
    assert json.loads(failed.stderr)["exit"] == 1
    services(agent, "restart web --abandon")
    wait_for(lambda: not tickets(agent))


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupted_restart_over_http_has_failed(agent: AgentProcess, tmp_path: Path, number: int) -> None:
    environment = agent.cluster.environment | {"COORD_SERVERS": "", "COORD_HTTP": f"http://127.0.0.1:{agent.http_port}"}
    options = [
        "--min-healthy",
        "0",
        "--drain",
        "0",
        "--observe",
        "0",
        "--",
        "sh",
        "-c",
        RESTART,
        str(request := tmp_path / "request"),
    ]
    with ExitStack() as stack:
        command = python_command("coordctl", ["services", "restart", "web", *options])
        process = stack.enter_context(subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True))
        stack.callback(request.unlink, missing_ok=True)
        stack.callback(process.kill)
        wait_for(request.exists, "the command", timeout_s=3 * TIMEOUT_S)
        process.send_signal(number)
        assert process.wait(TIMEOUT_S) == 128 + number
        request.unlink()
        assert "It stays out of DNS, and other hosts won't restart. Repeat" in process.communicate(timeout=TIMEOUT_S)[1]
        wait_for(lambda: tickets(agent) == ["failed"])
    assert "`coordctl services restart web --abandon` there" in services(agent, "list web").stderr


def test_maintenance_waits_for_the_checks_and_for_the_catalog(agent: AgentProcess) -> None:
    agent.register("web", port=80, status="passing")
    services(agent, "maintenance on web --wait 30s")
    assert "service:web" in services(agent, "maintenance off web --wait 1s", 124).stderr
    assert agent.services()["web"].maintenance is not None
    agent.register("web", CheckSpec(tcp=agent.cluster.servers[0].client_address, interval_ms=3_600_000), port=80)
    services(agent, "maintenance off web --wait 30s")
    assert agent.services()["web"].maintenance is None
    agent.cluster.servers[0].kill()
    assert "the catalog does not know yet" in services(agent, "maintenance on web --wait 1s", 124).stderr


def test_rollback_of_the_first_host_does_not_release_the_waiting_one(manual: ManualCluster, tmp_path: Path) -> None:
    manual.shell("coordctl acl token create --service-identity api --out api.token")
    hosts = [manual.agents[0], manual.new_agent("h2")]
    hosts[1].start()
    coordctl_ = f"coordctl --token-file {manual.directory / 'api.token'} services"
    for host in hosts:
        manual.shell(f"{coordctl_} register api --id api-{host.name} --port 80", host)
    first, second = (f"{coordctl_} restart api-{host.name} --drain 0 --observe 0" for host in hosts)
    request, deployed = tmp_path / "request", tmp_path / "deployed"
    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        stack.callback(request.unlink, missing_ok=True)
        failing = pool.submit(manual.shell, f"{first} -- sh -c '{RESTART}; false' {request}", hosts[0], 1)
        wait_for(request.exists, "the command", timeout_s=3 * TIMEOUT_S)
        waiting = pool.submit(manual.shell, f"{second} -- touch {deployed}", hosts[1], 9)
        wait_for(lambda: "is waiting" in manual.shell("coordctl checks list -o json"), "the second ticket")
        request.unlink()
        failing.result()
        manual.shell(f"{first} -- true", hosts[0])
        waiting.result()
    assert not deployed.exists()


def test_refusal_for_the_agents_token_does_not_ask_for_the_callers(manual: ManualCluster) -> None:
    manual.shell("coordctl acl token create --node-identity h2 --out h2.token")
    agent = manual.new_agent("h2")
    agent.edit(token_file=manual.directory / "h2.token")
    agent.start()
    assert "keeps trying" in manual.shell("coordctl services register api --port 80", agent, 4)
    printed = manual.shell("coordctl services restart api --observe 0 -- true", agent, 4)
    assert ("the agent's own token" in printed, "--token-file" in printed) == (True, False)


@pytest.mark.parametrize("line", ["services maintenance off web", "maint --disable --service web"])
def test_end_of_maintenance_does_not_return_a_stopped_instance(agent: AgentProcess, line: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        agent.register("web", CheckSpec(tcp=f"127.0.0.1:{listener.getsockname()[1]}", interval_ms=86_400_000), port=80)
        wait_for(lambda: "passing" in run_coordctl(agent.cluster, "checks", "list", "--local", agent=agent))
        services(agent, "maintenance on web")
    done = coordctl(agent.cluster, *line.split(), agent=agent)
    assert (done.returncode, done.stderr, agent.services()["web"].maintenance) == (0, "", None)
    assert "critical" in services(agent, "list web").stdout
