"""The transport for httpx and the HTTP check of `Service`, with real processes and a restricted token."""

import asyncio
import select
import socket
import ssl
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import httpx
import httpx2
import pytest

from coordd.client import HttpClient, Service, ServiceHealth, connect, connect_async
from coordd.client.httpx import AsyncTransport, Transport
from coordd.errors import DeniedError
from coordd.messages.command import AclPutPolicy
from coordd.testing.programs import clean_environment
from tests.e2e.clients import http_instance
from tests.e2e.clients.deployment import PREFIX, Deployment, deploy
from tests.support import fork_server
from tests.support.certificates import issue
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = pytest.mark.xdist_group("transport")

WITHOUT_HTTPX = """
import sys
sys.modules["httpx"] = sys.modules["httpx2"] = None
from coordd.client import *
import coordd.client.httpx
"""
WITH_ONE_LIBRARY = """
import sys
sys.modules[sys.argv[1]] = None
httpx = __import__(sys.argv[2])
from coordd.client import connect
from coordd.client.httpx import Transport

with connect(timeout=60) as client, httpx.Client(mounts={"all://*.coord": Transport(client)}, timeout=60) as http:
    http.get(sys.argv[3]).raise_for_status()
    try:
        http.get("http://absent.coord")
    except httpx.ConnectError as error:
        print(error)
"""
FORKING = """
import os, sys, httpx
from coordd.client import connect
from coordd.client.httpx import Transport

with connect(timeout=60) as client, httpx.Client(transport=Transport(client, services=sys.argv[3:]), timeout=60) as http:
    def connection(name):
        return http.get(f"http://{name}.service.coord").headers["Client-Port"]

    parents = connection(sys.argv[1])
    if os.fork() == 0:
        assert connection(sys.argv[1]) != parents
        connection(sys.argv[2])
        http.close()
        os._exit(0)
    assert os.wait()[1] == 0
    assert connection(sys.argv[1]) == parents
"""


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    with deploy(tmp_path_factory.mktemp("transport")) as running:
        yield running


@pytest.fixture
def client(deployment: Deployment) -> Iterator[HttpClient]:
    with HttpClient(deployment.agent.http, token_file=deployment.token_file, timeout=TIMEOUT_S) as client:
        yield client


def environment(deployment: Deployment, *, over_http: bool = True) -> dict[str, str]:
    agent = deployment.agent
    address = {"COORD_HTTP": agent.http} if over_http else {"COORD_AGENT": f"ipc://{agent.socket}"}
    return clean_environment(deployment.cluster.directory) | address | {"COORD_TOKEN_FILE": str(deployment.token_file)}


class Tunnel(BaseHTTPRequestHandler):
    """An HTTP proxy for CONNECT."""

    def do_CONNECT(self) -> None:
        with socket.create_connection(("127.0.0.1", int(self.path.removeprefix("127.0.0.1:")))) as upstream:
            self.send_response(200)
            self.end_headers()
            peers = {upstream: self.connection, self.connection: upstream}
            with suppress(OSError):
                while data := (source := select.select(list(peers), [], [])[0][0]).recv(65536):
                    peers[source].sendall(data)


@contextmanager
def serve(
    host: str = "127.0.0.1",
    port: int = 0,
    tls: ssl.SSLContext | None = None,
    handler: type[BaseHTTPRequestHandler] = http_instance.Handler,
) -> Iterator[int]:
    with ThreadingHTTPServer((host, port), handler) as server:
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


def test_missing_httpx_names_the_extra() -> None:
    result = subprocess.run([sys.executable, "-c", WITHOUT_HTTPX], capture_output=True, text=True)
    assert "coordd.client.httpx needs the package httpx or httpx2: install coordd[httpx] or" in result.stderr


@pytest.mark.parametrize(("missing", "used"), [("httpx", "httpx2"), ("httpx2", "httpx")])
def test_one_library_is_enough(deployment: Deployment, client: HttpClient, missing: str, used: str) -> None:
    with serve() as port, Service(client, name := f"{PREFIX}only-{used}", port=port, ttl=3600):
        command = [sys.executable, "-c", WITH_ONE_LIBRARY, missing, used, f"http://{name}.service.coord"]
        result = subprocess.run(command, env=environment(deployment), capture_output=True, text=True)
    assert result.stdout.startswith("can't look up absent.coord"), result.stderr


def test_wrapped_transport_of_the_other_library_is_refused(client: HttpClient) -> None:
    with (
        httpx2.Client(transport=Transport(client, transport=httpx.HTTPTransport())) as http,
        pytest.raises(TypeError, match="transport must be from httpx2"),
    ):
        http.get("http://stock.service.coord")


@pytest.mark.parametrize("services", [[], ["stock"]])
def test_first_request_without_an_agent_names_the_cause(services: list[str]) -> None:
    with (
        HttpClient(f"http://127.0.0.1:{own_ports(1)[0]}") as client,
        httpx.Client(transport=Transport(client, services=services), timeout=2) as http,
        pytest.raises(httpx.ConnectTimeout, match=r"^can't look up stock.service.coord: .*agent"),
    ):
        http.get("http://stock.service.coord")


@pytest.mark.parametrize("has_proxy", [False, True])
@pytest.mark.parametrize("httpx", [httpx, httpx2], ids=lambda library: library.__name__)
def test_tls_verifies_the_name_even_on_an_open_connection(
    client: HttpClient, tmp_path: Path, has_proxy: bool, httpx: Any
) -> None:
    certified, other = f"{PREFIX}certified", f"{PREFIX}other"
    authority = issue(tmp_path / "ca.pem", None)
    certificate = issue(tmp_path / "server.pem", authority, f"{certified}.service.coord")
    server_tls, client_tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    server_tls.load_cert_chain(certificate, certificate.with_suffix(".key"))
    client_tls.load_verify_locations(authority)
    with (
        serve(handler=Tunnel) as proxy_port,
        serve(tls=server_tls) as port,
        Service(client, certified, port=port, ttl=3600),
        Service(client, other, port=port, ttl=3600),
        httpx.HTTPTransport(verify=client_tls, proxy=f"http://127.0.0.1:{proxy_port}" if has_proxy else None) as pool,
        httpx.Client(transport=Transport(client, transport=pool), timeout=TIMEOUT_S) as http,
    ):
        events: dict[str, object] = {}
        response = http.get(f"https://{certified}.service.coord", extensions={"trace": events.__setitem__})
        connection = response.headers["Client-Port"]
        assert "http11.send_request_headers.started" in events
        for host in (f"{other}.service.coord", f"127.0.0.1:{port}"):
            with pytest.raises(httpx.ConnectError, match="CERTIFICATE_VERIFY_FAILED"):
                http.get(f"https://{host}")
        assert http.get(f"https://{certified}.service.coord.").headers["Client-Port"] == connection


def test_denial_differs_from_a_service_without_instances(client: HttpClient) -> None:
    with httpx.Client(transport=Transport(client), timeout=TIMEOUT_S) as http:
        with pytest.raises(httpx.ConnectError, match=r"^no healthy instance"):
            http.get(f"http://{PREFIX}absent.service.coord")
        with pytest.raises(httpx.ConnectError, match=r"^can't look up") as raised:
            http.get("http://secret.service.coord")
        assert isinstance(raised.value.__cause__, DeniedError)


@pytest.mark.parametrize("over_http", [True, False])
@pytest.mark.parametrize("are_listed", [False, True])
def test_forked_child_has_its_own_connections_and_caches(
    deployment: Deployment, client: HttpClient, over_http: bool, are_listed: bool
) -> None:
    names = [f"{PREFIX}before-{over_http}", f"{PREFIX}after-{over_http}"]
    with (
        serve() as port,
        Service(client, names[0], port=port, ttl=3600),
        Service(client, names[1], port=port, ttl=3600),
    ):
        command = [sys.executable, "-c", FORKING, *names, *(names if are_listed else ())]
        subprocess.run(command, env=environment(deployment, over_http=over_http), check=True, timeout=2 * TIMEOUT_S)


@pytest.mark.extended
@pytest.mark.parametrize("over_http", [True, False])
@pytest.mark.parametrize("kind", ["agent", pytest.param("released_agent", marks=pytest.mark.needs("history"))])
def test_server_on_the_wrong_address_stays_out_of_dns(deployment: Deployment, kind: str, over_http: bool) -> None:
    """The token may write the service, and may not read the node whose address the check needs."""

    def check_says(text: str) -> bool:
        entries = deployment.admin.read(ServiceHealth(name)).value.entries
        return any(text in info.check.output.lower() for entry in entries for info in entry.checks)

    name, agent, (port,) = f"{kind}-{over_http}", getattr(deployment, kind), own_ports(1)
    address = {"COORD_HTTP": agent.http} if over_http else {"COORD_AGENT": f"ipc://{agent.socket}"}
    deployment.admin.write(AclPutPolicy(name, f'{{"service": {{"{name}": "write"}}}}'))
    (token_file := deployment.cluster.directory / name).write_text(deployment.create_token(name))
    with (
        connect(address | {"COORD_TOKEN_FILE": str(token_file)}, timeout=TIMEOUT_S) as client,
        serve("127.0.0.2", port),
        Service(client, name, port=port, http="/health", ttl=3600),
    ):
        wait_for(lambda: check_says("connect"), "a failed check")
        assert not deployment.admin.instances(name)
        with serve("127.0.0.1", port):
            wait_for(lambda: deployment.admin.instances(name), "the instance")
        wait_for(lambda: not deployment.admin.instances(name), "the end of the instance")


class Load:
    """Sends GETs from two threads and from asyncio, over HTTP and the agent's socket, and counts them by port."""

    def __init__(self, deployment: Deployment, url: str, stack: ExitStack) -> None:
        self._url, self._stopped = url, threading.Event()
        self._counts = [Counter[int]() for _ in range(3)]
        client = stack.enter_context(connect(environment(deployment)))
        http = stack.enter_context(httpx.Client(transport=Transport(client), timeout=TIMEOUT_S))
        pool = stack.enter_context(ThreadPoolExecutor())
        stack.callback(self._stopped.set)
        self._senders = [pool.submit(self._send, http, counts) for counts in self._counts[:2]]
        at_socket = environment(deployment, over_http=False)
        self._senders.append(pool.submit(asyncio.run, self._send_async(at_socket, self._counts[2])))

    def _send(self, http: httpx.Client, counts: Counter[int]) -> None:
        while not self._stopped.wait(0.005):
            counts[int(http.get(self._url).text)] += 1

    async def _send_async(self, settings: dict[str, str], counts: Counter[int]) -> None:
        async with (
            connect_async(settings) as client,
            httpx.AsyncClient(transport=AsyncTransport(client), timeout=TIMEOUT_S) as http,
        ):
            while not self._stopped.is_set():
                counts[int((await http.get(self._url)).text)] += 1
                await asyncio.sleep(0.005)

    def wait_for_responses(self, ports: list[int]) -> None:
        """Wait until each sender has further responses from each port. Raises: the error of a failed GET."""
        before = [counts.copy() for counts in self._counts]

        def has_responses() -> bool:
            for sender in self._senders:
                if sender.done():
                    sender.result()
            return all(
                new[port] > old[port] + 20 for old, new in zip(before, self._counts, strict=True) for port in ports
            )

        wait_for(has_responses, f"responses from {ports}")


@pytest.mark.extended
def test_no_get_fails_through_a_restart_a_kill_and_an_outage_of_the_agent(
    deployment: Deployment, tmp_path: Path
) -> None:
    name, ports, settings = f"{PREFIX}stock", list(own_ports(3)), environment(deployment)
    with ExitStack() as stack:

        def start(port: int) -> subprocess.Popen[bytes]:
            process = stack.enter_context(
                subprocess.Popen([sys.executable, http_instance.__file__, name, str(port)], env=settings)
            )
            stack.callback(process.kill)
            return process

        instances = [start(port) for port in ports]
        wait_for(lambda: len(deployment.admin.instances(name)) == 3, "three instances")
        load = Load(deployment, f"http://{name}.service.coord/items", stack)
        load.wait_for_responses(ports)

        asked, done = tmp_path / "asked", tmp_path / "done"
        command = ["sh", "-c", 'touch "$0"; until [ -e "$1" ]; do sleep 0.1; done', str(asked), str(done)]
        arguments = [
            "services",
            "restart",
            f"{name}-{ports[0]}",
            "--drain",
            "0",
            "--observe",
            "0",
            "--within",
            "30s",
            "--",
            *command,
        ]
        pool = stack.enter_context(ThreadPoolExecutor())
        stack.callback(done.touch)
        restart = pool.submit(
            fork_server.run, "coordctl", arguments, environment(deployment, over_http=False), timeout=2 * TIMEOUT_S
        )
        wait_for(lambda: asked.exists() or restart.done(), "the restart's command")
        instances[0].kill()
        instances[0].wait()
        start(ports[0])
        done.touch()
        assert restart.result().returncode == 0, restart.result().stderr
        load.wait_for_responses(ports)

        instances[1].kill()
        load.wait_for_responses([ports[0], ports[2]])
        wait_for(lambda: len(deployment.admin.instances(name)) == 2, "the failed check")

        deployment.agent.kill()
        try:
            load.wait_for_responses([ports[0], ports[2]])
            instances[2].kill()
            load.wait_for_responses(ports[:1])
        finally:
            deployment.agent.start()
        start(ports[1])
        load.wait_for_responses(ports[:2])
