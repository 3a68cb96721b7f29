"""The operator of the virtual cluster: adds, removes and replaces servers, and hands leadership over.

It asks whoever leads and forgets a request that comes to nothing. Servers that are out of every configuration are stopped
and wait, with a new disk, to be added as somebody else.
"""

from typing import TYPE_CHECKING

import msgspec

from coordd.raft.events import AddServer, Change, ChangeRequested, PromoteServer, RemoveServers, ReplaceVoter
from coordd.raft.output import Accepted
from coordd.types import Member, ServerId, Term
from tests.correctness.sim.randomness import Chance
from tests.correctness.sim.virtual.server import Server

if TYPE_CHECKING:
    from tests.correctness.sim.world import World

__all__ = ["Operator", "member"]

LEAST, MOST = 3, 7
KINDS = ("add", "replace", "remove", "promote", "drop", "swap")
SOON = 0.03
"""Seconds until an operator who wants two servers adds the second: the first is usually committed then."""
SWIFT = 0.004
"""Seconds within which an eager operator asks a new leader for something."""


def member(server: ServerId, name: str, *, voter: bool, promote: bool = False) -> Member:
    return Member(server, f"{name}:1", f"{name}:2", f"key of {server[:30]}", voter, promote)


class Operator:
    def __init__(self, world: "World", rng: Chance) -> None:
        self._world = world
        self._around = world.around
        self._rng = rng
        self._twice = rng.branch("twice")
        """Whether two servers come or go together."""
        self._interval = rng.choice([0.0, 1.5, 3.0, 8.0])
        """Mean seconds between membership changes; 0: this run has none, but for what replaces broken servers."""
        if world.around.options.standbys:
            self._interval = 0.7
        self._eager = rng.happens(0.4)
        """Asks whoever has just been elected at once, before it can have committed anything."""
        self._last_term = 0
        self.over = False
        self._joining: dict[str, float] = {}
        """Hosts that were asked to be added, and when."""
        self._replaced: dict[ServerId, float] = {}
        """Servers that do not start any more, and when another one was last asked to take their place."""

    @property
    def changes(self) -> bool:
        return self._interval > 0

    def begin(self) -> None:
        if self._interval:
            self._around.schedule.after(self._rng.expovariate(1.0) * self._interval + 1.0, self._next)
        self._around.schedule.after(0.5, self._look_around)

    def elected(self, leader: Server) -> None:
        """A new leader. Not the first one: it has nothing to be confused about."""
        if self._last_term and self._interval and self._eager:
            self._around.schedule.after(self._rng.random() * SWIFT, self._greet, leader, leader.term)
        self._last_term = leader.term

    def _greet(self, leader: Server, term: Term) -> None:
        if leader.leads and leader.term == term and not leader.paused and not self.over:
            self._change(leader)

    def _next(self) -> None:
        if self.over:
            return
        leader = self._world.leader()
        if leader is not None and not leader.paused:
            self._change(leader)
        self._around.schedule.after(self._rng.expovariate(1.0) * self._interval, self._next)

    def _add_another(self) -> None:
        """Right behind the one before: both may be ready at the same time, and then become voters together."""
        leader = self._world.leader()
        if leader is not None and not leader.paused and not self.over:
            self._change(leader, ("add", "replace"))

    def _change(self, leader: Server, wanted: tuple[str, ...] = KINDS) -> None:
        configuration = self._world.configuration()
        mentioned = self._mentioned()
        spares = [server for server in self._world.servers.values() if server.id not in mentioned]
        voters = len(configuration.voters)
        learners = [m for m in configuration.members if not m.voter and m.id not in configuration.leaving]
        kinds = [
            *(["add", "replace"] if spares and len(configuration.members) < MOST else []),
            *(["remove"] if voters > LEAST else []),
            *(["promote", "drop"] if learners else []),
            *["swap" for one in learners if one.standby],
        ]
        kinds = [kind for kind in kinds if kind in wanted]
        if not kinds:
            return
        kind = self._rng.choice(kinds)
        change: Change
        if kind == "swap":
            standby = self._rng.choice([one.id for one in learners if one.standby])
            change = ReplaceVoter(self._rng.choice(configuration.voters), standby)
        elif kind in ("add", "replace"):
            replaced = self._rng.choice(configuration.voters) if kind == "replace" else None
            change = self._addition(
                self._rng.choice(spares),
                replaced,
                promote=self._rng.happens(0.2 if self._around.options.standbys else 0.8),
            )
        elif kind == "remove":
            leaving = [self._rng.choice(configuration.voters)]
            if voters - 1 > LEAST and self._twice.happens(0.5):
                leaving.append(self._twice.choice([voter for voter in configuration.voters if voter not in leaving]))
            change = RemoveServers(tuple(leaving))
        else:
            learner = self._rng.choice(learners).id
            change = PromoteServer(learner) if kind == "promote" else RemoveServers((learner,))
        force = self._rng.happens(0.1) and not self._around.options.admit  # disks that are gone never vote again
        if not self._ask(leader, kind, ChangeRequested(change, force=force)):
            return
        if self._rng.happens(0.25):
            self._world.errors.isolate(leader)
        if kind in ("add", "replace") and self._twice.happens(0.5):
            self._around.schedule.after(SOON, self._add_another)

    def _ask(self, leader: Server, kind: str, request: ChangeRequested) -> bool:
        answer = leader.node.change(request, leader.now())
        self._around.say("op", kind, answer)
        if not isinstance(answer, Accepted):
            return False
        self._around.counts["membership changes"] += 1
        self._around.counts[f"membership {kind}"] += 1
        return True

    def _addition(self, spare: Server, replaced: ServerId | None, *, promote: bool) -> AddServer:
        if not spare.up:
            spare.start()
        self._joining[spare.name] = self._around.schedule.now
        new = member(spare.id, spare.name, voter=False, promote=promote)
        if self._around.options.standbys and not promote:
            new = msgspec.structs.replace(new, standby=True)
        return AddServer(new, replaced)

    def _mentioned(self) -> set[ServerId]:
        """Whom some configuration names that is or may yet be in force."""
        return {member.id for configuration in self._world.configurations() for member in configuration.members}

    def _look_around(self) -> None:
        if self.over:
            return
        self._clean_up()
        leader = self._world.leader()
        if leader is not None and not leader.paused:
            self._replace_broken(leader)
        self._around.schedule.after(0.5, self._look_around)

    def _replace_broken(self, leader: Server) -> None:
        """Who refuses to start forgets its log and is refilled, or is replaced by a server on a new disk."""
        configuration, now = self._world.configuration(), self._around.schedule.now
        broken = [
            server for server in self._world.members() if server.refused and server.id not in configuration.leaving
        ]
        mentioned = self._mentioned()
        spares = [
            server for server in self._world.servers.values() if server.id not in mentioned and not server.refused
        ]
        for server, spare in zip(broken, spares, strict=False):
            if server.id not in self._replaced and self._rng.happens(0.5) and server.disk.resync():
                self._around.counts["refills by order"] += 1
                self._around.say("op", "refill", server.name)
                server.start()
            elif now - self._replaced.get(server.id, -9.0) > 3.0:
                self._replaced[server.id] = now
                self._ask(leader, "repair", ChangeRequested(self._addition(spare, server.id, promote=True)))

    def _clean_up(self) -> None:
        """Stop who is out for good, and give the host a new disk."""
        mentioned = self._mentioned()
        for server in self._world.servers.values():
            recent = self._around.schedule.now - self._joining.get(server.name, -9.0) < 3.0
            wanted = (
                recent or server.id in mentioned or self._world.bootstrap(server) or self._world.emptied.waits(server)
            )
            if wanted or not (server.up or server.refused):
                continue
            if server.up:
                server.stop()
            server.wipe()
            self._around.say(server.name, "wiped")

    def transfer(self) -> bool:
        leader = self._world.leader()
        if leader is None or leader.paused:
            return False
        others = [server.id for server in self._world.members() if server is not leader]
        target = self._rng.choice([None, *others])
        self._around.say("op", "transfer", leader.node.transfer(target, leader.now()))
        return True
