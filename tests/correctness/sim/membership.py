"""The simulated operator, who adds, removes and replaces servers, and transfers leadership.

Requests go to the current leader and are not retried. A server that is in no configuration any more is stopped and
wiped, and can be added again with a new ID.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

import msgspec

from coordd.raft.events import AddServer, Change, ChangeRequested, PromoteServer, RemoveServers, ReplaceVoter
from coordd.raft.output import Accepted
from coordd.types import Member, ServerId, Term
from tests.correctness.sim.randomness import SeededRandom
from tests.correctness.sim.virtual.server import VirtualServer

if TYPE_CHECKING:
    from tests.correctness.sim.simulation import Simulation


MIN_VOTERS, MAX_MEMBERS = 3, 7
KINDS = ("add", "replace", "remove", "promote", "drop", "swap")
SECOND_ADDITION_S = 0.03
"""The delay before a second addition, by which the first is usually committed."""
EAGER_DELAY_S = 0.004
"""The maximum delay between an election and an eager operator's request."""


def member(server: ServerId, name: str, *, voter: bool, promote: bool = False) -> Member:
    return Member(server, f"{name}:1", f"{name}:2", f"key of {server[:30]}", voter, promote)


class Operator:
    def __init__(self, sim: Simulation, rng: SeededRandom) -> None:
        self._sim = sim
        self._env = sim.env
        self._rng = rng
        self._twice = rng.branch("twice")
        """Decides whether two servers are added or removed together."""
        self._retires = rng.branch("retires")
        """Decides whether standbys succeed removed voters, instead of swapping roles with one."""
        self._interval = rng.choice([0.0, 1.5, 3.0, 8.0])
        """Mean seconds between membership changes; with 0, only broken servers are replaced."""
        if sim.env.options.standbys:
            self._interval = 0.7
        self._eager = rng.happens(0.4)
        """Whether to request changes from new leaders before they have committed anything."""
        self._last_term = 0
        self.over = False
        self._joining: dict[str, float] = {}
        """The time at which each host's addition was requested."""
        self._replaced: dict[ServerId, float] = {}
        """For each server that refuses to start, the time at which its replacement was last requested."""

    @property
    def changes(self) -> bool:
        return self._interval > 0

    def begin(self) -> None:
        if self._interval:
            self._env.schedule.after(self._rng.expovariate(1.0) * self._interval + 1.0, self._next)
        self._env.schedule.after(0.5, self._maintain)

    def elected(self, leader: VirtualServer) -> None:
        """In an eager run, request a change right after each election but the first."""
        if self._last_term and self._interval and self._eager:
            self._env.schedule.after(self._rng.random() * EAGER_DELAY_S, self._change_if_leading, leader, leader.term)
        self._last_term = leader.term

    def _change_if_leading(self, leader: VirtualServer, term: Term) -> None:
        if leader.leads and leader.term == term and not leader.paused and not self.over:
            self._change(leader)

    def _next(self) -> None:
        if self.over:
            return
        leader = self._sim.leader()
        if leader is not None and not leader.paused:
            self._change(leader)
        self._env.schedule.after(self._rng.expovariate(1.0) * self._interval, self._next)

    def _add_another(self) -> None:
        """Add a second server right after the first, so that both may be promoted together."""
        leader = self._sim.leader()
        if leader is not None and not leader.paused and not self.over:
            self._change(leader, ("add", "replace"))

    def _change(self, leader: VirtualServer, wanted: tuple[str, ...] = KINDS) -> None:
        configuration = self._sim.configuration()
        mentioned = self._mentioned()
        spares = [server for server in self._sim.servers.values() if server.id not in mentioned]
        voters = len(configuration.voters)
        learners = [m for m in configuration.members if not m.voter and m.id not in configuration.leaving]
        kinds = [
            *(["add", "replace"] if spares and len(configuration.members) < MAX_MEMBERS else []),
            *(["remove"] if voters > MIN_VOTERS else []),
            *(["promote", "drop"] if learners else []),
            *["swap" for candidate in learners if candidate.standby],
        ]
        kinds = [kind for kind in kinds if kind in wanted]
        if not kinds:
            return
        kind = self._rng.choice(kinds)
        change: Change
        if kind == "swap":
            change = self._swap(configuration.voters, [candidate.id for candidate in learners if candidate.standby])
            kind = "retire" if isinstance(change, RemoveServers) else kind
        elif kind in ("add", "replace"):
            replaced = self._rng.choice(configuration.voters) if kind == "replace" else None
            change = self._addition(
                self._rng.choice(spares),
                replaced,
                promote=self._rng.happens(0.2 if self._env.options.standbys else 0.8),
            )
        elif kind == "remove":
            leaving = [self._rng.choice(configuration.voters)]
            if voters - 1 > MIN_VOTERS and self._twice.happens(0.5):
                leaving.append(self._twice.choice([voter for voter in configuration.voters if voter not in leaving]))
            change = RemoveServers(tuple(leaving))
        else:
            learner = self._rng.choice(learners).id
            change = PromoteServer(learner) if kind == "promote" else RemoveServers((learner,))
        force = self._rng.happens(0.1) and not self._env.options.admit  # wiped servers never vote again
        if not self._request(leader, kind, ChangeRequested(change, force=force)):
            return
        if self._rng.happens(0.25):
            self._sim.faults.isolate(leader)
        if kind in ("add", "replace") and self._twice.happens(0.5):
            self._env.schedule.after(SECOND_ADDITION_S, self._add_another)

    def _swap(self, voters: Sequence[ServerId], standbys: Sequence[ServerId]) -> Change:
        standby, voter = self._rng.choice(standbys), self._rng.choice(voters)
        if self._retires.happens(0.5):
            return ReplaceVoter(voter, standby)
        count = self._retires.randint(1, min(len(voters), len(standbys)))
        return RemoveServers(tuple(self._retires.sample(voters, count)), tuple(self._retires.sample(standbys, count)))

    def _request(self, leader: VirtualServer, kind: str, request: ChangeRequested) -> bool:
        answer = leader.node.change(request, leader.now())
        self._env.record("op", kind, answer)
        if not isinstance(answer, Accepted):
            return False
        self._env.counts["membership changes"] += 1
        self._env.counts[f"membership {kind}"] += 1
        return True

    def _addition(self, spare: VirtualServer, replaced: ServerId | None, *, promote: bool) -> AddServer:
        if not spare.up:
            spare.start()
        self._joining[spare.name] = self._env.schedule.now
        new = member(spare.id, spare.name, voter=False, promote=promote)
        if self._env.options.standbys and not promote:
            new = msgspec.structs.replace(new, standby=True)
        return AddServer(new, replaced)

    def _mentioned(self) -> set[ServerId]:
        """Return the members of all configurations that are or may come into force."""
        return {member.id for configuration in self._sim.configurations() for member in configuration.members}

    def _maintain(self) -> None:
        if self.over:
            return
        self._clean_up()
        leader = self._sim.leader()
        if leader is not None and not leader.paused:
            self._replace_broken(leader)
        self._env.schedule.after(0.5, self._maintain)

    def _replace_broken(self, leader: VirtualServer) -> None:
        """Resync each server that refuses to start, or replace it by a spare."""
        configuration, now = self._sim.configuration(), self._env.schedule.now
        broken = [server for server in self._sim.members() if server.refused and server.id not in configuration.leaving]
        mentioned = self._mentioned()
        spares = [server for server in self._sim.servers.values() if server.id not in mentioned and not server.refused]
        for server, spare in zip(broken, spares, strict=False):
            if server.id not in self._replaced and self._rng.happens(0.5) and server.disk.resync():
                self._env.counts["manual resyncs"] += 1
                self._env.record("op", "resync", server.name)
                server.start()
            elif now - self._replaced.get(server.id, -9.0) > 3.0:
                self._replaced[server.id] = now
                self._request(leader, "repair", ChangeRequested(self._addition(spare, server.id, promote=True)))

    def _clean_up(self) -> None:
        """Stop and wipe the servers that were removed permanently."""
        mentioned = self._mentioned()
        for server in self._sim.servers.values():
            recent = self._env.schedule.now - self._joining.get(server.name, -9.0) < 3.0
            wanted = (
                recent
                or server.id in mentioned
                or self._sim.is_bootstrapping(server)
                or self._sim.disk_wipes.is_rejoining(server)
            )
            if wanted or not (server.up or server.refused):
                continue
            if server.up:
                server.stop()
            server.wipe()
            self._env.record(server.name, "wiped")

    def transfer(self) -> bool:
        leader = self._sim.leader()
        if leader is None or leader.paused:
            return False
        others = [server.id for server in self._sim.members() if server is not leader]
        target = self._rng.choice([None, *others])
        self._env.record("op", "transfer", leader.node.transfer(target, leader.now()))
        return True
