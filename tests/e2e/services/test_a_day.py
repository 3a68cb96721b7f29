"""A day of an ordinary host in a minute: each hour something happens to its agent, and DNS goes on telling the truth.

A healthy service is never missing, and a dead one is out as soon as its check has failed. `COORDD_DAY_SEED` repeats a day.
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
from tests.e2e.agents import AgentProcess
from tests.e2e.cluster import ServerCluster
from tests.support.mounts import ask_names_at
from tests.support.small_disk import BALLAST, fill, small_disk
from tests.support.waiting import wait_for

HOURS = 24
INTERVAL_MS = 200
PATIENT = "[clients]\nbeat_timeout_ms = 600000\n"
"""On a busy machine an agent may take longer to start than a host may usually be silent."""
NAME_SERVER = "127.0.53.2"
"""An address of loopback alone that nobody else uses."""
LOOK_UPS = "options timeout:30 attempts:5\n"
"""Of resolv.conf: one that is not answered takes longer than anything that is waited for here."""


class Pages:
    """One page for each service; it is well unless its path is in `sick`."""

    def __init__(self) -> None:
        self.sick: set[str] = set()
        pages = self

        class Page(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.send_response(500 if self.path in pages.sick else 200)
                self.end_headers()

            def log_message(self, *_: object) -> None:
                pass

        self._server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Page)
        threading.Thread(target=self._server.serve_forever, daemon=True).start()

    def check(self, path: str) -> CheckSpec:
        url = f"http://127.0.0.1:{self._server.server_address[1]}{path}"
        return CheckSpec(http=url, interval_ms=INTERVAL_MS, timeout_ms=60_000)

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()


def addresses(agent: AgentProcess, service: str) -> set[str] | None:
    """What DNS says; None: no answer, as while the agent starts."""
    query = dns.message.make_query(f"{service}.service.coord", "A")
    try:
        reply = dns.query.udp(query, "127.0.0.1", port=agent.dns_port, timeout=0.5)
    except (OSError, dns.exception.DNSException):
        return None
    if reply.rcode() not in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
        return None
    return {str(record) for part in reply.answer for record in part}


def results_are_kept(agent: AgentProcess) -> bool:
    file = agent.data / RESULTS_FILE
    return file.exists() and file.read_text().count("passing") == 2


@contextmanager
def watched(agent: AgentProcess, service: str) -> Iterator[list[float]]:
    """Times at which DNS said that the service is missing."""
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


class Day:
    def __init__(
        self, agent: AgentProcess, pages: Pages, silent_name_server: socket.socket, rng: random.Random
    ) -> None:
        self.agent, self.pages, self.silent_name_server, self.rng = agent, pages, silent_name_server, rng
        self.server = agent.cluster.servers[0]
        self.hours: list[Callable[[], None]] = [
            self.rotate_logs,
            self.reload_twice,
            self.restart,
            self.crash,
            self.edit_files,
            self.fill_disk,
            self.move,
            self.change_check,
            self.restart_server,
            self.one_service_fails,
            self.look_up_names,
        ]

    def rotate_logs(self) -> None:
        log = self.agent.directory / "log"
        if log.exists():  # it begins anew with the next start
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
        """An editor leaves its draft, and somebody saves half a file."""
        (self.agent.services_dir / ".web.toml.swp").write_bytes(os.urandom(64))
        (self.agent.services_dir / "half.toml").write_text('[[services]]\nname = "ha')
        self.agent.reload()

    def fill_disk(self) -> None:
        service = RegisterService(ServiceDefinition(f"new{self.rng.random()}", "new"))

        def refused() -> bool:
            """A file that the agent is just writing frees space when it takes the place of the one before."""
            fill(self.agent.data)
            try:
                self.agent.ask(service)
            except RequestError as error:
                return "is full" in error.text
            return False

        wait_for(refused, "a refusal for want of space")
        (self.agent.data / BALLAST).unlink()

    def move(self) -> None:
        """The host has another address."""
        self.agent.address = f"10.0.0.{self.rng.randrange(1, 255)}"
        self.agent.configure()
        self.restart()
        wait_for(lambda: addresses(self.agent, "web") == {self.agent.address}, "the new address in DNS")

    def change_check(self) -> None:
        self.agent.register("web", self.pages.check(f"/web?{self.rng.random()}"))

    def restart_server(self) -> None:
        self.server.stop()
        self.server.start()
        self.agent.cluster.leader()

    def one_service_fails(self) -> None:
        wait_for(lambda: addresses(self.agent, "frail"), "the frail service")
        self.pages.sick.add("/frail")
        wait_for(lambda: addresses(self.agent, "frail") == set(), "it to leave DNS")
        self.pages.sick.clear()
        wait_for(lambda: addresses(self.agent, "frail"), "it to come back")

    def look_up_names(self) -> None:
        """The name server says nothing, for the rest of the day. That is no reason to notice later that a service fails."""
        name = f"n{self.rng.randrange(1 << 32)}"
        urls = [f"http://{name}.host{n}.example/" for n in range(8)]
        self.agent.register("named", *(CheckSpec(http=url, interval_ms=INTERVAL_MS, timeout_ms=60_000) for url in urls))
        while name.encode() not in self.silent_name_server.recv(512):
            pass
        self.one_service_fails()


@pytest.mark.needs("mounts")
def test_a_day_of_an_ordinary_host(tmp_path: Path) -> None:
    seed = int(os.environ.get("COORDD_DAY_SEED", random.randrange(1 << 32)))
    print(f"COORDD_DAY_SEED={seed}")  # shown when the test fails
    pages = Pages()
    with ServerCluster(tmp_path / "cluster", 1, PATIENT) as cluster:
        cluster.bootstrap()
        # What is news must reach the catalog at once, not with the next comparison.
        agent = AgentProcess(cluster, "h1", address="10.0.0.1", compare_s=3600)
        agent.wrapper = ask_names_at(NAME_SERVER, tmp_path / "resolv.conf")
        with (tmp_path / "resolv.conf").open("a") as resolv_conf:
            resolv_conf.write(LOOK_UPS)
        with small_disk(agent.data, 1), socket.socket(type=socket.SOCK_DGRAM) as silent_name_server:
            silent_name_server.bind((NAME_SERVER, 53))
            silent_name_server.settimeout(60)
            try:
                agent.start()
                agent.register("web", pages.check("/web"))
                agent.register("frail", pages.check("/frail"))
                wait_for(lambda: addresses(agent, "web") == {"10.0.0.1"}, "the service in DNS")
                wait_for(lambda: results_are_kept(agent), "results that outlive a crash: they are saved once a second")
                day = Day(agent, pages, silent_name_server, random.Random(seed))
                order = day.hours + day.rng.choices(day.hours, k=HOURS - len(day.hours))
                day.rng.shuffle(order)
                for number, event in enumerate(order):
                    with watched(agent, "web") as missing:
                        event()
                        time.sleep(0.3)
                    assert not missing, f"web was missing in hour {number}: {event.__name__}, seed {seed}"
            finally:
                agent.kill()
                pages.close()
