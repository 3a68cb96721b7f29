"""Count the function calls of a write in each server: `python -m tests.bench.calls`.

Three real servers run in one process. Their event loops are stepped in turn and their clocks are frozen, so nothing
periodic runs between writes, and the counts don't depend on the machine's load. The output shows calls of Python and
built-in functions, loop iterations, and the coordd modules that a write enters.

- `--clients N` sends N concurrent writes, which arrive together.
- `--history` enables the watch history.
- `--kubernetes` writes transactions and watches the changes, like Kubernetes' API server.
- `--functions M` lists the M most frequently called functions.

For one client without `--history`, it exits with 1 if a server makes a quarter more calls than `EXPECTED`.
"""

import argparse
import hashlib
import json
import math
import random
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from operator import getitem
from pathlib import Path
from types import FrameType
from typing import Any
from unittest.mock import patch

import msgspec

from coordd.messages.client import PROTOCOL_VERSION, Body, BootstrapRequest, Error, ReplyBody, Request, Write
from coordd.messages.codec import decode_reply, encode_request
from coordd.messages.command import AclBootstrap, AclPutPolicy, AclPutToken, Command, encode
from coordd.messages.keyspace import SetHistory
from coordd.messages.levels import SUPPORTED
from coordd.processes.log_output import open_log
from coordd.processes.sd_notify import ServiceManager
from coordd.server import daemon as daemons
from coordd.server.consensus.apply_schedule import MAX_DELAYED_ENTRIES
from coordd.server.runtime import small_writes
from coordd.server.settings import ServerSettings
from coordd.settings.config import load
from coordd.transport.clients import Connection, Poller, open_context
from coordd.transport.security import generate
from coordd.transport.sockets import close_context
from tests.bench.load import Updater, Watcher, Writer
from tests.correctness.sim.gc_pause import gc_disabled
from tests.correctness.sim.simulation import memory_directory
from tests.support.cluster import ServerCluster
from tests.support.waiting import TIMEOUT_S

OURS = str(Path(daemons.__file__).parents[1]) + "/"
TICK = 0.005
"""The clock step, in seconds, while waiting for something that needs time, such as an election."""
MAX_ITERATIONS = 3000
WARM_UP = 10
SECRET = "writer"
EXPECTED = {"put": {"leader": 313, "follower": 128}, "kubernetes": {"follower": 185}}
"""The calls of Python functions for one write of one client."""
MARGIN = 1.25


@dataclass
class Cost:
    """The calls and loop iterations of one server."""

    functions: Counter[str] = field(default_factory=Counter)
    built_in: Counter[str] = field(default_factory=Counter)
    turns: int = 0

    def record(self, frame: FrameType, event: str, called: Any) -> None:
        """Count one event of `sys.setprofile`."""
        if event == "call":
            code = frame.f_code
            self.functions[f"{code.co_filename.removeprefix(OURS)}: {code.co_qualname}"] += 1
        elif event == "c_call":
            self.built_in[getattr(called, "__qualname__", str(called))] += 1

    def modules(self, writes: int) -> int:
        """Count the coordd modules with at least one call per four writes."""
        entered: Counter[str] = Counter()
        for name, count in self.functions.items():
            if not name.startswith(("/", "<")):
                entered[name.partition(":")[0]] += count
        return sum(count >= writes / 4 for count in entered.values())


class Clock:
    """A manual clock. Like the real one, `read` is a built-in, so it adds no Python call."""

    def __init__(self) -> None:
        self._now = [1_000_000.0]
        self.read: Callable[[], float] = partial(getitem, self._now, 0)

    def advance(self, seconds: float) -> None:
        self._now[0] += seconds


class SteppedServer:
    """A server whose event loop is stepped manually."""

    def __init__(self, settings: ServerSettings) -> None:
        self.name = settings.name
        self.cost: Cost | None = None
        """Calls are counted only while this is set."""
        log = open_log("json", "error", name=settings.name)
        self.daemon = daemons.Daemon(settings, log, lambda: settings, ServiceManager({}))
        self._poller = Poller()
        for source in (self.daemon._peer_sockets, self.daemon._client_socket, self.daemon._wakeup):
            self._poller.register(source)

    @property
    def leads(self) -> bool:
        return self.daemon._node.ready

    def run_once(self, wait: float, *, time_passed: bool = False) -> None:
        """Wait up to `wait` seconds for input, and run the loop until it is idle."""
        ready = self._poller.poll(wait)
        if not ready and not time_passed:
            return
        if self.cost is not None:
            sys.setprofile(self.cost.record)
        turns = 1
        self.daemon._loop.run_once(ready)
        while not self.daemon._sleep():
            self.daemon._loop.run_once(self._poller.poll(0.0))
            turns += 1
        sys.setprofile(None)
        if self.cost is not None:
            self.cost.turns += turns


class SteppedCluster:
    """Three servers, of which the first leads."""

    def __init__(self, servers: list[SteppedServer], clock: Clock) -> None:
        self.servers = servers
        self._clock = clock

    def ask(self, connection: Connection, body: Body, token: str = "") -> ReplyBody:
        """Send a request, and advance the clock until it succeeds."""
        request = encode_request(Request(PROTOCOL_VERSION, 1, token, 60_000, body))
        sent = False
        until = time.monotonic() + TIMEOUT_S  # the sockets need real time
        while time.monotonic() < until:
            sent = sent or (connection.up and connection.send(request))
            if sent and (frames := connection.receive(1)):
                reply = decode_reply(frames[0]).body
                if not isinstance(reply, Error):
                    return reply
                sent = False
            self.pass_time()
        raise AssertionError(f"no answer to {body}")

    def pass_time(self) -> None:
        self._clock.advance(TICK)
        for server in self.servers:
            server.run_once(0.001, time_passed=True)
        first = self.servers[0].daemon
        for server in self.servers[1:]:
            if server.leads:  # on a busy machine the clock outruns the sockets, which causes elections
                server.daemon._node.transfer(first._me, self._clock.read())

    @property
    def is_stable(self) -> bool:
        """Return whether the first server leads, and all others follow it."""
        leaders = {server.daemon._node.raft.replica.leader for server in self.servers}
        return self.servers[0].leads and leaders == {self.servers[0].daemon._me}

    def write(self, writers: Iterable[Writer]) -> None:
        """Send one write of each writer before any server runs, and step the servers until all are acknowledged."""
        waiting = set(writers)
        for writer in waiting:
            writer.send()
        if len(waiting) > 1:
            time.sleep(0.02)  # let all requests arrive, so that they form one batch
        leader, *followers = self.servers
        for _ in range(MAX_ITERATIONS):
            leader.run_once(0.05)
            for follower in followers:  # the leader sees the acknowledgements one at a time
                follower.run_once(0.05)
                leader.run_once(0.05)
            for writer in list(waiting):
                for frame in writer.connection.receive(1):
                    writer.take(frame)
                    waiting.discard(writer)
            if not waiting:
                return
        raise AssertionError("a write was not answered")


@contextmanager
def cluster_in_memory(
    clients: int, *, history: bool = False, kubernetes: bool = False
) -> Iterator[tuple[SteppedCluster, list[Writer]]]:
    """Yield a bootstrapped cluster with ACLs, and registered writers that are connected to its leader."""
    clock = Clock()
    context = open_context()
    with (
        memory_directory() as directory,
        ServerCluster(directory / "cluster") as files,
        patch.object(daemons, "clock", clock.read),
        # On a busy machine, real durations would move applies to a task and log writes to their thread.
        patch.object(daemons, "thread_time_without_gc", lambda: 0.0),
        patch.object(daemons, "_SLICE_WAIT_S", None),
        patch.object(small_writes, "_SLOW_S", math.inf),
    ):
        servers = [SteppedServer(load(ServerSettings, process.config)) for process in files.servers]
        cluster = SteppedCluster(servers, clock)
        first = files.servers[0]
        kinds = [*[Updater] * clients, Watcher] if kubernetes else [Writer] * clients
        connections = [
            Connection.to_server(context, first.client_address, first.keys.public, generate()) for _ in kinds
        ]
        try:
            cluster.ask(connections[0], BootstrapRequest())
            _allow_writers(cluster, connections[0], history=history or kubernetes)
            while any(server.daemon._node.machine.feature_level < SUPPORTED for server in servers):
                cluster.pass_time()  # writes take another code path at lower levels
            for connection in connections:
                while not connection.up:
                    cluster.pass_time()
            while not cluster.is_stable:
                cluster.pass_time()
            writers = [
                kind(connection, SECRET, random.Random(number))
                for number, (kind, connection) in enumerate(zip(kinds, connections, strict=True))
            ]
            for _ in range(WARM_UP):
                cluster.write(writers)
            yield cluster, writers
        finally:
            for server in servers:
                server.daemon.close()
            close_context(context)


def _allow_writers(cluster: SteppedCluster, connection: Connection, *, history: bool) -> None:
    def write(command: Command, token: str = "") -> None:
        cluster.ask(connection, Write(msgspec.Raw(encode(command))), token)

    write(AclBootstrap("management", hashlib.sha256(b"management").digest()))
    write(AclPutPolicy("bench", json.dumps({"key_prefix": {"bench/": "write"}})), "management")
    write(AclPutToken("bench", hashlib.sha256(SECRET.encode()).digest(), ("bench",)), "management")
    if history:
        write(SetHistory(), "management")


def count(clients: int, rounds: int, *, history: bool = False, kubernetes: bool = False) -> list[Cost]:
    """Return the cost of `clients` times `rounds` writes for each server, the leader first."""
    with cluster_in_memory(clients, history=history, kubernetes=kubernetes) as (cluster, writers):
        costs = [Cost() for _ in cluster.servers]
        for server, cost in zip(cluster.servers, costs, strict=True):
            server.cost = cost
        with gc_disabled():  # finalizers of unrelated objects would count as a server's calls
            for _ in range(rounds):
                cluster.write(writers)
        return costs


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.calls", description=__doc__)
    parser.add_argument("--clients", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=MAX_DELAYED_ENTRIES)  # followers apply that often
    parser.add_argument("--functions", type=int, default=0, metavar="M")
    parser.add_argument("--history", action="store_true")
    parser.add_argument("--kubernetes", action="store_true")
    options = parser.parse_args()
    costs = count(options.clients, options.rounds, history=options.history, kubernetes=options.kubernetes)
    writes = options.clients * options.rounds
    expected = EXPECTED["kubernetes" if options.kubernetes else "put"] if options.clients == 1 else {}
    status = 0
    print(f"for one write, {options.clients} at a time  functions  built-in  turns  modules")
    for name, cost in zip(("leader", "follower", "follower"), costs, strict=True):
        called, built_in = cost.functions.total() / writes, cost.built_in.total() / writes
        print(f"{name:30}  {called:9.1f}  {built_in:8.1f}  {cost.turns / writes:5.1f}  {cost.modules(writes):7}")
        for function, times in (cost.functions + cost.built_in).most_common(options.functions):
            print(f"    {times / writes:8.2f}  {function}")
        if not options.history and called > MARGIN * expected.get(name, math.inf):
            print(f"    too many calls: expected about {expected[name]}")
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
