"""A cluster of real `coordd` processes on loopback, for tests and benchmarks.

    with ServerCluster(folder) as cluster:
        cluster.bootstrap()
        with cluster.client() as client: ...

Ports are the cluster's own, keys are thrown away, processes are ended by their pid.
"""

import contextlib
import os
import sys
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import zmq

from coordd.client import Client
from coordd.errors import (
    BusyError,
    ConflictError,
    NoLeaderError,
    NotFoundError,
    NotLeaderError,
    OutcomeUnknownError,
    TimedOutError,
)
from coordd.messages.client import (
    PROTOCOL_VERSION,
    Body,
    BootstrapRequest,
    Info,
    InfoRequest,
    Ok,
    ReplyBody,
    Request,
    ServerInfo,
    Servers,
    ServersRequest,
)
from coordd.messages.codec import decode_reply, encode_request
from coordd.processes.children import clean_environment, hold_port
from coordd.testing.programs import LocalProgram, LocalServer
from coordd.transport.security import generate, secure_client
from coordd.transport.sockets import Context, Socket, close_context, endpoint, open_context, open_socket, writable
from tests.e2e.launchers import python_launcher
from tests.support import waiting
from tests.support.waiting import TIMEOUT_S

FOR_NOW = (BusyError, NoLeaderError, NotLeaderError, OutcomeUnknownError, TimedOutError)
"""What a test that waits for something else gets over: on a busy machine there may be an election at any time."""

PATIENCE = TIMEOUT_S


def wait_for(condition: Callable[[], Any], what: str, timeout_s: float = TIMEOUT_S) -> Any:
    return waiting.wait_for(condition, what, timeout_s=timeout_s)


def await_log(process: LocalProgram, *strings: str) -> None:
    """A running process writes its log in a thread of its own, some time after what it tells of."""
    for text in strings:
        wait_for(lambda text=text: text in process.log, f"{process.name} to log {text!r}")  # type: ignore[misc]


class ServerProcess(LocalServer):
    """With settings that a test writes, and a process that is ready sooner."""

    def __init__(self, directory: Path, name: str, raft_port: int, client_port: int) -> None:
        super().__init__(directory, name, (raft_port, client_port))
        self.environment: dict[str, str] = {}
        """For its process, beside what this one has."""
        self.error_output: int | None = None
        """A descriptor for its standard error, in place of its log file."""

    def start(self, preload: list[str] | None = None) -> None:  # type: ignore[override]
        """`preload`: Python statements of a test to run in the server's process first. Its modules may be loaded already."""
        assert not self.running, f"{self.name} runs already"
        self.launcher = python_launcher(
            os.environ | self.environment,
            preload=preload or (),
            source=self.environment.get("PYTHONPATH", ""),
            stderr=self.error_output,
            fork="PYTEST_CURRENT_TEST" in os.environ,  # benchmarks start servers as users do
            json_log=False,
        )
        super().start()

    def signal(self, number: int) -> None:
        self.process.send_signal(number)


class ServerCluster:
    """Some servers that found one cluster, and servers that join it later."""

    name = "test"

    def __init__(self, directory: Path, count: int = 3, extra: str = "") -> None:
        """`extra`: TOML for every server's configuration, such as "[raft]\\nelection_ms = 500"."""
        self.directory = directory
        self.settings = tomllib.loads(extra)
        self.settings.setdefault("storage", {}).setdefault(
            "reserve_mib", 1
        )  # files of many clusters are kept for a while
        self._held = contextlib.ExitStack()
        ports = self.new_ports(2 * count)
        self.servers = [
            ServerProcess(directory / f"s{n}", f"s{n}", ports[2 * n - 2], ports[2 * n - 1]) for n in range(1, count + 1)
        ]
        self.configure()

    def new_ports(self, count: int) -> list[int]:
        """Nobody else gets them while the cluster lives."""
        return [hold_port(self._held) for _ in range(count)]

    def configure(self, **more: Any) -> None:
        """Write every server's file. `more`: settings beside those given at construction."""
        for server in self.servers:
            server.configure(self.name, {"servers": self.entries} | self.settings | more)

    @property
    def entries(self) -> list[dict[str, str]]:
        return [server.entry for server in self.servers]

    def __enter__(self) -> "ServerCluster":
        return self

    def __exit__(self, *exception: object) -> None:
        for server in self.servers:
            if server.running:
                server.kill()
        self._held.close()
        if exception[0] is not None:
            for server in self.servers:
                print(f"--- log of {server.name}, its end ---\n{server.log[-4000:]}", file=sys.stderr)

    def start(self, **options: Any) -> None:
        for server in self.servers:
            server.start(**options)

    def bootstrap(self, **options: Any) -> None:
        """Start everything and found the cluster on the first server. Afterwards all have heard of it."""
        self.start(**options)
        with self.client(only=self.servers[0]) as client:
            client.request(BootstrapRequest(), timeout=TIMEOUT_S)
        self.leader()
        wait_for(lambda: all((self.info(each) or {}).get("cluster_id") for each in self.servers), "all to hear of it")

    def join(self, name: str) -> ServerProcess:
        """A new server, configured to join and started; `add-peer` is still to come."""
        server = ServerProcess(self.directory / name, name, *self.new_ports(2))
        member = self.servers[0]
        join = {"address": member.client_address, "public_key": member.public_key}
        server.configure(self.name, {"join": join} | self.settings)
        self.servers.append(server)
        server.start()
        return server

    def client(self, only: ServerProcess | None = None, timeout: float = TIMEOUT_S, token: str = "") -> Client:
        """`timeout`: less only where a request is to fail."""
        return Client([one.address for one in ([only] if only else self.servers)], timeout=timeout, token=token)

    def info(self, server: ServerProcess, token: str = "", timeout: float = 2.0) -> dict[str, Any] | None:
        """The server's own figures; None while it does not answer."""
        answer = ask_once(server, InfoRequest(), token, timeout)
        return dict(answer.figures) if isinstance(answer, Info) else None

    def leader(self, token: str = "") -> ServerProcess:
        """Wait until one leads, and say which."""

        def found() -> ServerProcess | None:
            for server in self.servers:
                if server.running and (metrics := self.info(server, token)) and metrics["role"] == "leader":
                    return server
            return None

        return wait_for(found, "a leader")

    @property
    def environment(self) -> dict[str, str]:
        """For programs that find the cluster by themselves."""
        servers = ",".join(server.address for server in self.servers)
        return clean_environment(
            self.directory, COORD_SERVERS=servers, COORD_TIMEOUT_S=f"{TIMEOUT_S:g}", PYTHONUNBUFFERED="1"
        )

    def followers(self) -> list[ServerProcess]:
        """The running servers that do not lead."""
        leader = self.leader()
        return [server for server in self.servers if server.running and server is not leader]

    def named(self, name: str) -> ServerProcess:
        return next(server for server in self.servers if server.name == name)

    def operate(self, body: Body, token: str = "") -> Ok:
        """An operator's request, begun again when an election came between: then it may have been done already."""
        begun_again = False

        def attempt() -> Ok | None:
            nonlocal begun_again
            with self.client(token=token) as client:
                try:
                    answer = client.request(body, timeout=10.0)
                except FOR_NOW:
                    begun_again = True
                    return None
                except ConflictError as error:
                    if "healthy voters" in str(error) or "has not said hello" in str(error):
                        return None  # a leader that was just elected has not heard everybody yet, nor a server that just starts
                    if begun_again:
                        return Ok(0, str(error))
                    raise
                except NotFoundError as error:
                    if begun_again:
                        return Ok(0, error.text)
                    raise
            assert isinstance(answer, Ok)
            return answer

        return wait_for(attempt, f"an answer to {body}")

    def members(self) -> dict[str, ServerInfo]:
        """Name → member, as the cluster's present leader tells it."""
        with self.client(only=self.leader()) as client:
            answer = client.request(ServersRequest())
        assert isinstance(answer, Servers)
        return {member.id.partition("#")[0]: member for member in answer.servers}

    def whole(self) -> ServerProcess:
        """Wait until every server has applied what is committed now, also while clients write; the leader."""

        def attempt() -> ServerProcess | None:
            leader = self.leader()
            metrics = self.info(leader)
            if metrics is None or metrics["role"] != "leader":
                return None
            for server in self.servers:
                others = self.info(server)
                if others is None or others["applied_index"] < metrics["commit_index"]:
                    return None
            return leader

        return wait_for(attempt, "a whole cluster")

    def converged(self, token: str = "") -> list[dict[str, Any]]:
        """Wait until all running servers have applied the same index, and give their figures."""

        def equal() -> list[dict[str, Any]] | None:
            metrics = [self.info(server, token) for server in self.servers if server.running]
            known = [each for each in metrics if each is not None]
            if len(known) < len(metrics) or len({(each["applied_index"], each["last_index"]) for each in known}) != 1:
                return None
            return known

        return wait_for(equal, "all servers at the same index")


def open_dealer(context: Context, server: LocalServer, queue: int, address: str = "") -> Socket:
    """`address`: another one that leads to the server."""
    dealer = open_socket(context, zmq.DEALER, queue=queue)
    secure_client(dealer, server.public_key, generate())
    dealer.connect(endpoint(dealer, address or server.client_address))
    return dealer


def ask_once(server: LocalServer, body: Body, token: str, timeout: float) -> ReplyBody | None:
    """None if no answer comes in time, or the server ends. Takes half the processor time of a `Client`, which has a thread and
    asks for servers."""
    context = open_context()
    try:
        dealer = open_dealer(context, server, queue=1)
        milliseconds = int(timeout * 1000)
        if not dealer.poll(milliseconds, zmq.POLLOUT):
            return None
        dealer.send(encode_request(Request(PROTOCOL_VERSION, 1, token, milliseconds, body)), zmq.NOBLOCK)
        return decode_reply(dealer.recv()).body if dealer.poll(milliseconds) else None
    except zmq.Again:  # the connection was lost between two lines
        return None
    finally:
        close_context(context)


class Straight:
    """A connection to one server and no other, without a client's cleverness: each answer as it comes.

    What it sends to a stopped server waits there until the server goes on.
    """

    def __init__(self, server: LocalServer, address: str = "") -> None:
        self._context = open_context()
        self._dealer = open_dealer(self._context, server, queue=1000, address=address)
        self._last = 0
        wait_for(lambda: writable(self._dealer) or not server.running, f"a connection to {server.name}")

    def __enter__(self) -> "Straight":
        return self

    def __exit__(self, *exception: object) -> None:
        close_context(self._context)

    def send(self, body: Body, budget: float = TIMEOUT_S) -> int:
        """The request's number."""
        self._last += 1
        frame = encode_request(Request(PROTOCOL_VERSION, self._last, "", int(budget * 1000), body))
        self._dealer.send(frame, zmq.NOBLOCK)
        return self._last

    def answers(self, count: int, given_up: Callable[[], bool] = lambda: False) -> dict[int, ReplyBody]:
        """Wait for so many, by number; for less only if given up."""
        found: dict[int, ReplyBody] = {}

        def complete() -> bool:
            while self._dealer.poll(0):
                reply = decode_reply(self._dealer.recv())
                found[reply.id] = reply.body
            return len(found) >= count or given_up()

        wait_for(complete, f"{count} answers")
        return found

    def ask(self, body: Body, budget: float = TIMEOUT_S) -> ReplyBody:
        number = self.send(body, budget)
        return self.answers(1)[number]
