"""Starts coordd, etcd or Consul on the hosts of the network, with the timeouts that each advises for production.

etcd also runs with coordd's election timeout.
"""

import hashlib
import json
import os
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar

from coordd.client import Client, connect
from coordd.messages.client import BootstrapRequest, Info, InfoRequest
from coordd.messages.command import AclBootstrap, AclPutPolicy, AclPutToken
from coordd.processes.children import Daemon, clean_environment, daemon_command, program
from coordd.testing.programs import LocalAgent, LocalServer
from coordd.testing.readiness import Metrics
from tests.bench.faults.network import CLIENTS, SERVERS, Host, dropped
from tests.bench.faults.stores import DNS_PORT, ETCD_PORT, HTTP_PORT, TOKEN, HttpApi
from tests.bench.faults.workload import FAILING, HEALTHY, HELD, TTL_S, lock_name
from tests.compat.differential.programs import RELEASE
from tests.support.cluster import request_once
from tests.support.packages import debian_program
from tests.support.waiting import TIMEOUT_S, wait_for, wait_until_ready

_ELECTION_MS, _HEARTBEAT_MS = 300, 60
"""coordd's defaults."""
_MANAGEMENT_TOKEN, _AGENT_TOKEN = "management-secret", "agent-secret"
_DISCOVERY = {"service_prefix": {"": "read"}, "service": {HEALTHY: "write", FAILING: "write"}}
_RULES = {
    _AGENT_TOKEN: _DISCOVERY | {"node_prefix": {"h": "write"}},
    TOKEN: _DISCOVERY
    | {"node_prefix": {"": "read"}, "session_prefix": {"": "write"}}
    | {"key_prefix": {"bench/": "write"}, "lock_prefix": {"bench/": "write"}},
}


def python_path(tree: Path) -> str:
    return os.pathsep.join(str(tree / package) for package in ("coordd", "agent", "cli"))


class Product(ABC):
    peer_port: ClassVar[int]
    client_port: ClassVar[int]
    """The servers' port for agents, or for etcd's clients."""
    loss_delay_s: ClassVar[float] = 0.0
    """How long after an outage a lock may still look held, although its holder has stopped renewing it."""

    def __init__(self, directory: Path, source: Path) -> None:
        """`source` is the checkout of coordd to run."""
        self.directory, self.source = directory, source

    @staticmethod
    @abstractmethod
    def download() -> Mapping[str, Path]:
        """Return the third-party programs. The first call needs the real network. Raises: LeftOutError."""

    @abstractmethod
    def start(self) -> None:
        """Start the servers and agents, and wait until they serve clients."""

    @abstractmethod
    def find_leader(self) -> Host | None: ...

    @abstractmethod
    def start_lock(self, host: Host) -> Daemon:
        """Start the product's lock command. It prints the lock's name once it holds it, and exits if it loses it."""

    def has_configured_timeout(self) -> bool:
        """Return whether the election timeout has its configured value. coordd's grows on a busy host."""
        return True

    def reported_problems(self) -> list[str]:
        """Return the problems that the product's agents report to an operator."""
        return []

    def _start(self, host: Host, name: str, command: Sequence[object]) -> Daemon:
        log = self.directory / f"{host.name}-{name}.log"
        return Daemon.start(log.stem, [*host.prefix, *map(str, command)], log, self._environment())

    def _environment(self) -> dict[str, str]:
        return {"PATH": os.environ["PATH"]}


def _locked_command(host: Host) -> list[str]:
    """Return a command that prints the lock's name, and runs for as long as this process."""
    return ["sh", "-c", f"echo {lock_name(host.name)}; exec tail --pid={os.getpid()} -f /dev/null"]


class ProductWithAgents(Product):
    token: ClassVar[str] = ""

    def find_leader(self) -> Host | None:
        leader = self._agent(CLIENTS[-1]).try_call("GET", "/v1/status/leader") or ""
        return next((server for server in SERVERS if leader.startswith(f"{server.address}:")), None)

    def held_keys(self) -> set[str]:
        """Return the keys that the servers consider locked."""

        def read() -> list[dict[str, str]] | None:
            responses = (
                self._agent(host).try_call("GET", f"/v1/kv/{HELD}?recurse&consistent") for host in reversed(CLIENTS)
            )
            return next(filter(None, responses), None)

        return {pair["Key"] for pair in wait_for(read, "the locks' keys") if pair.get("Session")}

    def _agent(self, host: Host) -> HttpApi:
        return HttpApi(host.address, token=self.token)

    def _wait_for_nodes(self) -> None:
        for host in CLIENTS:
            path = f"/v1/health/node/{host.name}"
            wait_for(lambda host=host, path=path: self._agent(host).try_call("GET", path), f"the node {host.name}")


class Coordd(ProductWithAgents):
    peer_port, client_port, token = 8310, 8311, TOKEN

    @staticmethod
    def download() -> Mapping[str, Path]:
        return {}

    def start(self) -> None:
        ports = self.peer_port, self.client_port
        servers = [LocalServer(self.directory / host.name, host.name, ports, host.address) for host in SERVERS]
        self._servers = servers
        for host, server in zip(SERVERS, servers, strict=True):
            server.configure("bench", {"servers": [each.entry for each in servers]})
            self._start(host, "server", daemon_command(server.command, server.config))
        with Client([servers[0].address], timeout=TIMEOUT_S) as client:
            client.request(BootstrapRequest())
        wait_until_ready(lambda: [_metrics(server) for server in servers])
        _enable_access_control(servers)
        for token in _RULES:
            (self.directory / token).touch(0o600)
            (self.directory / token).write_text(token)
        for host in CLIENTS:
            agent = LocalAgent(self.directory / host.name, host.name, (DNS_PORT, HTTP_PORT), host.address)
            listeners = {"http": {"address": f"0.0.0.0:{HTTP_PORT}"}, "dns": {"address": f"127.0.0.1:{DNS_PORT}"}}
            agent.configure(servers, listeners | {"token_file": self.directory / _AGENT_TOKEN})
            self._start(host, "agent", daemon_command(agent.command, agent.config))
        self._wait_for_nodes()

    def start_lock(self, host: Host) -> Daemon:
        options = ["--agent", self.directory / host.name / "agent.sock", "--token-file", self.directory / TOKEN]
        lock = ["lock", f"--ttl={TTL_S}s", lock_name(host.name), "--", *_locked_command(host)]
        return self._start(host, "lock", [*program("coordctl"), *options, *lock])

    def has_configured_timeout(self) -> bool:
        timeouts = {_metrics(server, _MANAGEMENT_TOKEN).get("election_timeout_ms") for server in self._servers}
        return timeouts == {_ELECTION_MS}

    def reported_problems(self) -> list[str]:
        def problem(host: Host) -> str:
            socket = f"ipc://{self.directory / host.name}/agent.sock"
            with connect({"COORD_AGENT": socket, "COORD_TOKEN": _MANAGEMENT_TOKEN}) as client:
                return str(client.info().figures["problem"])

        return list(filter(None, map(problem, CLIENTS)))

    def _environment(self) -> dict[str, str]:
        return clean_environment(self.directory, PYTHONPATH=python_path(self.source))


def _metrics(server: LocalServer, token: str = "") -> Metrics:
    reply = request_once(server, InfoRequest(), token, 2.0)
    return reply.figures if isinstance(reply, Info) else {}


def _enable_access_control(servers: Sequence[LocalServer]) -> None:
    def digest(token: str) -> bytes:
        return hashlib.sha256(token.encode()).digest()

    commands = [AclBootstrap("management", digest(_MANAGEMENT_TOKEN))]
    for token, rules in _RULES.items():
        name = token.removesuffix("-secret")
        commands += [AclPutPolicy(name, json.dumps(rules)), AclPutToken(name, digest(token), (name,))]
    with Client([server.address for server in servers], token=_MANAGEMENT_TOKEN, timeout=TIMEOUT_S) as client:
        for command in commands:
            client.write(command)


class Consul(ProductWithAgents):
    peer_port = client_port = 8300
    loss_delay_s = 2 * TTL_S + 2

    @staticmethod
    def download() -> Mapping[str, Path]:
        return {"consul": debian_program("consul", RELEASE)}

    def start(self) -> None:
        for host in SERVERS:
            # The default of 5 is meant for small development hosts, and makes elections five times as slow.
            self._start_agent(host, server=True, bootstrap_expect=len(SERVERS), performance={"raft_multiplier": 1})
        leader = wait_for(lambda: self._agent(SERVERS[0]).try_call("GET", "/v1/status/leader"), "a leader")
        servers = sorted(SERVERS, key=lambda server: not leader.startswith(f"{server.address}:"))
        # An agent keeps its server for two minutes or more. New agents tend to choose the same one, which a fault
        # would mostly miss. So they are spread as in a fleet, with the first at the leader.
        others = [
            f"ip saddr {host.address} ip daddr != {server.address} tcp dport {self.client_port}"
            for host, server in zip(CLIENTS, servers, strict=True)
        ]
        with dropped(*others, verdict="reject with tcp reset"):
            for host in CLIENTS:
                # By default each DNS query goes to a server, which would add to the load on a bad link.
                self._start_agent(host, dns_config={"use_cache": True})
            self._wait_for_nodes()

    def _start_agent(self, host: Host, **settings: object) -> None:
        config = {
            "node_name": host.name,
            "data_dir": str(self.directory / host.name),
            "bind_addr": host.address,
            "client_addr": "0.0.0.0",
            "retry_join": [server.address for server in SERVERS],
            "retry_interval": "1s",
            "disable_update_check": True,
        }
        file = self.directory / f"{host.name}.json"
        file.write_text(json.dumps(config | settings))
        self._start(host, "agent", [self.download()["consul"], "agent", f"-config-file={file}"])

    def start_lock(self, host: Host) -> Daemon:
        # Its TTL is always 15 s. By default it would give the lock up after three errors, even with a valid session.
        options = ["-monitor-retry=1000", "-shell=false"]
        command = [self.download()["consul"], "lock", *options, lock_name(host.name), *_locked_command(host)]
        return self._start(host, "lock", command)


class Etcd(Product):
    peer_port, client_port = 2380, ETCD_PORT
    tuning: ClassVar[Mapping[str, int]] = {}

    @staticmethod
    def download() -> Mapping[str, Path]:
        packages = {"etcd": "etcd-server", "etcdctl": "etcd-client"}
        return {name: debian_program(name, "trixie", package) for name, package in packages.items()}

    def start(self) -> None:
        peers = {host: f"http://{host.address}:{self.peer_port}" for host in SERVERS}
        for host, peer in peers.items():
            options = {
                "name": host.name,
                "data-dir": self.directory / host.name,
                "initial-cluster": ",".join(f"{member.name}={url}" for member, url in peers.items()),
                "initial-advertise-peer-urls": peer,
                "listen-peer-urls": peer,
                "listen-client-urls": f"http://{host.address}:{ETCD_PORT}",
                "advertise-client-urls": f"http://{host.address}:{ETCD_PORT}",
                **self.tuning,
            }
            self._start(host, "server", [self.download()["etcd"], *(f"--{k}={v}" for k, v in options.items())])
        wait_for(lambda: all(self._status(host).get("leader") for host in SERVERS), "a leader")

    def find_leader(self) -> Host | None:
        statuses = {host: status for host in SERVERS if (status := self._status(host))}
        return next((host for host, s in statuses.items() if s.get("leader") == s["header"]["member_id"]), None)

    def start_lock(self, host: Host) -> Daemon:
        # Only without a command does etcdctl exit when its lease has expired.
        endpoints = ",".join(f"{server.address}:{ETCD_PORT}" for server in SERVERS)
        command = [
            self.download()["etcdctl"],
            f"--endpoints={endpoints}",
            "lock",
            f"--ttl={TTL_S}",
            lock_name(host.name),
        ]
        return self._start(host, "lock", command)

    def _status(self, host: Host) -> dict[str, Any]:
        return HttpApi(host.address, ETCD_PORT).try_call("POST", "/v3/maintenance/status", {}) or {}


class TunedEtcd(Etcd):
    """etcd with coordd's election timeout and heartbeat interval."""

    tuning: ClassVar[Mapping[str, int]] = {"election-timeout": _ELECTION_MS, "heartbeat-interval": _HEARTBEAT_MS}


PRODUCTS: dict[str, type[Product]] = {"coordd": Coordd, "etcd-300ms": TunedEtcd, "etcd": Etcd, "consul": Consul}
