"""Tests that DNS stays correct through a random sequence of everyday events on a host.

A healthy service is never missing, and a failed one disappears as soon as its check fails.
"""

import http.server
import os
import random
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import dns.exception
import dns.message
import dns.query
import dns.rcode
import pytest

from coordd.errors import RequestError
from coordd.messages.command import ServiceDefinition
from coordd.messages.local import CheckSpec, RegisterService
from coordd_agent.services.persistence import RESULTS_FILE
from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster
from tests.support.mounts import with_name_server
from tests.support.small_disk import BALLAST, fill, small_disk
from tests.support.waiting import TIMEOUT_S, wait_for

HOURS = 24
INTERVAL_MS = 200
NAME_SERVER = "127.0.53.2"
"""A loopback address that no other test uses."""
RESOLVER_OPTIONS = "options timeout:30 attempts:5\n"
"""Makes an unanswered lookup outlast every timeout of this test."""


class HealthEndpoints:
    """An HTTP server whose paths return 200 unless they are in `failing`."""

    def __init__(self) -> None:
        self.failing: set[str] = set()
        endpoints = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.send_response(500 if self.path in endpoints.failing else 200)
                self.end_headers()

            def log_message(self, *_: object) -> None:
                pass

        self._server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        threading.Thread(target=self._server.serve_forever, daemon=True).start()

    def check(self, path: str) -> CheckSpec:
        url = f"http://127.0.0.1:{self._server.server_address[1]}{path}"
        return CheckSpec(http=url, interval_ms=INTERVAL_MS, timeout_ms=60_000)

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()


def addresses(agent: AgentProcess, service: str) -> set[str] | None:
    """Return the addresses in DNS, or None if there is no valid response, as while the agent starts."""
    query = dns.message.make_query(f"{service}.service.coord", "A")
    try:
        reply = dns.query.udp(query, "127.0.0.1", port=agent.dns_port, timeout=0.5)
    except OSError, dns.exception.DNSException:
        return None
    if reply.rcode() not in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
        return None
    return {str(record) for part in reply.answer for record in part}


def results_are_kept(agent: AgentProcess) -> bool:
    file = agent.data / RESULTS_FILE
    return file.exists() and file.read_text().count("passing") == 2


@contextmanager
def watched(agent: AgentProcess, service: str) -> Iterator[list[float]]:
    """Query DNS during the block, and collect the times at which the service was missing."""
    missing: list[float] = []
    over = threading.Event()

    def watch() -> None:
        while not over.wait(0.02):
            if addresses(agent, service) == set():
                missing.append(time.monotonic())

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield missing
    finally:
        over.set()
        thread.join()


class HostEvents:
    def __init__(
        self, agent: AgentProcess, endpoints: HealthEndpoints, silent_name_server: socket.socket, rng: random.Random
    ) -> None:
        self.agent, self.endpoints, self.silent_name_server, self.rng = agent, endpoints, silent_name_server, rng
        self.server = agent.cluster.servers[0]
        self.hours: list[Callable[[], None]] = [
            self.rotate_logs,
            self.reload_twice,
            self.restart,
            self.crash,
            self.edit_files,
            self.fill_disk,
            self.change_address,
            self.change_check,
            self.restart_server,
            self.one_service_fails,
            self.look_up_names,
        ]

    def rotate_logs(self) -> None:
        log = self.agent.directory / "log"
        if log.exists():  # only the next start recreates it
            log.rename(self.agent.directory / f"log.{time.monotonic_ns()}")
        self.agent.reload()

    def reload_twice(self) -> None:
        self.agent.reload()
        self.agent.reload()

    def restart(self) -> None:
        assert self.agent.stop() == 0
        self.agent.start()

    def crash(self) -> None:
        self.agent.kill()
        self.agent.start()

    def edit_files(self) -> None:
        """Leave an editor's swap file and a half-written file."""
        (self.agent.services_dir / ".web.toml.swp").write_bytes(os.urandom(64))
        (self.agent.services_dir / "half.toml").write_text('[[services]]\nname = "ha')
        self.agent.reload()

    def fill_disk(self) -> None:
        service = RegisterService(ServiceDefinition(f"new{self.rng.random()}", "new"))

        def refused() -> bool:
            """Fill the disk again, since a file that the agent replaces frees some space."""
            fill(self.agent.data)
            try:
                self.agent.ask(service)
            except RequestError as error:
                return "is full" in error.text
            return False

        wait_for(refused, "a refusal because the disk is full")
        (self.agent.data / BALLAST).unlink()

    def change_address(self) -> None:
        self.agent.address = f"10.0.0.{self.rng.randrange(1, 255)}"
        self.agent.configure()
        self.restart()
        wait_for(lambda: addresses(self.agent, "web") == {self.agent.address}, "the new address in DNS")

    def change_check(self) -> None:
        self.agent.register("web", self.endpoints.check(f"/web?{self.rng.random()}"))

    def restart_server(self) -> None:
        self.server.stop()
        self.server.start()
        self.agent.cluster.leader()

    def one_service_fails(self) -> None:
        wait_for(lambda: addresses(self.agent, "frail"), "the frail service")
        self.endpoints.failing.add("/frail")
        wait_for(lambda: addresses(self.agent, "frail") == set(), "it to leave DNS")
        self.endpoints.failing.clear()
        wait_for(lambda: addresses(self.agent, "frail"), "it to come back")

    def look_up_names(self) -> None:
        """Add checks whose name lookups hang from now on, which must not delay the other checks."""
        name = f"n{self.rng.randrange(1 << 32)}"
        urls = [f"http://{name}.host{n}.example/" for n in range(8)]
        self.agent.register("named", *(CheckSpec(http=url, interval_ms=INTERVAL_MS, timeout_ms=60_000) for url in urls))
        while name.encode() not in self.silent_name_server.recv(512):
            pass
        self.one_service_fails()


@pytest.mark.needs("mounts")
def test_dns_stays_correct_through_everyday_host_events(tmp_path: Path) -> None:
    seed = random.getrandbits(32)
    endpoints = HealthEndpoints()
    with ServerCluster(tmp_path / "cluster", 1) as cluster:
        cluster.bootstrap()
        # Changes must reach the catalog without the periodic anti-entropy.
        agent = AgentProcess(cluster, "h1", address="10.0.0.1", sync_interval_s=3600)
        agent.wrapper = with_name_server(NAME_SERVER, tmp_path / "resolv.conf")
        with (tmp_path / "resolv.conf").open("a") as resolv_conf:
            resolv_conf.write(RESOLVER_OPTIONS)
        with small_disk(agent.data, 1), socket.socket(type=socket.SOCK_DGRAM) as silent_name_server:
            silent_name_server.bind((NAME_SERVER, 53))
            silent_name_server.settimeout(TIMEOUT_S)
            try:
                agent.start()
                agent.register("web", endpoints.check("/web"))
                agent.register("frail", endpoints.check("/frail"))
                wait_for(lambda: addresses(agent, "web") == {"10.0.0.1"}, "the service in DNS")
                wait_for(lambda: results_are_kept(agent), "the check results to be saved")
                day = HostEvents(agent, endpoints, silent_name_server, random.Random(seed))
                order = day.hours + day.rng.choices(day.hours, k=HOURS - len(day.hours))
                day.rng.shuffle(order)
                for number, event in enumerate(order):
                    with watched(agent, "web") as missing:
                        event()
                        time.sleep(0.3)
                    assert not missing, f"web was missing in hour {number}: {event.__name__}, seed {seed}"
            finally:
                agent.kill()
                endpoints.close()
