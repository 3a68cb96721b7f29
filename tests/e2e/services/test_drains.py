"""`coordctl maint --node` with real processes, for a host with the current agent and one with the last release's."""

import asyncio
import http.server
import os
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import permutations
from pathlib import Path

import pytest

from coordd.client import HttpClient
from coordd.messages.local import CheckSpec, SetMaintenance
from coordd.messages.query import ListChecks
from coordd.testing.links import Links
from tests.e2e.manual.cluster import ManualCluster
from tests.e2e.manual.hosts import CLIENT_PORT, AgentHost
from tests.e2e.manual.pages import snippet
from tests.e2e.services.support import call, resolve
from tests.support import released
from tests.support.agents import AgentProcess, coordctl
from tests.support.cluster import ServerCluster, retry
from tests.support.rollout import under_load
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = pytest.mark.extended

SERVING, DRAINED = 200, 202
"""The statuses with which the two hosts answer."""
THROUGH_RELAYS = """
import zmq
connect = zmq.Socket.connect
zmq.Socket.connect = lambda self, address: connect(self, {}.get(address, address))
"""


@pytest.fixture(scope="module", params=["current", pytest.param("last release", marks=pytest.mark.needs("history"))])
def source(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> str:
    return "" if request.param == "current" else released.unpack(tmp_path_factory.mktemp("released"))


@contextmanager
def application(status: int) -> Iterator[int]:
    """Answer every request with this status, and yield the port."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(status)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


@contextmanager
def started_behind_relays(manual: ManualCluster, host: AgentHost) -> Iterator[Callable[..., None]]:
    """Start the agent, and yield a function that partitions it from the servers with `cut=True`."""
    with closing(Links()) as links:
        relays, addresses = [], {}
        for server in manual.servers:
            listening = socket.create_server(("127.0.0.1", 0))
            addresses[f"tcp://{server.client_address}"] = f"tcp://127.0.0.1:{listening.getsockname()[1]}"
            relays.append(relay := links.add(listening, CLIENT_PORT))
            relay._connect = partial(asyncio.open_connection, server.host, CLIENT_PORT)
        host.start(THROUGH_RELAYS.format(addresses))
        yield partial(links.cut, relays)


def statuses_of(manual: ManualCluster, host: AgentHost) -> dict[str, str]:
    with manual.client() as client:
        checks = retry(lambda: client.read(ListChecks(host.name))).value.checks
    return {info.check.id: info.check.status for info in checks}


def disturb(manual: ManualCluster, host: AgentHost, register: str, partition: Callable[..., None]) -> Iterator[str]:
    """Yield the name of each event after it has happened."""
    partition(cut=True)
    wait_for(lambda: statuses_of(manual, host)["serfHealth"] == "critical", "the failure", timeout_s=3 * TIMEOUT_S)
    partition(cut=False)
    yield "a partition"
    host.kill()
    host.start()
    yield "a reboot"
    manual.leader().kill()
    manual.leader()
    yield "a new leader"
    manual.shell("coordctl services deregister web", host)
    wait_for(lambda: "service:web" not in statuses_of(manual, host), "the deregistration")
    manual.shell(register, host)
    yield "a new registration"
    manual.shell("coordctl maint --enable; coordctl maint --disable", host)
    manual.shell("coordctl services maintenance on web; coordctl services maintenance off web", host)
    yield "local maintenance"


@pytest.mark.needs("nginx")
@pytest.mark.parametrize("option", ["", " --service web"], ids=["host", "instance"])
def test_drained_host_gets_no_request(tmp_path: Path, source: str, option: str) -> None:
    enable, _, disable = snippet("services.md", "Drain a host from anywhere").splitlines()
    with ManualCluster(tmp_path, fails_nodes=True) as manual, ExitStack() as stack:
        manual.install()
        manual.shell("coordctl acl token create --service-identity web --out web.token")
        other, target = manual.agents[0], manual.new_agent("h2")
        for file in other.directory.rglob("web.toml"):
            file.unlink()
        manual.shell("coordctl reload", other)
        target.source = source
        target.edit(sync={"interval_s": 1})
        partition = stack.enter_context(started_behind_relays(manual, target))
        for host, status in ((other, SERVING), (target, DRAINED)):
            port = stack.enter_context(application(status))
            register = f"coordctl services register web --address 127.0.0.1 --port {port} --tcp 127.0.0.1:{port}"
            manual.shell(register := f"{register} --interval 1s", host)
        (tmp_path / "nginx").mkdir()
        variables = {"COORD_SERVERS": "", "COORD_TOKEN_FILE": str(tmp_path / "web.token"), "COORD_HTTP": other.http}
        statuses, _ = stack.enter_context(under_load(tmp_path / "nginx", manual.environment | variables, 2))
        wait_for(lambda: statuses[DRAINED], "a request to the target")

        def gets_no_request() -> bool:
            before = statuses.copy()
            wait_for(lambda: statuses[SERVING] > before[SERVING] + 30, "requests", timeout_s=3 * TIMEOUT_S)
            return statuses[DRAINED] == before[DRAINED]

        def is_healthy() -> bool:
            return [statuses_of(manual, target).get(id_) for id_ in ("serfHealth", "service:web")] == ["passing"] * 2

        manual.shell(f"coordctl maint --node h2 --enable{option}", target, status=4)
        manual.shell(enable.replace("--node h2", f"--node h2{option}"))
        # Root has no token on this host.
        wait_for(lambda: "new disk" in manual.shell("coordctl maint", target), "the drain in the local list")
        wait_for(gets_no_request, "the proxy to reload")
        served = statuses[DRAINED]
        for event in disturb(manual, target, register, partition):
            wait_for(is_healthy, f"the recovery from {event}", timeout_s=3 * TIMEOUT_S)
            assert (gets_no_request(), statuses[DRAINED]) == (True, served), event
        manual.shell(disable.replace("--node h2", f"--node h2{option}"))
        wait_for(lambda: statuses[DRAINED] > served, "a request after the drain")


@pytest.fixture
def agent(tmp_path: Path, source: str) -> Iterator[AgentProcess]:
    """Yield the only agent of a cluster. It has the service `web`, without checks."""
    with ServerCluster(tmp_path, 1) as cluster, AgentProcess(cluster, "h1", sync_interval_s=1, source=source) as agent:
        cluster.bootstrap()
        agent.start()
        agent.register("web", port=80)
        yield agent


def wait_for_state(agent: AgentProcess, service: str, *, is_out: bool, after: object) -> None:
    """Wait until DNS and Fabio's rule agree with `is_out`. Fabio knows maintenance only by these ids."""
    check_id = f"_service_maintenance:{service}" if service else "_node_maintenance"

    def agrees() -> bool:
        critical = [check["CheckID"] for check in call(agent, "GET", "/v1/health/state/critical")]
        return (critical, bool(resolve(agent, "web.service.coord"))) == ([check_id] if is_out else [], not is_out)

    wait_for(agrees, f"the state after {after}")


@pytest.mark.parametrize("service", ["", "web"], ids=["host", "instance"])
def test_every_order_of_drain_and_local_maintenance(agent: AgentProcess, service: str) -> None:
    steps = [(kind, begins) for kind in ("drain", "local") for begins in (True, False)]
    with HttpClient(agent.http, timeout=TIMEOUT_S) as client:
        for order in permutations(steps):
            active = {}
            for number, (kind, begins) in enumerate([*order, ("drain", False), ("local", False)]):
                if kind == "local":
                    agent.ask(SetMaintenance(service, "deploying" if begins else None))
                else:
                    (client.drain if begins else client.end_drain)("h1", **({"service": service} if service else {}))
                active[kind] = begins
                assert bool(client.instances("web")) != any(active.values()), (order, number)
                wait_for_state(agent, service, is_out=any(active.values()), after=(order, number))


def test_job_of_the_guide_ends_only_its_own_drain(agent: AgentProcess) -> None:
    job = snippet("services.md", "Drain a host from anywhere", "set -e").replace("ssh h2 ./patch.sh", "echo patched")
    environment = os.environ | agent.cluster.environment
    with HttpClient(agent.http, timeout=TIMEOUT_S) as client:
        for is_drained in (True, False):
            if is_drained:
                client.drain("h1", reason="bad RAM")
            command = ["bash", "-c", job.replace("h2", "h1")]
            done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
            assert (done.returncode, "patched" in done.stdout) == ((1, False) if is_drained else (0, True)), done
            assert client.end_drain("h1", reason="bad RAM") == is_drained


def test_commands_on_the_drained_host_name_the_drain(agent: AgentProcess) -> None:
    def notes(line: str) -> str:
        done = coordctl(agent.cluster, *line.split(), agent=agent)
        assert done.returncode == 0, done
        return done.stderr

    agent.register("proxy", CheckSpec(alias="web"), port=81)
    assert "--service proxy --enable`" in notes("maint --node h1 --service web --enable")
    wait_for_state(agent, "web", is_out=True, after="the drain")
    assert resolve(agent, "proxy.service.coord")
    notes("maint --service web --enable")
    for line in (
        "maint",
        "services list web",
        "resolve web --trace",
        "maint --service web --disable",
        "services maintenance off web --wait 30s",
        "services restart web --min-healthy 0 --drain 0 --observe 0 -- true",
    ):
        assert "`coordctl maint --node h1 --service web --disable`" in notes(line), line
    agent.cluster.servers[0].kill()
    assert not notes("maint")
