"""Random faults of servers, agents and the network, for the two phases of a run.

    faults = Faults(cluster, rng)
    await faults.run(seconds)        # anything may be down; at the end everything is up again
    healthy = await faults.heal()    # a majority and these hosts stay healthy, the rest may not

Healing everything would hide an agent that waits for a server which never returns.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial

from coordd.messages import write_batch
from coordd.messages.client import AgentBeat
from coordd.messages.codec import decode_request
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost
from tests.correctness.sim.agents.server import SocketServer
from tests.correctness.sim.agents.switch import CLIENT_PORT, PEER_PORT, Undo
from tests.correctness.sim.randomness import SeededRandom

HEALTHY_HOSTS = 2
"""The first hosts are healthy in the second phase. Any others are cut off from the servers."""
_DURATIONS_S = (0.2, 1.0, 3.5, 8.0)
_HEARTBEAT_WAIT_S = 1.5
_CONGESTED = 64_000, 0.4
"""Bits per second, and the delay of the full queue."""
_CONGESTING = (256_000, 0.1), (128_000, 0.1), _CONGESTED
CONGESTING_S = 3.0
"""The time from the first of these steps to the last."""


class ServerFaults:
    """The faults of one server or its links. Each returns the function that ends it."""

    def __init__(self, cluster: SimulatedCluster, rng: SeededRandom) -> None:
        self._cluster = cluster
        self._rng = rng
        switch = cluster.switch
        self.total: dict[str, Callable[[SocketServer], Undo]] = {
            "crash": self._crash,
            "power cut": self._cut_power,
            "freeze": self._freeze,
            "cut off from its peers": lambda server: self.partition(server.name, list(cluster.servers)),
            "cut off from everything": lambda server: self.partition(server.name, None),
            "outgoing peer connections dropped": lambda server: self._block_outgoing(server, self._peers(server)),
            "incoming peer connections dropped": lambda server: switch.block(server.name, PEER_PORT),
        }
        """After these faults the server can't lead."""
        self.partial: dict[str, Callable[[SocketServer], Undo]] = {
            "cut off from one peer": lambda server: self.partition(server.name, [rng.choice(self._peers(server))]),
            "connections to one peer dropped": lambda server: self._block_outgoing(
                server, [rng.choice(self._peers(server))]
            ),
            "client port blocked": lambda server: switch.block(server.name, CLIENT_PORT),
            "client port blocked for one agent": lambda server: switch.block(
                server.name, CLIENT_PORT, [rng.choice(list(cluster.hosts))]
            ),
            "congested uplink": lambda server: switch.limit(switch.uplinks, server.name, *_CONGESTED),
            "gradually congested uplink": self._congest_gradually,
            "MTU black hole": lambda server: switch.drop_large_packets(server.name),
        }
        """After these faults the server may still lead."""
        self.all = self.total | self.partial

    def partition(self, name: str, others: list[str] | None) -> Undo:
        links = self._cluster.partition([name], others)
        return lambda: self._cluster.network.reconnect(links)

    def delay_gradually(self, server: SocketServer) -> Undo:
        """Let the delay between the server and some agents grow, in one direction or both."""
        rng, hosts = self._rng, list(self._cluster.hosts)
        requests = [(host, server.name) for host in rng.sample(hosts, rng.randint(1, len(hosts)))]
        replies = [(receiver, sender) for sender, receiver in requests]
        links = rng.choice([requests, replies, requests + replies])
        return self._cluster.switch.delay(links, rng.uniform(4.0, 10.0), ramp_s=rng.uniform(2.0, 15.0))

    def _peers(self, server: SocketServer) -> list[str]:
        return [name for name in self._cluster.servers if name != server.name]

    def _crash(self, server: SocketServer) -> Undo:
        server.crash()
        return server.start

    def _cut_power(self, server: SocketServer) -> Undo:
        """Crash without closing the connections."""
        return _undo_all(self.partition(server.name, None), self._crash(server))

    def _freeze(self, server: SocketServer) -> Undo:
        server.pause()
        return server.resume

    def _congest_gradually(self, server: SocketServer) -> Undo:
        """Congest the uplink in steps, so that adaptive timeouts can follow it."""
        switch, loop = self._cluster.switch, asyncio.get_running_loop()
        limit, step_s = partial(switch.limit, switch.uplinks, server.name), CONGESTING_S / (len(_CONGESTING) - 1)
        timers = [loop.call_later(number * step_s, limit, *step) for number, step in enumerate(_CONGESTING) if number]
        return _undo_all(limit(*_CONGESTING[0]), *(timer.cancel for timer in timers))

    def _block_outgoing(self, server: SocketServer, peers: list[str]) -> Undo:
        return _undo_all(*(self._cluster.switch.block(peer, PEER_PORT, [server.name]) for peer in peers))


async def wait_for_heartbeat(cluster: SimulatedCluster, servers: list[SocketServer]) -> SocketServer | None:
    """Return the first of these servers to which an agent sends a heartbeat, at that moment, or None.

    A fault that begins then is the worst for the agent's node: its last heartbeat is an interval old.
    """
    names, receivers, on_send = {server.name for server in servers}, asyncio.Queue[str](), cluster.switch.on_send

    def watch(sender: str, receiver: str, frame: bytes, is_request: bool) -> None:
        on_send(sender, receiver, frame, is_request)
        if receiver in names and frame[1:4] != write_batch.TAG and isinstance(decode_request(frame).body, AgentBeat):
            receivers.put_nowait(receiver)

    cluster.switch.on_send = watch
    try:
        async with asyncio.timeout(_HEARTBEAT_WAIT_S):
            return cluster.servers[await receivers.get()]
    except TimeoutError:
        return None
    finally:
        cluster.switch.on_send = on_send


def _undo_all(*steps: Undo) -> Undo:
    return lambda: [undo() for undo in steps]


class Faults:
    def __init__(self, cluster: SimulatedCluster, rng: SeededRandom) -> None:
        self.counts: Counter[str] = Counter()
        self._cluster = cluster
        self._rng = rng
        self._is_over = asyncio.Event()
        self._affected: set[str] = set()
        """Servers and hosts that have a fault. Each has at most one."""
        self._server_faults = ServerFaults(cluster, rng)
        self._host_faults: dict[str, Callable[[SimulatedHost], Awaitable[None]]] = {
            "pause": self._pause,
            "restart": self._restart,
            "cut off from servers": self._cut_off,
        }

    async def run(self, seconds: float) -> None:
        """Inject faults for this long, and then end them."""
        rng = self._rng
        mean_interval_s = rng.choice([0.5, 1.5, 4.0])
        asyncio.get_running_loop().call_later(seconds, self._is_over.set)
        async with asyncio.TaskGroup() as tasks:
            while not await self._sleep(rng.expovariate(1 / mean_interval_s)):
                name = rng.choice([*self._cluster.servers, *self._cluster.hosts])
                if name not in self._affected:
                    self._affected.add(name)
                    tasks.create_task(self._inject(name))

    async def heal(self) -> list[SimulatedHost]:
        """Give a minority of the servers a permanent fault, or none, and return the healthy hosts."""
        servers, hosts = list(self._cluster.servers.values()), list(self._cluster.hosts.values())
        for server in self._rng.sample(servers, (len(servers) - 1) // 2):
            if self._rng.happens(0.8):
                kind = self._rng.choice(list(self._server_faults.total))
                self._record(server.name, f"permanent {kind}")
                self._server_faults.total[kind](server)
        for host in hosts[HEALTHY_HOSTS:]:
            self._record(host.name, "permanent cut off from servers")
            self._cluster.partition([host.name])
        return hosts[:HEALTHY_HOSTS]

    async def _inject(self, name: str) -> None:
        server = self._cluster.servers.get(name)
        if server is None:
            kind = self._rng.choice(list(self._host_faults))
            self._record(name, kind)
            await self._host_faults[kind](self._cluster.hosts[name])
        elif self._rng.happens(0.15):
            self._record(name, "connections reset")
            server.socket.disconnect()
        else:
            is_total = self._rng.happens(0.7) or len(self._cluster.servers) == 1
            faults = self._server_faults.total if is_total else self._server_faults.partial
            kind = self._rng.choice(list(faults))
            self._record(name, kind)
            undo = faults[kind](server)
            await self._wait_a_while()
            undo()
        self._cluster.record(name, "recovered")
        self._affected.remove(name)

    async def _pause(self, host: SimulatedHost) -> None:
        host.pause()
        await self._wait_a_while()
        host.resume()

    async def _restart(self, host: SimulatedHost) -> None:
        await self._rng.choice([host.kill, host.stop])()
        await self._wait_a_while()
        await host.start()

    async def _cut_off(self, host: SimulatedHost) -> None:
        servers = list(self._cluster.servers)
        unreachable = self._rng.sample(servers, self._rng.randint(1, len(servers)))
        undo = self._server_faults.partition(host.name, unreachable)
        await self._wait_a_while()
        undo()

    async def _wait_a_while(self) -> None:
        await self._sleep(self._rng.choice(_DURATIONS_S) * self._rng.uniform(0.5, 1.5))

    async def _sleep(self, seconds: float) -> bool:
        """Sleep, but not beyond the first phase. Return whether that phase is over."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._is_over.wait()
        return self._is_over.is_set()

    def _record(self, name: str, kind: str) -> None:
        self.counts[f"fault: {kind}"] += 1
        self._cluster.record(name, f"fault: {kind}")
