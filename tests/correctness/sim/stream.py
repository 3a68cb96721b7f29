"""The change stream in the simulator: a view that is assembled from deltas equals the query's result at
the same index, with the token's permissions at that index.

    python -m tests.correctness.sim.stream --seeds 1..50 --seconds 30

The servers and their faults are those of the main simulator. One client changes the catalog and the ACLs, and
restores an archive. Subscribers use the client library's assembler; they read slowly, lose deltas and
move between servers. Pages and the changelog are tiny, so that rare cases are common.
"""

import argparse
import hashlib
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from itertools import count
from pathlib import Path
from typing import TextIO
from unittest import mock

from coordd.client.protocol.subscriptions import Subscription, Subscriptions
from coordd.messages import command as c
from coordd.messages.archive import ArchiveInfo, BeginRestore, ClearRestore, FinishRestore, RestoreRows
from coordd.messages.client import (
    PROTOCOL_VERSION,
    Body,
    Credit,
    Error,
    Keepalive,
    Ok,
    Request,
    Unsubscribe,
    Write,
    Written,
)
from coordd.messages.query import ListNodes, Query, QueryResult, ServiceHealth
from coordd.messages.stream import Delta
from coordd.state.machine import Applied, Machine
from coordd.state.stream import catalog, changelog
from coordd.types import Index, Term
from tests.correctness.sim.checkers.violation import Violation, check
from tests.correctness.sim.randomness import SeededRandom, parse_seeds
from tests.correctness.sim.run import Outcome, run
from tests.correctness.sim.simulation import Simulation
from tests.correctness.sim.virtual.environment import Options
from tests.correctness.sim.virtual.server import ClientReply, ClientRequest
from tests.support.server.builders import write
from tests.support.state.exported import export_of
from tests.support.state.harness import StateHarness as State

ROOT = "root"
TOKENS = (ROOT, "first", "second")
QUERIES = (ServiceHealth("web"), ServiceHealth("web"), ServiceHealth("web", mesh=True), ListNodes())
RULES = (
    '{"service_prefix": {"": "read"}, "node_prefix": {"": "read"}}',
    '{"service_prefix": {"": "read"}, "node_prefix": {"": "read"}, "key": {"a": "read"}}',
    '{"service": {"web": "read"}, "node_prefix": {"": "read", "n1": "deny"}}',
    '{"service_prefix": {"": "read", "web": "deny"}, "node": {"n2": "read", "n3": "read"}}',
)
KEEPALIVE_S = 0.5


def _hashed(secret: str) -> bytes:
    return hashlib.sha256(secret.encode()).digest()


def _registration(rng: SeededRandom) -> c.Register:
    """Return the registration of a node with random instances, whose names and mesh details may change."""
    ids = rng.sample(["a", "b", "c", "d"], rng.choice([1, 1, 1, 4]))
    services = tuple(c.ServiceDefinition(each, rng.choice(["web", "web", "Web", "db"])) for each in ids)
    details = tuple(c.ServiceDetails(each, "connect-proxy", rng.choice(["web", "db"])) for each in ids[:1])
    status: c.CheckStatus = rng.choice(["passing", "warning", "critical"])
    checks = (c.CheckDefinition(f"check{rng.randrange(2)}", "check", status, rng.choice(["", ids[0]])),)
    node, address = f"n{rng.randrange(6)}", f"10.0.0.{rng.choice([1, 1, 1, 2])}"
    return c.Register(node, address, services=services, checks=checks, service_details=details[: rng.randrange(2)])


def _archive(rng: SeededRandom) -> list[bytes]:
    state = State()
    for _ in range(5):
        state.done(_registration(rng))
    export = export_of(state.machine)
    chunks = list(iter(export.next, b""))
    export.close()
    state.close()
    return chunks


class _Client:
    def __init__(self, sim: StreamSimulation, name: str) -> None:
        self.sim, self.env, self.name = sim, sim.env, name
        self.rng = sim.env.rng.branch(name)
        self._requests = count(1)

    def send(self, server: str, token: str, body: Body) -> int:
        request = Request(PROTOCOL_VERSION, next(self._requests), token, 1_000, body)
        self.env.network.send(self.name, server, ClientRequest(self.name, request), reliable=True)
        return request.id


class Writer(_Client):
    """Sends one command after the other to the leader, and repeats each until it is applied."""

    def __init__(self, sim: StreamSimulation) -> None:
        super().__init__(sim, "writer")
        self._archive = _archive(self.rng)
        self._queue: list[c.Command] = [c.AclBootstrap("id-root", _hashed(ROOT))]
        self._request = 0
        for token in TOKENS[1:]:
            self._queue += [c.AclPutPolicy(token, RULES[0]), self._token(token)]

    def _token(self, secret: str) -> c.Command:
        return c.AclPutToken(f"id-{secret}", _hashed(secret), (secret,))

    def _next(self) -> list[c.Command]:
        rng, token = self.rng, self.rng.choice(TOKENS[1:])
        if rng.happens(0.01):
            chunks = [RestoreRows("r", number, chunk) for number, chunk in enumerate(self._archive)]
            begin = BeginRestore("r", ArchiveInfo(1, 1, 0, 1, False))
            return [*[ClearRestore()] * 6, begin, *chunks, FinishRestore("r", len(chunks))]
        if rng.happens(0.01):
            return [c.AclDeleteToken(f"id-{token}"), _registration(rng), self._token(token)]
        if rng.happens(0.05):
            return [c.AclPutPolicy(token, rng.choice(RULES))]
        if rng.happens(0.2):
            return [c.Deregister(f"n{rng.randrange(6)}", rng.choice(["", "a", "b", "c"]))]
        return [_registration(rng)]

    def begin(self, unless_answered: int = 0) -> None:
        if self.sim.faults.over or (unless_answered and unless_answered != self._request):
            return
        self._queue = self._queue or self._next()
        leader = self.sim.leader()
        body: Write = write(self._queue[0])
        token = "" if isinstance(self._queue[0], c.AclBootstrap) else ROOT
        self._request = self.send(leader.name if leader else "s1", token, body)
        self.env.schedule.after(0.3, self.begin, self._request)

    def deliver(self, reply: ClientReply) -> None:
        is_refused = isinstance(reply.body, Error) and reply.body.code in ("denied", "invalid", "conflict")
        if reply.request == self._request and (isinstance(reply.body, Written) or is_refused):
            command, self._request = self._queue.pop(0), 0
            is_done = isinstance(reply.body, Written) and isinstance(reply.body.result, c.Done)
            self.env.counts[f"stream {type(command).__name__}"] += is_done
            self.env.schedule.after(self.rng.random() * 0.02, self.begin)


class Subscriber(_Client):
    def __init__(self, sim: StreamSimulation, name: str) -> None:
        super().__init__(sim, name)
        self.subscription = Subscription(self.rng.choice(QUERIES), self.rng.choice(TOKENS))
        self._all = Subscriptions(count(1).__next__)
        self._all.add(self.subscription)
        self._delay = self.rng.choice([0.0, 0.05, 1.0])
        self.server = ""
        self.servers: Callable[[], list[str]] = sim._targets
        self._request = self._incarnation = 0
        self._heard = False

    def begin(self) -> None:
        is_lost = self.server not in self.servers() or self._incarnation != self.sim.servers[self.server].incarnation
        if is_lost or not self._heard or (self.rng.happens(0.1) and not self.sim.faults.over):
            self._subscribe()
        self._heard = False
        self.send(self.server, "", Keepalive())
        self.env.schedule.after(KEEPALIVE_S, self.begin)

    def _subscribe(self) -> None:
        if self.server:
            self.send(self.server, "", Unsubscribe(self.subscription.number))
        self.server = self.rng.choice(self.servers())
        self._incarnation = self.sim.servers[self.server].incarnation
        self._all.place(self.subscription, self.server)
        self._request = self.send(self.server, self.subscription.token, self.subscription.subscribe())

    def deliver(self, reply: ClientReply) -> None:
        self._heard |= isinstance(reply.body, Ok)
        if reply.request != self._request or not isinstance(delta := reply.body, Delta):
            return
        counts, subscription = self.env.counts, self.subscription
        if delta.more and self.rng.happens(0.02):  # lost, which the next delta reveals
            return
        if not self._all.follows(subscription, delta):
            counts["stream gaps"] += 1
            self._subscribe()
            return
        counts["stream resumptions"] += delta.sequence == 1 and not delta.snapshot
        counts["stream restarts"] += delta.sequence > 1 and delta.snapshot
        self._all.to_deliver(subscription, delta, self.env.schedule.now)
        if not delta.more:
            counts["stream filtered views" if delta.filtered else "stream views"] += 1
            self.sim.views[delta.index].append((subscription.query, subscription.token, subscription.assembler.value))
        self.env.schedule.after(self.rng.random() * self._delay, self._processed)

    def _processed(self) -> None:
        if credit := self._all.credit_due(self.subscription):
            self.send(self.server, "", Credit(self.subscription.number, credit))


def _result(machine: Machine, query: Query, token: str) -> QueryResult | None:
    identity = machine.authorizer(token)
    return None if identity is None else machine.query(query, identity[1]).value


class StreamSimulation(Simulation):
    def __init__(self, options: Options, directory: Path, trace_file: TextIO | None = None) -> None:
        super().__init__(options, directory, trace_file)
        self.clients, self.watchers = {}, {}
        self.pinned_reader.over = True
        self.views: defaultdict[Index, list[tuple[Query, str, QueryResult | None]]] = defaultdict(list)
        self._subscribers = [Subscriber(self, f"watcher{number}") for number in range(8)]
        self._by_name: dict[str, Writer | Subscriber] = {each.name: each for each in (Writer(self), *self._subscribers)}
        self._log: dict[Index, tuple[Term, bytes]] = {}

    def run(self) -> None:
        applied = self.env.oracle.applied

        def recorded(first: Index, entries: Sequence[tuple[Term, bytes]], results: Sequence[Applied]) -> None:
            self._log.update(enumerate(entries, first))
            applied(first, entries, results)

        for client in self._by_name.values():
            self.env.schedule.after(1.0, client.begin)
        with mock.patch.object(self.env.oracle, "applied", recorded):
            super().run()
        self._check_views()

    def _deliver(self, receiver: str, message: object) -> None:
        if isinstance(message, ClientReply) and receiver in self._by_name:
            self._by_name[receiver].deliver(message)
        else:
            super()._deliver(receiver, message)

    def _converge(self) -> None:
        """Also wait until each subscriber whose token exists has the current result."""
        super()._converge()
        for subscriber in self._subscribers:
            subscriber.servers = lambda: [server.name for server in self.members() if server.name in self._core]

        def outdated() -> list[str]:
            return [each.name for each in self._subscribers if not self._is_current(each)]

        schedule = self.env.schedule
        for _ in range(int(self.liveness_timeout)):
            schedule.run(schedule.now + 1)
            if not outdated():
                return
        raise Violation(15, "a subscriber does not see the state", subscribers=outdated())

    def _is_current(self, subscriber: Subscriber) -> bool:
        if (leader := self.leader()) is None:
            return False
        subscription = subscriber.subscription
        return _result(leader.node.machine, subscription.query, subscription.token) in (
            None,
            subscription.assembler.value,
        )

    def _check_views(self) -> None:
        machine = Machine.open(":memory:")
        for index, entry in sorted(self._log.items()):
            machine.apply(index, [entry])
            for query, token, value in self.views.pop(index, ()):
                expected = _result(machine, query, token)
                about = {"index": index, "query": query, "token": token, "value": value, "expected": expected}
                check(value == expected, 15, "an assembled view differs from the state", **about)
        machine.close()
        check(not self.views, 15, "a view has an index that was never applied", indexes=sorted(self.views))


def run_stream(seed: int, seconds: float) -> Outcome:
    rng = SeededRandom(f"stream/{seed}")
    with (
        mock.patch.object(catalog, "MAX_ENTRIES", rng.choice([1, 3, 128])),
        mock.patch.multiple(changelog, MAX_ENTRIES=rng.choice([8, 30, 1000]), MAX_FLOORS=rng.choice([1, 100])),
    ):
        return run(Options(seed, seconds, servers=3), simulation_class=StreamSimulation)


def main() -> int:
    parser = argparse.ArgumentParser(description="Check the change stream in the simulator.")
    parser.add_argument("--seeds", type=parse_seeds, default="1..10", help="FIRST..LAST")
    parser.add_argument("--seconds", type=float, default=20.0, help="simulated seconds of faults in each run")
    arguments = parser.parse_args()
    counts, failed = Counter[str](), 0
    for seed in arguments.seeds:
        outcome = run_stream(seed, arguments.seconds)
        counts.update(outcome.summary.counts)
        failed += bool(outcome.failure)
        print(f"seed {seed}: {outcome.failure or 'ok'}", flush=True)
    for name in sorted(name for name in counts if name.startswith(("stream", "elections", "snapshots"))):
        print(f"{counts[name]:8} {name}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
