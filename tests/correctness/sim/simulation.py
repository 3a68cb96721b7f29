"""One run of the simulator: a cluster, its clients and its faults, all derived from one seed.

The first phase checks safety: anything may fail. The second checks liveness: a quorum of servers, the "core", is
healed, while the others stay down or partitioned. Within a bounded time the core must elect a leader, complete all
pending requests, accept new writes and converge.
"""

import contextlib
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import TextIO

import msgspec

from coordd.access.authorizer import Authorizer
from coordd.errors import CoorddError
from coordd.messages import levels
from coordd.messages.query import KvList, KvPairs
from coordd.raft.membership import begin_promotion
from coordd.raft.settings import RaftSettings
from coordd.types import Configuration
from tests.correctness.sim.bootstrap import Bootstrap
from tests.correctness.sim.checkers.history import History
from tests.correctness.sim.checkers.invariants import Invariants
from tests.correctness.sim.checkers.ledger import is_quorum
from tests.correctness.sim.checkers.oracle import Oracle
from tests.correctness.sim.checkers.paranoid import ParanoidChecker
from tests.correctness.sim.checkers.violation import Violation
from tests.correctness.sim.clients.pinned_reader import PinnedReader
from tests.correctness.sim.clients.watcher import Watcher
from tests.correctness.sim.clients.workload import Client, Mix
from tests.correctness.sim.disk_wipes import DiskWipes
from tests.correctness.sim.faults import Faults
from tests.correctness.sim.membership import Operator, member
from tests.correctness.sim.randomness import SeededRandom
from tests.correctness.sim.trace import Trace
from tests.correctness.sim.virtual.clock import Schedule
from tests.correctness.sim.virtual.environment import Environment, Options, Tuning
from tests.correctness.sim.virtual.network import Conditions, Network
from tests.correctness.sim.virtual.partitions import between
from tests.correctness.sim.virtual.server import ClientReply, VirtualServer

NEVER = 3600
"""A scrub interval in seconds that no run reaches."""
LIVENESS_TIMEOUT_S = 20.0
"""The time in which a healed cluster must finish all requests (invariant 17), not counting the election timer."""
MAX_TIMER_FACTOR = 4
"""An election timer lasts up to two election timeouts, and two more on a server of low priority."""
EVERYTHING = Authorizer(management=True)
SAMPLE_S = 0.05
"""The interval at which the run samples whether there is a leader."""


@contextlib.contextmanager
def memory_directory() -> Iterator[Path]:
    """Create a temporary directory, in /dev/shm if that exists."""
    shared = Path("/dev/shm")
    directory = Path(tempfile.mkdtemp(prefix="coordd-sim-", dir=shared if shared.is_dir() else None))
    try:
        yield directory
    finally:
        shutil.rmtree(directory, ignore_errors=True)


class Simulation:
    """`run` raises Violation, or an InvariantError of the servers."""

    def __init__(self, options: Options, directory: Path, trace_file: TextIO | None = None) -> None:
        rng = SeededRandom(f"coordd/{options.seed}")
        schedule = Schedule()
        network = Network(schedule, rng.branch("network"), self._deliver, _conditions(rng.branch("links")))
        self.servers: dict[str, VirtualServer] = {}
        self._paranoid = ParanoidChecker(schedule, self.servers) if options.paranoid else None
        checker = self._paranoid or Invariants()
        self.env = Environment(
            options,
            _tuning(rng.branch("tuning")),
            rng,
            schedule,
            network,
            checker,
            Oracle(checker.ledger, lambda: schedule.now),
            Trace(trace_file, str(directory)),
            directory,
        )
        names = [f"s{number}" for number in range(1, options.servers + 3)]
        self.servers.update({name: VirtualServer(self.env, name, rng.branch(name)) for name in names})
        self._initial_voters = names[: options.servers]
        old_level = rng.branch("level").randrange(levels.FIRST, levels.OLDEST_SERVED)
        self.initial_level = levels.SUPPORTED if options.seed % 3 else old_level
        self.history = History()
        mix = Mix.draw(rng.branch("mix"), locks=options.locks)
        count = rng.branch("clients").randint(5, 10)
        self.clients = {
            f"c{n}": Client(
                self.env, f"c{n}", self._targets, mix, self.history, self.env.oracle, options.locks or n % 2 == 0
            )
            for n in range(count)
        }
        watchers = rng.branch("watchers").choice([0, 1])
        self.watchers = {
            f"w{n}": Watcher(
                self.env, f"w{n}", self._targets, lambda name: self.servers[name].incarnation, self.history
            )
            for n in range(watchers)
        }
        self.pinned_reader = PinnedReader(self.env)
        if self._paranoid is not None:
            network.on_send = self._paranoid.response_checker.on_send
        self.operator = Operator(self, rng.branch("operator"))
        self.faults = Faults(self, rng.branch("faults"))
        self.disk_wipes = DiskWipes(self, rng.branch("emptied"))
        self._choose_faulty_disks(rng.branch("minority"))
        self.liveness_timeout = LIVENESS_TIMEOUT_S + MAX_TIMER_FACTOR * self.env.tuning.raft.max_election_timeout
        self._bootstrap: Bootstrap | None = None
        self._samples_with_leader = self._samples = 0
        self._core: set[str] = set()

    def _choose_faulty_disks(self, rng: SeededRandom) -> None:
        """Choose the disks that may fail and lose data. Every configuration keeps a quorum without them."""
        if self.env.options.bootstrap:
            return  # bootstrap needs every server
        voters = len(self._initial_voters)
        maximum = (voters - 1) // 2
        hosts = self._initial_voters
        if self.operator.changes:
            maximum, hosts = min(1, maximum), list(self.servers)
        if self.env.options.admit:
            maximum = 0  # wipes already use up the minority
        for name in rng.sample(hosts, min(maximum, rng.choice([0, 1, 2, 2]))):
            self.servers[name].disk.health.faulty = True
        for server in self.servers.values():
            server.on_exit, server.on_elected = self.faults.died, self._elected
            server.is_up = lambda name: self.servers[name].up

    def _elected(self, server: VirtualServer) -> None:
        self.operator.elected(server)
        for other in self.servers.values():
            if other is not server and other.leads and other.node.raft.lease_valid(other.now()):
                self.env.invariants.lease_holds(other.id, other.term, server.id, server.term)

    # --- membership ---

    def configuration(self) -> Configuration:
        """Return the newest committed configuration."""
        ledger = self.env.invariants.ledger
        committed = [(index, c) for (index, term), c in ledger.configurations.items() if self._committed(index, term)]
        return max(committed, key=lambda pair: pair[0])[1] if committed else self._initial_configuration

    def configurations(self) -> list[Configuration]:
        """Return the newest committed configuration, and all later ones that some server still has."""
        ledger = self.env.invariants.ledger
        committed = max((i for (i, t) in ledger.configurations if self._committed(i, t)), default=1)
        logs = [log for record in ledger.records.values() for log in (record.durable, record.submitted)]
        return [
            configuration
            for (index, term), configuration in ledger.configurations.items()
            if (index == committed and (index == 1 or self._committed(index, term)))
            or (index > committed and any(log.term(index) == term for log in logs))
        ]

    def _committed(self, index: int, term: int) -> bool:
        ledger = self.env.invariants.ledger
        return index == 1 or (index <= ledger.commit and ledger.committed[index] == term)

    def members(self) -> list[VirtualServer]:
        ids = {m.id for m in self.configuration().members}
        return [server for server in self.servers.values() if server.id in ids]

    def is_bootstrapping(self, server: VirtualServer) -> bool:
        return server.name in self._initial_voters and self.env.invariants.ledger.commit == 0

    def _targets(self) -> list[str]:
        return [server.name for server in self.members()]

    def leader(self) -> VirtualServer | None:
        leaders = [server for server in self.servers.values() if server.leads]
        return max(leaders, key=lambda server: server.term, default=None)

    # --- the run -----------------------------------------------------------------------------------------------------

    def run(self) -> None:
        self._start_cluster()
        schedule = self.env.schedule
        for client in self.clients.values():
            client.begin()
        for watcher in self.watchers.values():
            watcher.begin()
        self.faults.begin()
        self.operator.begin()
        if self.env.options.admit:
            self.disk_wipes.begin()
        schedule.after(SAMPLE_S, self._sample)
        schedule.run(self.env.options.seconds)
        self.env.counts["leader permille"] = 1000 * self._samples_with_leader // max(1, self._samples)
        self._heal()
        if not schedule.run(schedule.now + self.liveness_timeout, self._finished):
            raise Violation(17, "requests are still pending after healing", open=self._unfinished())
        self._converge()
        self.history.verify(self.env.oracle.written_at)
        if self._paranoid is not None:
            self._paranoid.conclude(list(self.clients), self.env.options.seconds, self.liveness_timeout)
        self.env.counts["histories checked"] += len(self.history.operations) - self.history.undecided
        if self.history.undecided:
            self.env.counts["histories undecided"] += self.history.undecided
        self.env.counts["events"] = schedule.events
        self.env.counts["lock grants"] = sum(map(len, self.history.tokens.values()))
        for fate, count in self.env.network.fates.items():
            self.env.counts[f"messages {fate}"] += count

    def close(self) -> None:
        for server in self.servers.values():
            if server.up:
                with contextlib.suppress(CoorddError):
                    server.discard()

    def _start_cluster(self) -> None:
        ids = {name: server.format() for name, server in self.servers.items()}
        members = [member(ids[name], name, voter=True) for name in self._initial_voters]
        members.sort(key=lambda m: m.id)
        self._initial_configuration = Configuration("c" * 32, "sim", tuple(members))
        if self.env.options.bootstrap:
            self._bootstrap = Bootstrap(self, self._initial_configuration.members, self.env.rng.branch("founding"))
            self._bootstrap.begin()
            return
        for name in self._initial_voters:
            self.servers[name].start()
            self.servers[name].bootstrap(self._initial_configuration, self.initial_level)

    def _deliver(self, receiver: str, message: object) -> None:
        if self._bootstrap is not None and self._bootstrap.deliver(receiver, message):
            return
        server = self.servers.get(receiver)
        if server is not None:
            server.deliver(message)
        else:
            assert isinstance(message, ClientReply)
            (self.clients.get(receiver) or self.watchers.get(receiver) or self.pinned_reader).deliver(message)

    def _sample(self) -> None:
        self._samples += 1
        leader = self.leader()
        terms = [server.term for server in self.servers.values() if server.up]
        if leader is not None and not leader.paused and leader.term >= max(terms):
            self._samples_with_leader += 1
        self.env.schedule.after(SAMPLE_S, self._sample)

    # --- phase two ---------------------------------------------------------------------------------------------------

    def _heal(self) -> None:
        """Heal a quorum of servers. The others stay partitioned or down."""
        self.faults.over = self.operator.over = self.pinned_reader.over = self.disk_wipes.over = True
        rng = self.env.rng.branch("heal")
        self._core = self._choose_core(rng)
        names = list(self.servers)
        outside = [name for name in names if name not in self._core]
        network = self.env.network
        network.heal()
        network.cut(between(outside, names))
        self.env.record("all", "heal", sorted(self._core))
        for server in self.servers.values():
            if server.name in self._core:
                server.disk.health.heal()
                server.set_full(False)
                if not server.up:
                    server.start()
                elif server.paused:
                    server.resume()
        self._core = {name for name in self._core if not self.servers[name].refused}
        for client in self.clients.values():
            client.finish(sorted(self._core))
        for watcher in self.watchers.values():
            watcher.finish(sorted(self._core))

    def _choose_core(self, rng: SeededRandom) -> set[str]:
        """Choose random servers whose healthy disks form a quorum in every configuration that may be in force."""
        if self._bootstrap is not None:
            self._bootstrap.calm = True
            if self.env.invariants.ledger.commit == 0:
                return set(self._initial_voters)
        configurations = self.possible_configurations()
        core = {m.id for configuration in configurations for m in configuration.members}
        core &= {server.id for server in self.servers.values()}
        faulty = {server.id for server in self.servers.values() if server.disk.health.faulty}
        core -= {server.id for server in self.servers.values() if server.refused}
        for server in rng.sample(sorted(core), len(core)):
            rest = core - {server}
            if rng.happens(0.7) and all(is_quorum(configuration, rest - faulty) for configuration in configurations):
                core = rest
        return {server.name for server in self.servers.values() if server.id in core}

    def possible_configurations(self) -> list[Configuration]:
        """Return the configurations that may be in force, now or after automatic promotions."""
        return [after for configuration in self.configurations() for after in _promoted(configuration)]

    def _finished(self) -> bool:
        return not self._unfinished()

    def _unfinished(self) -> list[str]:
        return [client.name for client in self.clients.values() if not client.idle]

    def _converge(self) -> None:
        """Check that the core's members catch up and have a leader, and that watchers see the final state."""
        ledger = self.env.invariants.ledger
        wanted = ledger.commit
        schedule = self.env.schedule

        def behind() -> list[str]:
            core = [s for s in self.members() if s.name in self._core and not s.refused]
            return [s.name for s in core if not s.up or s.node.machine.applied < wanted]

        if not schedule.run(schedule.now + self.liveness_timeout, lambda: not behind()):
            raise Violation(17, "a healed server does not catch up", behind=behind(), wanted=wanted)
        if not schedule.run(schedule.now + self.liveness_timeout, lambda: self.leader() is not None):
            raise Violation(17, "a healed cluster has no leader")
        if not schedule.run(
            schedule.now + self.liveness_timeout, lambda: all(map(self._shows, self.watchers.values()))
        ):
            raise Violation(15, "a watcher does not see the state", index=[w.index for w in self.watchers.values()])
        self._scrub()

    def _scrub(self) -> None:
        """Check that scrubbing detects corruption in a running server before the deadline."""
        schedule, interval = self.env.schedule, self.env.tuning.scrub_seconds
        core = [server for server in self.servers.values() if server.name in self._core]
        if interval >= NEVER or not any(server.damage() for server in core):
            return

        def damaged() -> list[str]:
            return [server.name for server in core if server.damage()]

        schedule.run(schedule.now + 1.1 * interval + 1.0)
        if damaged():
            raise Violation(4, "a damaged state stays in use", servers=damaged())

    def _shows(self, watcher: Watcher) -> bool:
        """Return whether the watcher's last view shows its server's current state."""
        server = self.servers[watcher.server]
        if not server.up or not watcher.index:
            return False
        return server.node.machine.query(KvList("k"), EVERYTHING).value == KvPairs(watcher.shown)


def _promoted(configuration: Configuration) -> list[Configuration]:
    """Return this configuration, and all that a leader can derive from it by promoting learners."""
    reachable = [configuration]
    for learner in configuration.members:
        if learner.promote:
            reachable += [begin_promotion(before, [learner.id]) for before in reachable]
    return reachable


def _conditions(rng: SeededRandom) -> Conditions:
    """Draw the default link conditions of a run."""
    if rng.happens(0.3):
        return Conditions()
    return Conditions(
        rng.choice([0.0002, 0.001]),
        rng.choice([0.0002, 0.001, 0.005]),
        rng.choice([0.0, 0.0, 0.01, 0.05]),
        rng.choice([0.0, 0.01, 0.05]),
        rng.choice([0.0, 0.01, 0.1]),
    )


def _tuning(rng: SeededRandom) -> Tuning:
    election = rng.choice([0.3, 0.5, 1.0])
    raft = RaftSettings(
        heartbeat_interval=election / rng.choice([3, 5]),
        election_timeout=election,
        max_election_timeout=election * rng.choice([1, 2, 10]),
        lease_duration=election * 0.8,
        max_append_entries=rng.choice([1, 4, 1024]),
        max_append_bytes=rng.choice([256, 4096, 1 << 20]),
        min_inflight_messages=rng.choice([1, 2, 64]),
        max_inflight_messages=rng.choice([1, 4, 64]),
        max_inflight_bytes=rng.choice([1024, 1 << 24]),
        max_uncommitted_bytes=rng.choice([4096, 1 << 26]),
        memory_tail_bytes=rng.choice([512, 4096, 1 << 25]),
        departing_timeout=rng.choice([1.0, 5.0]),
    )
    differ = rng.branch("differ")
    return Tuning(
        msgspec.structs.replace(
            raft, priority_hold=differ.choice([0.5, 3.0]), notice_delay=rng.branch("notice").choice([0.0, 0.003, 0.03])
        ),
        floors=differ.choice([(1.0,), (1.0, 1.5)]),
        priorities=differ.choice([(0,), (0, 1), (0, 1, 2, 3)]),
        broken=rng.branch("broken").choice([0.0, 0.0, 0.1, 1.0]),
        write_latency=rng.choice([0.0005, 0.002, 0.008]),
        apply_latency=rng.choice([0.0, 0.001, 0.01]),
        loop_latency=rng.choice([0.0, 0.001, 0.004]),
        apply_entries=rng.choice([1, 16, 1000]),
        checkpoint_ms=rng.choice([1000, 3000, 10_000]),
        checkpoint_entries=rng.choice([20, 60, 200]),
        scrub_seconds=rng.choice([5, 20, NEVER]),
        compare_entries=rng.choice([16, 64]),
        compact_after_entries=rng.choice([25, 75]),
        trailing_entries=rng.choice([0, 5, 30]),
        chunk_bytes=rng.choice([16384, 65536, 1 << 20]),
        credits=rng.choice([1, 2, 8]),
        receivers=rng.choice([1, 2]),
        idle_seconds=rng.choice([1.0, 30.0]),
        keep_seconds=rng.choice([0.5, 60.0]),
        wal_limit=rng.choice([1 << 17, 1 << 19, 1 << 21]),
        tail_bytes=rng.choice([1024, 1 << 20]),
    )
