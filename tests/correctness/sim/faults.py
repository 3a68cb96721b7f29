"""Fault injection. Each seed draws which kinds of faults occur, how often and for how long (swarm testing).

Each fault schedules its own recovery. After the first phase no fault begins or recovers, and `Simulation` heals a
quorum.
"""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from tests.correctness.sim.randomness import SeededRandom
from tests.correctness.sim.virtual.disk_health import DiskHealth
from tests.correctness.sim.virtual.network import Conditions
from tests.correctness.sim.virtual.partitions import SHAPES, between
from tests.correctness.sim.virtual.server import VirtualServer

if TYPE_CHECKING:
    from tests.correctness.sim.simulation import Simulation


MAX_WAIT_FOR_WRITE_S = 0.05
"""Seconds that a crash waits for its victim's next disk write."""


class Faults:
    """The fault scheduler of one run."""

    def __init__(self, sim: Simulation, rng: SeededRandom) -> None:
        self._sim = sim
        self._rng = rng
        self._env = sim.env
        self.over = False
        kinds: dict[str, Callable[[], bool]] = {
            "crash": self._crash,
            "crash leader": self._crash_leader,
            "crash many": self._crash_many,
            "pause": self._pause,
            "suspend": self._suspend,
            "wall clock": self._wall_clock,
            "partition": self._partition,
            "bad links": self._bad_links,
            "delayed leader input": self._delay_leader_input,
            "stall": self._stall,
            "slow disk": self._slow_disk,
            "transfer": self._transfer,
            "zombie": self._zombie_leader,
            "restart": self._restart,
            "flip": self._flip,
            "bad memory": self._bad_memory,
            "full disk": self._full_disk,
            "failing disk": self._failing_disk,
        }
        self._env.counts.update(
            {f"fault {kind}": 0 for kind in [*kinds, "lost truncation"]}
        )  # so that the summary reports kinds that never occur
        self._kinds = {kind: act for kind, act in kinds.items() if rng.happens(0.7)} or kinds
        self._weights = {kind: rng.expovariate(1.0) + 0.1 for kind in self._kinds}
        if "flip" in self._weights:
            self._weights["flip"] += 1.0
        self._weights["crash many"] = self._weights.get("crash many", 0.0) * 0.3
        self._interval = rng.uniform(0.5, 1.0)
        self._duration = rng.choice([0.1, 0.3, 0.6, 1.0])
        self.reckless = rng.happens(0.3)
        """Whether a majority may be down at once."""
        self.mix = {kind: round(weight, 2) for kind, weight in self._weights.items() if kind in self._kinds}

    def begin(self) -> None:
        for server in self._sim.servers.values():
            server.on_rise = self._crash_during_rise
            if server.disk.health.faulty:
                server.disk.health.on_replacement = partial(self._undo_truncation, server)
        self._env.schedule.after(self._rng.expovariate(1.0) * self._interval + 0.5, self._next)

    def _next(self) -> None:
        if self.over:
            return
        kinds = list(self._kinds)
        (kind,) = self._rng.choices(kinds, [self._weights[kind] for kind in kinds])
        leader = self._sim.leader()
        if self._kinds[kind]():
            if leader is not None and self._rng.happens(0.5):
                self._sim.pinned_reader.pin(leader.name, self._env.tuning.raft.election_timeout * 3)
            self._env.counts["faults"] += 1
            self._env.counts[f"fault {kind}"] += 1
        self._env.schedule.after(self._rng.expovariate(1.0) * self._interval, self._next)

    def _draw_duration(self) -> float:
        return 0.02 + self._rng.expovariate(1.0) * self._duration

    def _stall_disk(self, health: DiskHealth, seconds: float) -> None:
        """Stall a disk, but not beyond the first phase, because pending writes are already scheduled for the stall's end."""
        until = min(self._env.schedule.now + seconds, self._env.options.seconds)
        health.stalled_until = max(health.stalled_until, until)

    def _later(self, end: Callable[[], object], delay: float | None = None) -> None:
        def unless_over() -> None:
            if not self.over:
                end()

        self._env.schedule.after(self._draw_duration() if delay is None else delay, unless_over)

    # --- processes ---------------------------------------------------------------------------------------------------

    def _pick_victim(self) -> VirtualServer | None:
        """Return a random running server, or None if a quorum depends on it and the run is not reckless."""
        running = [server for server in self._sim.members() if server.up and not server.paused]
        if not running or (not self.reckless and len(running) * 2 <= len(self._sim.members()) + 1):
            return None
        return self._rng.choice(running)

    def _crash(self, server: VirtualServer | None = None) -> bool:
        """Crash a server at once or, more often, in the middle of its next disk write."""
        victim = server or self._pick_victim()
        if victim is None:
            return False
        if self._rng.happens(0.3):
            self._kill(victim, victim.incarnation)
            return True
        schedule, incarnation = self._env.schedule, victim.incarnation

        def on_next_write(begun: float, done: float) -> None:
            schedule.at(begun + self._rng.random() * (done - begun), self._kill, victim, incarnation)

        victim.disk.health.on_next_write = on_next_write
        schedule.after(MAX_WAIT_FOR_WRITE_S, self._kill, victim, incarnation)
        return True

    def _kill(self, victim: VirtualServer, incarnation: int) -> None:
        if victim.incarnation != incarnation or self.over:
            return
        victim.disk.health.on_next_write = None
        fate = victim.crash()
        self._env.counts[f"disk at crash: {fate}"] += 1
        self._later(lambda: self._revive(victim))

    def _revive(self, server: VirtualServer) -> None:
        if not server.up and not server.refused:
            server.start()

    def _crash_leader(self) -> bool:
        leader = self._sim.leader()
        return leader is not None and self._pick_victim() is not None and self._crash(leader)

    def _crash_during_rise(self, leader: VirtualServer) -> None:
        """Crash most leaders that raise an old feature level, before or after the entry is committed."""
        if self._rng.happens(0.7):
            self._env.counts["crashes during the level's rise"] += 1
            delay = self._rng.expovariate(1.0) * self._env.tuning.write_latency * self._rng.choice([1, 5])
            self._env.schedule.after(delay, self._kill, leader, leader.incarnation)

    def _crash_many(self) -> bool:
        victims = [server for server in self._sim.members() if server.up and self._rng.happens(0.7)]
        at_once = self._rng.happens(0.5)
        for server in victims:
            if at_once:
                self._kill(server, server.incarnation)
            else:
                self._crash(server)
        return bool(victims)

    def _restart(self) -> bool:
        """Stop a server cleanly, and start it again later."""
        server = self._pick_victim()
        if server is None:
            return False
        server.stop()
        self._later(lambda: self._revive(server))
        return True

    def _pause(self) -> bool:
        server = self._sim.leader() if self._rng.happens(0.5) else self._pick_victim()
        if server is None or server.paused:
            return False
        server.pause()
        incarnation = server.incarnation
        self._later(partial(_resume, server, incarnation))
        return True

    def _suspend(self) -> bool:
        """Suspend the whole machine, including its disk. Its monotonic clock keeps running."""
        server = self._sim.leader() if self._rng.happens(0.5) else self._pick_victim()
        if server is None or server.paused:
            return False
        asleep = self._draw_duration() * self._rng.choice([1.0, 5.0])
        incarnation, health = server.incarnation, server.disk.health
        self._stall_disk(health, asleep)
        server.pause()
        self._later(partial(_resume, server, incarnation), asleep)
        return True

    def _wall_clock(self) -> bool:
        """Step a wall clock forward or back. No guarantee may depend on it."""
        change = self._rng.choice([1.0, -1.0]) * self._rng.choice([0.5, 30.0, 3600.0, 3e8])
        self._rng.choice(self._sim.members()).clock.set_wall(change)
        return True

    def _zombie_leader(self) -> bool:
        """Pause and partition the leader for an election, and resume it before the partition heals."""
        leader = self._sim.leader()
        if leader is None or leader.paused:
            return False
        network, incarnation, rng = self._env.network, leader.incarnation, self._rng
        links = between([leader.name], list(self._sim.servers))
        election = self._env.tuning.raft.election_timeout
        network.cut(links)
        leader.pause()
        asleep = election * rng.uniform(1.0, 4.0)
        self._later(partial(_resume, leader, incarnation), asleep)
        self._later(lambda: network.reconnect(links), asleep + rng.uniform(0.0, election))
        return True

    # --- network -----------------------------------------------------------------------------------------------------

    def _partition(self) -> bool:
        names = [server.name for server in self._sim.members()]
        if len(names) < 2:
            return False
        leader = self._sim.leader()
        shape = self._rng.choice(list(SHAPES))
        links = SHAPES[shape](names, leader.name if leader else names[0], self._rng)
        network = self._env.network
        network.cut(links)
        self._env.record("net", f"cut {shape}", links)
        self._env.counts[f"partition {shape}"] += 1

        def heal() -> None:
            network.reconnect(links)
            self._env.record("net", f"heal {shape}")

        self._later(heal)
        return True

    def isolate(self, server: VirtualServer) -> None:
        """Partition a server from all peers for a few election timeouts, dropping its messages in flight."""
        network, links = self._env.network, between([server.name], list(self._sim.servers))
        network.cut(links)
        self._env.counts["faults"] += 1
        self._env.counts["fault isolation"] += 1
        self._later(lambda: network.reconnect(links), self._env.tuning.raft.election_timeout * self._rng.uniform(1, 5))

    def _bad_links(self) -> bool:
        """Make all links of one server slow and lossy."""
        names = [server.name for server in self._sim.members()]
        links = between([self._rng.choice(names)], names)
        rng = self._rng
        network = self._env.network
        network.change(
            links,
            Conditions(
                0.0005, rng.choice([0.001, 0.02, 0.2]), rng.uniform(0, 0.5), rng.uniform(0, 0.3), rng.uniform(0, 0.5)
            ),
        )
        self._later(lambda: network.restore(links))
        return True

    def _delay_leader_input(self) -> bool:
        """Delay all messages from peers to the leader, while clients reach it as usual.

        The leader then lags behind the cluster's decisions. Meanwhile it may also transfer leadership, or lose its
        outgoing links.
        """
        leader = self._sim.leader()
        if leader is None or leader.paused:
            return False
        network, rng = self._env.network, self._rng
        others = [server.name for server in self._sim.servers.values() if server is not leader]
        election = self._env.tuning.raft.election_timeout
        delay = election * rng.uniform(0.1, 1.2)
        to_leader = [(other, leader.name) for other in others]
        network.change(to_leader, Conditions(delay, 0.0))
        duration = 2 * delay + election * rng.uniform(0.1, 2.5)
        self._later(lambda: network.restore(to_leader), duration)
        extra_fault = rng.choice(["nothing", "transfer", "mute", "mute to one"])
        if rng.happens(0.4):
            self._env.quiet_until = self._env.schedule.now + duration
        if extra_fault == "transfer":
            self._later(self._sim.operator.transfer, delay * rng.uniform(0.5, 2))
        elif extra_fault != "nothing":
            unheard = others if extra_fault == "mute" else [rng.choice(others)]
            from_leader = [(leader.name, other) for other in unheard]
            self._later(lambda: network.cut(from_leader), delay * rng.uniform(0, 1.5))
            self._later(lambda: network.reconnect(from_leader), duration + election * rng.uniform(1, 3))
        return True

    # --- disks -------------------------------------------------------------------------------------------------------

    def _stall(self) -> bool:
        server = self._sim.leader() if self._rng.happens(0.5) else self._pick_victim()
        if server is None:
            return False
        self._stall_disk(server.disk.health, self._draw_duration())
        return True

    def _slow_disk(self) -> bool:
        server = self._pick_victim()
        if server is None:
            return False
        disk = server.disk.health
        disk.slowness = self._rng.uniform(2, 30)

        def recover() -> None:
            disk.slowness = 1.0

        self._later(recover)
        return True

    def _pick_faulty(self) -> VirtualServer | None:
        """Return a random server with a faulty disk, or None before the first commit."""
        if not self._env.invariants.ledger.commit:
            return None
        members = self._sim.members()
        servers = [server for server in members if server.disk.health.faulty and not server.refused]
        return self._rng.choice(servers) if servers else None

    def _flip(self) -> bool:
        """Flip a bit on a disk, and usually crash the server soon. A server that keeps running must find it by scrubbing."""
        server = self._pick_faulty()
        kind = server.disk.flip() if server is not None else ""
        if server is None or not kind:
            return False
        self._env.counts[f"flip {kind}"] += 1
        self._env.record(server.name, "flip", kind)
        if server.up and not (kind.startswith("state") and self._rng.happens(0.5)):
            soon = self._rng.happens(0.7)
            self._env.schedule.after(
                0.0 if soon else 0.5 + self._draw_duration(), self._kill, server, server.incarnation
            )
        return True

    def _undo_truncation(self, server: VirtualServer) -> None:
        """Make a disk lose the write that replaced conflicting entries, and all later writes.

        The old entries reappear, although their replacements were acknowledged and perhaps applied.
        """
        incarnation, end = server.incarnation, server.disk.end_of_log()

        def strike() -> None:
            if server.incarnation == incarnation and not self.over and server.disk.lose_transaction(end):
                self._env.counts["faults"] += 1
                self._env.counts["fault lost truncation"] += 1
                self._env.record(server.name, "lost truncation")
                self._kill(server, incarnation)

        self._env.schedule.after(self._rng.uniform(0.001, self._rng.choice([0.02, 0.2])), strike)

    def _bad_memory(self) -> bool:
        """Corrupt a state's digest in memory. Only a comparison with peers or a scrub can detect that."""
        server = self._pick_faulty()
        if server is None or not server.corrupt_digest():
            return False
        self._env.record(server.name, "bad memory")
        return True

    def _full_disk(self) -> bool:
        server = self._pick_faulty()
        if server is None or server.disk.health.full:
            return False
        victim = server
        victim.set_full(True)
        self._later(lambda: victim.set_full(False), 0.3 + self._draw_duration())
        return True

    def _failing_disk(self) -> bool:
        """Make writes fail until the server exits because of it."""
        server = self._pick_faulty()
        if server is None or not server.up:
            return False
        server.disk.health.writable = self._rng.choice([0, 512, 4096, self._rng.randint(0, 200_000)])
        return True

    def died(self, server: VirtualServer) -> None:
        """Restart a server that exited on a disk error, in either phase."""
        self._env.schedule.after(self._draw_duration(), self._revive, server)

    # --- leadership --------------------------------------------------------------------------------------------------

    def _transfer(self) -> bool:
        """Transfer leadership, and sometimes partition the old leader just as the new one campaigns."""
        leader = self._sim.leader()
        done = self._sim.operator.transfer()
        if done and leader is not None and self._rng.happens(0.5):
            network = self._env.network
            links = between([leader.name], list(self._sim.servers))
            self._later(lambda: network.cut(links), self._rng.uniform(0.0005, 0.008))
            self._later(lambda: network.reconnect(links), 0.01 + self._draw_duration())
        return done


def _resume(server: VirtualServer, incarnation: int) -> None:
    if server.incarnation == incarnation:
        server.resume()
