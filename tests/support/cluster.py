"""A cluster of real `coordd` processes on loopback, for tests and benchmarks.

    with ServerCluster(directory) as cluster:
        cluster.bootstrap()
        with cluster.client() as client: ...

Like `coordd.testing.Cluster`, it consists of `LocalServer`s. It has no relays, and leaves the settings, the
bootstrap and membership changes to the test.
"""

import contextlib
import os
import random
import subprocess
import sys
import tomllib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Self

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
from coordd.messages.autopilot import Autopilot
from coordd.messages.client import (
    PROTOCOL_VERSION,
    AddServerRequest,
    Body,
    BootstrapRequest,
    Info,
    InfoRequest,
    Ok,
    Reply,
    ReplyBody,
    Request,
    ServerInfo,
    Servers,
    ServersRequest,
    TransferRequest,
)
from coordd.messages.codec import decode_reply, encode_request
from coordd.messages.query import KvPair
from coordd.processes.children import TEST_PORTS, ProcessError, clean_environment, hold_port
from coordd.testing.programs import LocalProgram, LocalServer
from coordd.transport.security import generate, secure_client
from coordd.transport.sockets import Context, Socket, close_context, endpoint, open_context, open_socket, writable
from tests.support.launchers import python_command, python_launcher
from tests.support.membership import MembershipChange, has_taken_effect
from tests.support.waiting import TIMEOUT_S, wait_for, wait_until_ready

TOLERANT = Autopilot(last_contact_ms=10_000, max_trailing_logs=10_000)
"""On a busy machine a healthy server may be silent or lag for several seconds."""
MAX_HEARTBEAT_TIMEOUT_MS = 600_000
"""The longest timeout that a server accepts."""
TRANSIENT_ERRORS = (BusyError, NoLeaderError, NotLeaderError, OutcomeUnknownError, TimedOutError)
"""The errors that an election causes. On a busy machine there may be one at any time."""


def retry[T](request: Callable[[], T], what: str = "") -> T:
    """Repeat a request until it raises no transient error, and return its result."""

    def attempt() -> list[T]:
        with contextlib.suppress(*TRANSIENT_ERRORS):
            return [request()]
        return []

    return wait_for(attempt, what)[0]


def put(client: Client, key: str, value: bytes) -> None:
    """Write a key, retrying across elections."""
    assert retry(lambda: client.kv_put(key, value), f"a put of {key}").ok


def get_value(client: Client, key: str, **options: Any) -> bytes | None:
    pair = client.kv_get(key, **options)
    return None if pair is None else pair.value


def hold_port_block(held: contextlib.ExitStack, offsets: Sequence[int]) -> int:
    """Reserve the ports at these offsets from a random first port, and return that port."""
    candidates = TEST_PORTS[: -max(offsets)]
    for first in random.sample(candidates, len(candidates)):
        with contextlib.suppress(ProcessError), contextlib.ExitStack() as attempt:
            for offset in offsets:
                hold_port(attempt, range(first + offset, first + offset + 1))
            held.push(attempt.pop_all())
            return first
    raise ProcessError("no free block of ports")


def wait_for_log(process: LocalProgram, *strings: str) -> None:
    """Wait until the log contains each string. A process writes its log asynchronously."""
    for text in strings:
        wait_for(lambda text=text: text in process.log, f"{process.name} to log {text!r}")


class ServerProcess(LocalServer):
    """A server whose launcher a test controls: preloaded code, environment variables and standard error."""

    def __init__(self, directory: Path, name: str, raft_port: int, client_port: int) -> None:
        super().__init__(directory, name, (raft_port, client_port))
        self.environment: dict[str, str] = {}
        """Additional environment variables. PYTHONPATH selects another version."""
        self.python = ""
        """The interpreter of another installation."""
        self.error_output: int | None = None
        """A file descriptor for standard error, in place of the log file."""

    def start(self, preload: list[str] | None = None) -> None:
        """Start the server after the Python statements in `preload`. Its modules may already be imported."""
        assert not self.running, f"{self.name} is already running"
        self.launcher = python_launcher(
            os.environ | self.environment,
            preload=preload or (),
            source=self.environment.get("PYTHONPATH", ""),
            python=self.python,
            stderr=self.error_output,
            fork="PYTEST_CURRENT_TEST" in os.environ,  # benchmarks start servers as users do
            json_log=False,
        )
        super().start()

    def run(self, *options: str) -> subprocess.CompletedProcess[str]:
        """Run `coordd` with this server's configuration until it exits."""
        command = python_command(self.command, ["--config", str(self.config), *options])
        return subprocess.run(command, capture_output=True, text=True, timeout=3 * TIMEOUT_S, check=False)

    def add_request(self, replaces: str = "") -> AddServerRequest:
        return AddServerRequest(self.name, self.raft_address, self.client_address, self.public_key, replaces=replaces)

    def signal(self, number: int) -> None:
        self.process.send_signal(number)


class ServerCluster:
    """Servers that bootstrap one cluster, and servers that join it later."""

    name = "test"

    def __init__(self, directory: Path, count: int = 3, extra: str = "", *, fails_nodes: bool = False) -> None:
        """`extra` is TOML for the configuration of every server.

        Under pytest a stall must not fail a node, so the heartbeat timeout is long unless `fails_nodes` is set.
        Benchmarks and the runs of third-party clients are programs of their own, and keep the default.
        """
        self.directory = directory
        self.settings = tomllib.loads(extra)
        # pytest keeps the files of many clusters, so they reserve little disk space. That makes checkpoints frequent.
        self.settings.setdefault("storage", {}).setdefault("reserve_mib", 1)
        if "PYTEST_CURRENT_TEST" in os.environ and not fails_nodes:
            self.settings.setdefault("clients", {}).setdefault("heartbeat_timeout_ms", MAX_HEARTBEAT_TIMEOUT_MS)
        self._held = contextlib.ExitStack()
        ports = self.new_ports(2 * count)
        self.servers = [
            ServerProcess(directory / f"s{n}", f"s{n}", ports[2 * n - 2], ports[2 * n - 1]) for n in range(1, count + 1)
        ]
        self.configure()

    def new_ports(self, count: int) -> list[int]:
        """Reserve ports until the cluster is closed."""
        return [hold_port(self._held) for _ in range(count)]

    def configure(self, **settings: Any) -> None:
        """Write the configuration of every server, with these additional settings."""
        for server in self.servers:
            server.configure(self.name, {"servers": self.entries} | self.settings | settings)

    @property
    def entries(self) -> list[dict[str, str]]:
        return [server.entry for server in self.servers]

    @property
    def seeds(self) -> list[tuple[str, str]]:
        """The client address and the public key of each server."""
        return [(server.client_address, server.public_key) for server in self.servers]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        for server in self.servers:
            if server.running:
                server.kill()
        self._held.close()
        if exception[0] is not None:
            for server in self.servers:
                print(f"--- end of the log of {server.name} ---\n{server.log[-4000:]}", file=sys.stderr)

    def start(self, **options: Any) -> None:
        for server in self.servers:
            server.start(**options)

    def bootstrap(self, *, wait_for_level: bool = True, **options: Any) -> None:
        """Start all servers, bootstrap at the first, and wait until the cluster is ready, or only for a leader."""
        self.start(**options)
        with self.client(only=self.servers[0]) as client:
            client.request(BootstrapRequest(), timeout=TIMEOUT_S)
        if wait_for_level:
            wait_until_ready(lambda: [self.info(server) or {} for server in self.servers])
        else:
            self.leader()

    def join(self, name: str, **options: Any) -> ServerProcess:
        """Start a new server that is configured to join. The caller must still add it as a peer."""
        server = ServerProcess(self.directory / name, name, *self.new_ports(2))
        member = self.servers[0]
        join = {"address": member.client_address, "public_key": member.public_key}
        server.configure(self.name, {"join": join} | self.settings)
        self.servers.append(server)
        server.start(**options)
        return server

    def client(self, only: ServerProcess | None = None, timeout: float = TIMEOUT_S, token: str = "") -> Client:
        return Client([server.address for server in ([only] if only else self.servers)], timeout=timeout, token=token)

    def info(self, server: ServerProcess, token: str = "", timeout: float = 2.0) -> dict[str, Any] | None:
        """Return the server's metrics, or None if it does not respond."""
        reply = request_once(server, InfoRequest(), token, timeout)
        return dict(reply.figures) if isinstance(reply, Info) else None

    def metrics(self, server: ServerProcess, token: str = "") -> dict[str, Any]:
        """Wait until the server responds, and return its metrics."""
        return wait_for(lambda: self.info(server, token), f"the metrics of {server.name}")

    def leader(self, token: str = "") -> ServerProcess:
        """Wait for a leader, and return it."""

        def find_leader() -> ServerProcess | None:
            for server in self.servers:
                if server.running and (metrics := self.info(server, token)) and metrics["role"] == "leader":
                    return server
            return None

        return wait_for(find_leader, "a leader")

    @property
    def environment(self) -> dict[str, str]:
        """The environment for coordctl and other programs that use this cluster."""
        servers = ",".join(server.address for server in self.servers)
        return clean_environment(
            self.directory, COORD_SERVERS=servers, COORD_TIMEOUT_S=f"{TIMEOUT_S:g}", PYTHONUNBUFFERED="1"
        )

    def followers(self) -> list[ServerProcess]:
        leader = self.leader()
        return [server for server in self.servers if server.running and server is not leader]

    def named(self, name: str) -> ServerProcess:
        return next(server for server in self.servers if server.name == name)

    def operate(self, body: MembershipChange, token: str = "") -> Ok:
        """Send an operator's request, and retry it across elections.

        An attempt whose reply was lost may have taken effect, and then the next is refused. So after a retry a
        refusal counts as success only if the membership shows the change.
        """
        is_retry, before = False, retry(lambda: self._listed(token))

        def attempt() -> Ok | None:
            nonlocal is_retry
            with self.client(token=token) as client:
                try:
                    reply = client.request(body, timeout=10.0)
                except TRANSIENT_ERRORS:
                    is_retry = True
                    return None
                except (ConflictError, NotFoundError) as error:
                    if "healthy voters" in str(error) or "has not completed a handshake" in str(error):
                        return None  # the leader or the server has only just started
                    if not is_retry:
                        raise
                    print(f"after a retry: {error}")
                    is_done = has_taken_effect(body, before, retry(lambda: self._listed(token)))
                    return Ok(0, str(error)) if is_done else None
            assert isinstance(reply, Ok)
            return reply

        return wait_for(attempt, f"{body} to take effect")

    def _listed(self, token: str = "", only: ServerProcess | None = None) -> Sequence[ServerInfo]:
        with self.client(only, token=token) as client:
            reply = client.request(ServersRequest())
        assert isinstance(reply, Servers)
        return reply.servers

    def members(self) -> dict[str, ServerInfo]:
        """Return the leader's list of members, by name."""
        return {member.id.partition("#")[0]: member for member in self._listed(only=self.leader())}

    def is_voter(self, server: ServerProcess) -> bool:
        member = self.members().get(server.name)
        return member is not None and member.voter and member.public_key == server.public_key

    def make_leader(self, server: ServerProcess) -> None:
        def has_taken_over() -> bool:
            if self.leader() is server:
                return True
            with contextlib.suppress(ConflictError):  # it was elected meanwhile
                self.operate(TransferRequest(server.name))
            return self.leader() is server

        wait_for(has_taken_over, f"{server.name} to lead")

    def read_all(self, prefix: str = "") -> tuple[KvPair, ...]:
        with self.client() as client:
            return client.kv_list(prefix, consistency="consistent")

    def assert_equal_states(self) -> None:
        assert len({metrics["state_digest"] for metrics in self.converged()}) == 1, "the servers' states differ"

    def wait_until_caught_up(self) -> ServerProcess:
        """Wait until every server has applied the leader's commit index, and return the leader. Writes may continue."""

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

        return wait_for(attempt, "all servers to catch up")

    def converged(self, token: str = "") -> list[dict[str, Any]]:
        """Wait until all running servers have applied the same index, and return their metrics."""

        def equal() -> list[dict[str, Any]] | None:
            metrics = [self.info(server, token) for server in self.servers if server.running]
            known = [each for each in metrics if each is not None]
            if len(known) < len(metrics) or len({(each["applied_index"], each["last_index"]) for each in known}) != 1:
                return None
            return known

        return wait_for(equal, "all servers at the same index")


def open_dealer(context: Context, server: LocalServer, queue: int, address: str = "") -> Socket:
    """Connect to the server, at `address` if that is given."""
    dealer = open_socket(context, zmq.DEALER, queue=queue)
    secure_client(dealer, server.public_key, generate())
    dealer.connect(endpoint(dealer, address or server.client_address))
    return dealer


def receive_reply(dealer: Socket, milliseconds: int) -> Reply | None:
    """Return the next reply, or None on a timeout. Skip multipart messages, with which a server probes connections."""
    while dealer.poll(milliseconds):
        frame, *more = dealer.recv_multipart()
        if not more:
            return decode_reply(frame)
    return None


def request_once(server: LocalServer, body: Body, token: str, timeout: float) -> ReplyBody | None:
    """Send one request, and return the reply, or None on a timeout. This takes half the CPU time of a new `Client`."""
    context = open_context()
    try:
        dealer = open_dealer(context, server, queue=1)
        milliseconds = int(timeout * 1000)
        if not dealer.poll(milliseconds, zmq.POLLOUT):
            return None
        dealer.send(encode_request(Request(PROTOCOL_VERSION, 1, token, milliseconds, body)), zmq.NOBLOCK)
        reply = receive_reply(dealer, milliseconds)
        return reply.body if reply else None
    except zmq.Again:  # the connection was lost after the poll
        return None
    finally:
        close_context(context)


class DirectConnection:
    """A connection to one server, without the retries and redirects of a `Client`.

    Requests to a paused server are queued until it resumes.
    """

    def __init__(self, server: LocalServer, address: str = "") -> None:
        self._context = open_context()
        self._dealer = open_dealer(self._context, server, queue=1000, address=address)
        self._last = 0
        wait_for(lambda: writable(self._dealer) or not server.running, f"a connection to {server.name}")

    def __enter__(self) -> DirectConnection:
        return self

    def __exit__(self, *exception: object) -> None:
        close_context(self._context)

    def send(self, body: Body, budget: float = TIMEOUT_S) -> int:
        """Send a request, and return its id."""
        self._last += 1
        frame = encode_request(Request(PROTOCOL_VERSION, self._last, "", int(budget * 1000), body))
        self._dealer.send(frame, zmq.NOBLOCK)
        return self._last

    def replies(self, count: int, given_up: Callable[[], bool] = lambda: False) -> dict[int, ReplyBody]:
        """Wait until `count` replies have arrived or `given_up` returns true, and return the replies by request id."""
        replies: dict[int, ReplyBody] = {}

        def complete() -> bool:
            while reply := receive_reply(self._dealer, 0):
                replies[reply.id] = reply.body
            return len(replies) >= count or given_up()

        wait_for(complete, f"{count} replies")
        return replies

    def ask(self, body: Body, budget: float = TIMEOUT_S) -> ReplyBody:
        number = self.send(body, budget)
        return self.replies(1)[number]
