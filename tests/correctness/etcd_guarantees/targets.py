"""The clusters under test, as processes on loopback."""

import sys
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import grpc
import psutil

from coordd.messages.client import Info, InfoRequest
from coordd.processes.children import Daemon
from coordd.testing.programs import LocalAgent, LocalProgram, LocalServer
from coordd_agent.etcd.connection import wire
from tests.correctness.etcd_guarantees.activity import (
    COORDD_LEASE_MINIMUM,
    COORDD_MINIMUM,
    LEASE_MINIMUM,
    MINIMUM,
    REPLICA_MINIMUM,
)
from tests.correctness.etcd_guarantees.admin import ADMIN_TOKEN, Admin
from tests.correctness.etcd_guarantees.network import Network
from tests.support.cluster import request_once
from tests.support.launchers import command_launcher
from tests.support.packages import debian_program
from tests.support.ports import own_ports

ETCD_RELEASE = "trixie"
"""The Debian release with etcd 3.5. etcd 3.4.23 answers progress requests ahead of events."""
_STATUS_TIMEOUT_S = 2.0
_AGENT_WITHOUT_READ_INDEX = """
from coordd_agent.runtime.future import Future
from coordd_agent.views.replicas import Replica
from coordd_agent.main import main

done = Future()
done.set_result(True)
Replica.sync = lambda self: done
main()
"""


class Process(LocalProgram):
    """A server or an endpoint of either target, started by its command line."""

    role = "process"

    def __init__(self, name: str, command: Sequence[object], directory: Path) -> None:
        super().__init__(directory, name, launcher=command_launcher(command))
        self.log_file = directory / f"{name}.log"
        self._killed: Daemon | None = None

    def kill(self) -> None:
        if self.started:
            self._killed = self.daemon
            super().kill()

    def check_alive(self) -> None:
        """Raise ProcessError if the program has exited by itself."""
        if self.started and self.daemon is not self._killed:
            super().check_alive()

    def local_ports(self) -> set[int]:
        return {socket.laddr.port for socket in psutil.Process(self.pid).net_connections("tcp4")}


class Target(ABC):
    servers: list[Process]
    endpoints: list[Process]
    """The processes that serve `addresses`."""
    addresses: list[str]
    orders_creation_and_progress = True
    """Whether a watch may be created while a progress request of its stream is unanswered."""
    minimum: Mapping[str, int] = MINIMUM
    """The activity that a run must reach."""
    lease_minimum: Mapping[str, int] = COORDD_LEASE_MINIMUM
    cancels_claims = True
    """Whether clients may cancel `Lock` and `Campaign`, and repeat them with the same lease."""
    lease_faults: tuple[str, ...]
    """The faults that renewed leases must survive."""

    @property
    def processes(self) -> list[Process]:
        return list(dict.fromkeys(self.servers + self.endpoints))

    def leader(self) -> Process | None:
        return next((server for index, server in enumerate(self.servers) if self._is_leader(index)), None)

    @abstractmethod
    def _is_leader(self, index: int) -> bool: ...


class Coordd(Target):
    """Three servers, which all others reach through `network`, and two agents."""

    lease_faults = ("restart_endpoint", "pause_leader", "pause_endpoint", "isolate_leader")

    def __init__(self, directory: Path, programs: Path | None, *, skip_read_index: bool = False) -> None:
        """`programs` is a directory with `coordd` and `coordd-agent`, which need not have replicas,
        or None for this checkout. `skip_read_index` plants that bug in the agents."""
        self.minimum = COORDD_MINIMUM if programs else REPLICA_MINIMUM
        programs = programs or Path(sys.executable).parent
        self._servers = [LocalServer(directory / f"s{number}", f"s{number}", _two_ports()) for number in range(3)]
        self._proxies = [LocalServer(server.directory, server.name, _two_ports()) for server in self._servers]
        entries = [proxy.entry for proxy in self._proxies]
        for server, proxy in zip(self._servers, self._proxies, strict=True):
            advertised = {"raft_advertise": proxy.raft_address, "client_advertise": proxy.client_address}
            server.configure("test", {"servers": entries, "bootstrap": server is self._servers[0]} | advertised)
        (token_file := directory / "token").touch(0o600)
        token_file.write_text(ADMIN_TOKEN)
        self.addresses = [f"127.0.0.1:{port}" for port in own_ports(2)]
        agents = [LocalAgent(directory / f"a{number}", f"a{number}", _two_ports()) for number in range(2)]
        for agent, address in zip(agents, self.addresses, strict=True):
            agent.configure(self._proxies, {"token_file": token_file, "etcd": {"address": address, "progress_s": 1}})

        def process(program: LocalProgram) -> Process:
            is_planted = skip_read_index and program in agents
            command = [sys.executable, "-c", _AGENT_WITHOUT_READ_INDEX] if is_planted else [programs / program.command]
            return Process(program.name, [*command, "--config", program.config], directory)

        self.servers = [process(server) for server in self._servers]
        self.endpoints = [process(agent) for agent in agents]
        self.network = Network()
        self.admin = Admin([proxy.address for proxy in self._proxies], [f"ipc://{agent.socket}" for agent in agents])

    async def prepare(self) -> None:
        for server, proxy in zip(self._servers, self._proxies, strict=True):
            for port, target_port in zip(proxy.ports, server.ports, strict=True):
                await self.network.forward(port, server.name, target_port)
        await self.admin.prepare()

    def _is_leader(self, index: int) -> bool:
        reply = request_once(self._servers[index], InfoRequest(), ADMIN_TOKEN, _STATUS_TIMEOUT_S)
        return isinstance(reply, Info) and reply.figures["role"] == "leader"


class Etcd(Target):
    """Three members, which are also the endpoints."""

    # etcd queues the two responses separately, so earlier progress may follow the creation.
    orders_creation_and_progress = False
    # No pauses: in etcd 3.5.16, a leader that resumes may revoke leases that its successor has renewed.
    lease_faults = ("restart_endpoint",)
    # In etcd 3.5.16, a cancelled waiter deletes its key even if a repeated call has adopted it.
    cancels_claims = False
    lease_minimum = LEASE_MINIMUM

    def __init__(self, directory: Path, programs: Path | None) -> None:
        """`programs` is a directory with `etcd`, or None for Debian's. Raises: LeftOutError."""
        program = programs / "etcd" if programs else debian_program("etcd", ETCD_RELEASE, "etcd-server")
        self.addresses = [f"127.0.0.1:{port}" for port in own_ports(3)]
        peers = {f"m{number}": f"http://127.0.0.1:{port}" for number, port in enumerate(own_ports(3))}
        self.servers = self.endpoints = []
        for (name, peer), address in zip(peers.items(), self.addresses, strict=True):
            options = {
                "name": name,
                "data-dir": directory / name,
                "listen-client-urls": f"http://{address}",
                "advertise-client-urls": f"http://{address}",
                "listen-peer-urls": peer,
                "initial-advertise-peer-urls": peer,
                "initial-cluster": ",".join(f"{member}={url}" for member, url in peers.items()),
                "experimental-watch-progress-notify-interval": "1s",
            }
            command = [program, *(f"--{option}={value}" for option, value in options.items())]
            self.servers.append(Process(name, command, directory))

    def _is_leader(self, index: int) -> bool:
        options = [("grpc.enable_http_proxy", 0)]
        with suppress(grpc.RpcError), grpc.insecure_channel(self.addresses[index], options) as channel:
            reply = channel.unary_unary("/etcdserverpb.Maintenance/Status")(b"", timeout=_STATUS_TIMEOUT_S)
            status = wire.StatusResponse.FromString(reply)
            return bool(status.leader == status.header.member_id)
        return False


def _two_ports() -> tuple[int, int]:
    first, second = own_ports(2)
    return first, second
