"""A simulated cluster with its agents and clients."""

import asyncio
import contextlib
import dataclasses
import hashlib
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Self, TextIO

from coordd.client.cluster_connection import ClusterConnection
from coordd.messages import levels
from coordd.messages.command import AclBootstrap, AclPutPolicy, AclPutToken
from coordd.raft.settings import RaftSettings
from coordd.server.peers.roster import Contact
from coordd.state.machine import Applied, Machine
from coordd.types import Configuration, Index, Member, Term
from coordd_agent.runtime.internal_errors import INTERNAL_ERRORS
from coordd_agent.settings import AgentSettings, EtcdSettings, HttpSettings, ServerEntry
from tests.correctness.sim.agents.connections import VirtualConnector
from tests.correctness.sim.agents.host import SimulatedHost
from tests.correctness.sim.agents.loop import running_loop
from tests.correctness.sim.agents.server import ServerOptions, SocketServer, contact_of
from tests.correctness.sim.agents.switch import CLIENT_PORT, Switch
from tests.correctness.sim.agents.system import virtual_system
from tests.correctness.sim.checkers.invariants import Invariants
from tests.correctness.sim.checkers.oracle import Oracle
from tests.correctness.sim.randomness import SeededRandom
from tests.correctness.sim.simulation import NEVER, memory_directory
from tests.correctness.sim.trace import Trace
from tests.correctness.sim.virtual.environment import Environment, Options, Tuning
from tests.correctness.sim.virtual.network import Link, Network
from tests.correctness.sim.virtual.partitions import between
from tests.correctness.sim.virtual.server import VirtualServer
from tests.support.waiting import TIMEOUT_S

_STEP_S = 0.02
"""The virtual time between two checks during startup. Changing it changes what every seed does."""

MANAGEMENT_TOKEN = "management"
CLIENT_HOST = "client"
"""The host of `SimulatedCluster.client`, for partitions."""

TUNING = Tuning(
    RaftSettings(heartbeat_interval=0.1, election_timeout=0.3, max_election_timeout=3.0, lease_duration=0.24),
    floors=(1.0,),
    priorities=(0,),
    broken=0.0,
    write_latency=0.001,
    apply_latency=0.0,
    loop_latency=0.0003,
    apply_entries=512,
    checkpoint_ms=60_000,
    checkpoint_entries=10_000,
    scrub_seconds=NEVER,
    compare_entries=1000,
    compact_after_entries=10_000,
    trailing_entries=1000,
    chunk_bytes=1 << 20,
    credits=8,
    receivers=2,
    idle_seconds=30.0,
    keep_seconds=60.0,
    wal_limit=1 << 24,
    tail_bytes=1 << 20,
)
"""Close to a server's defaults."""


class _NoModel(Oracle):
    """Replaces the oracle's model of the state machine, which knows only some commands."""

    def __init__(self, cluster: SimulatedCluster, invariants: Invariants) -> None:
        super().__init__(invariants.ledger, lambda: cluster.schedule.now)
        self._cluster = cluster

    def committed(self) -> None:
        pass

    def applied(self, first: Index, entries: Sequence[tuple[Term, bytes]], results: Sequence[Applied]) -> None:
        for (_, entry), applied in zip(entries, results, strict=True):
            self._cluster.on_entry(entry, applied)


class SimulatedCluster:
    """The servers `s1`, `s2`, … and any number of agents, on the running `VirtualLoop`.

    Inside `async with`, the cluster has a leader, and the process's clocks and randomness are
    virtual. At the end, an exception that an agent did not expect is raised again.
    """

    def __init__(
        self,
        servers: int = 1,
        *,
        seed: int = 0,
        options: ServerOptions | None = None,
        tuning: Tuning = TUNING,
        trace_file: TextIO | None = None,
    ) -> None:
        self.servers: dict[str, SocketServer] = {}
        self.hosts: dict[str, SimulatedHost] = {}
        self.token = ""
        """The default token of new clients and agents: the management token, once ACLs are enabled."""
        self.errors: list[BaseException] = []
        self.bootstraps = 0
        self.on_applied: Callable[[Machine], None] = lambda machine: None
        """Called with a server's state whenever the server has applied entries."""
        self.on_entry: Callable[[bytes, Applied], None] = lambda entry, applied: None
        """Called with each log entry and its result, whenever a server has applied it."""
        self.rng = SeededRandom(f"agents/{seed}")
        self.schedule = running_loop().schedule
        self.network = Network(self.schedule, self.rng.branch("network"), lambda receiver, message: None)
        """Has the partitions and the delays. The messages travel through `switch`."""
        self.switch = Switch(self.schedule, self.network, self.rng.branch("switch"))
        self._addresses = {f"s{number}": f"192.0.2.{number}:{CLIENT_PORT}" for number in range(1, servers + 1)}
        self._seed = seed
        self._options = options or ServerOptions()
        self._tuning = tuning
        self._trace_file = trace_file
        self._clients: list[ClusterConnection] = []

    async def __aenter__(self) -> Self:
        async with contextlib.AsyncExitStack() as stack:
            stack.enter_context(virtual_system(running_loop(), self.rng))
            self.directory = stack.enter_context(memory_directory())
            self.trace = Trace(self._trace_file, str(self.directory))
            self._internal_errors = INTERNAL_ERRORS.count
            stack.push_async_callback(self._close)
            await self.bootstrap()
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self._stack.aclose()
        if self.errors:
            raise self.errors[0]
        assert INTERNAL_ERRORS.count == self._internal_errors, "an agent has logged an internal error"

    async def _close(self) -> None:
        for client in self._clients:
            client.close()
        self._discard_servers()
        for host in self.hosts.values():
            await host.close()

    def record(self, who: str, what: str, subject: object = None) -> None:
        """Add a line to the trace."""
        self.trace.record(self.schedule.now, who, what, subject)

    # --- servers ------------------------------------------------------------------------------------------------------

    async def bootstrap(self) -> None:
        """Replace all servers by empty ones with the same addresses and keys, and wait for a new cluster without ACLs."""
        self._discard_servers()
        self.bootstraps += 1
        rng, invariants = self.rng.branch(f"cluster-{self.bootstraps}"), Invariants()
        self._env = Environment(
            Options(self._seed, servers=len(self._addresses), reports=True),
            self._tuning,
            rng,
            self.schedule,
            self.network,
            invariants,
            _NoModel(self, invariants),
            self.trace,
            self.directory / f"cluster-{self.bootstraps}",
        )
        self._env.directory.mkdir()
        members = [
            Member(self._start_server(each).id, each.raft_address, each.client_address, each.public_key, voter=True)
            for each in self._contacts()
        ]
        configuration = Configuration(f"{rng.getrandbits(128):032x}", "dc1", tuple(members))
        for server in self.servers.values():
            server.bootstrap(configuration, self._options.initial_level)
        async with asyncio.timeout(TIMEOUT_S):
            await self._wait_for_rise(rng.branch("rise"))

    async def _wait_for_rise(self, rng: SeededRandom) -> None:
        """Wait for a leader that serves. Restart up to two leaders that have just proposed to raise an old level."""
        rising: list[VirtualServer] = []
        for server in self.servers.values():
            server.on_rise = rising.append
        crashes = rng.randint(1, 2)
        while not (self.has_leader and self.leader.node.ready):
            await asyncio.sleep(_STEP_S if self._options.initial_level == levels.SUPPORTED else rng.uniform(0, 0.01))
            if rising and crashes:
                crashes -= 1
                (leader := rising.pop()).crash()
                leader.start()

    def add_server(self) -> SocketServer:
        """Start an empty server, which is no member yet. New clients and agents have it in their settings."""
        number = len(self._addresses) + 1
        self._addresses[f"s{number}"] = f"192.0.2.{number}:{CLIENT_PORT}"
        return self._start_server(self._contacts()[-1])

    def _contacts(self) -> list[Contact]:
        return [contact_of(name, address) for name, address in self._addresses.items()]

    def _start_server(self, contact: Contact) -> SocketServer:
        rng = self._env.rng.branch(contact.name)
        server = SocketServer(self._env, contact, rng, self.switch, self._contacts(), self._options)
        server.on_applied = lambda machine: self.on_applied(machine)
        server.start()
        self.servers[contact.name] = server
        return server

    def _discard_servers(self) -> None:
        for server in self.servers.values():
            if server.up:
                server.discard()

    @property
    def has_leader(self) -> bool:
        return any(server.leads for server in self.servers.values())

    @property
    def leader(self) -> SocketServer:
        """Return the leader with the highest term, or raise ValueError if there is none."""
        return max((server for server in self.servers.values() if server.leads), key=lambda server: server.term)

    @property
    def followers(self) -> list[SocketServer]:
        return [server for server in self.servers.values() if server is not self.leader]

    def partition(self, names: Iterable[str], others: Iterable[str] | None = None) -> list[Link]:
        """Partition servers or hosts from `others`, by default from everything else.

        Return the links for `network.reconnect`. `network.heal` ends all partitions.
        """
        names, everything = list(names), [*self.servers, *self.hosts, CLIENT_HOST]
        links = between(names, [name for name in (everything if others is None else others) if name not in names])
        self.network.cut(links)
        return links

    # --- clients and agents -------------------------------------------------------------------------------------------

    def client(self, token: str | None = None, *, host: str = CLIENT_HOST, **options: Any) -> ClusterConnection:
        """Return a client of the servers. It is closed with the cluster."""
        seeds = [(contact.client_address, contact.public_key) for contact in self._contacts()]
        options.setdefault("connector", VirtualConnector(self.switch, host))
        self._clients.append(ClusterConnection(seeds, token=self.token if token is None else token, **options))
        return self._clients[-1]

    def add_host(self, name: str, token: str | None = None, **settings: Any) -> SimulatedHost:
        """Return a new host whose agent is not started yet, with the HTTP API and etcd's API enabled.

        `token` is the agent's own token, and `settings` are fields of `AgentSettings`.
        """
        directory = self.directory / name
        directory.mkdir()
        token_file = None
        if token := self.token if token is None else token:
            token_file = directory / "token"
            token_file.touch(mode=0o600)
            token_file.write_text(token)
        defaults = AgentSettings(
            node=name,
            address=f"198.51.100.{len(self.hosts) + 1}",
            data_dir=directory / "data",
            local_socket=directory / "agent.sock",
            services_dir=None,
            token_file=token_file,
            servers=tuple(
                ServerEntry(address=each.client_address, public_key=each.public_key) for each in self._contacts()
            ),
            http=HttpSettings(),
            etcd=EtcdSettings(address="127.0.0.1:2379"),
        )
        self.hosts[name] = SimulatedHost(
            dataclasses.replace(defaults, **settings), self.switch, self.rng.branch(name), self.errors.append
        )
        return self.hosts[name]

    async def start_agent(self, name: str = "h1", token: str | None = None, **settings: Any) -> SimulatedHost:
        """Add a host, and wait until its agent serves requests and has registered its node."""
        host = self.add_host(name, token, **settings)
        await host.start()
        client = host.client()
        async with asyncio.timeout(TIMEOUT_S):
            while (await client.info()).figures["last_sync_ms"] == -1:  # noqa: ASYNC110
                await asyncio.sleep(_STEP_S)
        client.close()
        return host

    # --- ACLs ---------------------------------------------------------------------------------------------------------

    async def enable_acls(self) -> None:
        """Bootstrap ACLs with `MANAGEMENT_TOKEN`. Everything else is then denied."""
        await self.client("").write(AclBootstrap(accessor_of(MANAGEMENT_TOKEN), _hash(MANAGEMENT_TOKEN)))
        self.token = MANAGEMENT_TOKEN

    async def put_token(self, secret: str, rules: Mapping[str, object]) -> None:
        """Create or update a token and a policy of the same name, with rules like `{"key_prefix": {"app/": "write"}}`."""
        client = self.client()
        await client.write(AclPutPolicy(secret, json.dumps(rules)))
        await client.write(AclPutToken(accessor_of(secret), _hash(secret), (secret,)))
        client.close()


def _hash(secret: str) -> bytes:
    return hashlib.sha256(secret.encode()).digest()


def accessor_of(secret: str) -> str:
    """Return the accessor of a token that `SimulatedCluster` has created."""
    digits = _hash(secret).hex()
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:32]}"
