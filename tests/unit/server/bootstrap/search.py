"""Model checks cluster bootstrap over every order of events, using the functions of `server/bootstrap/protocol.py`.

    python -m tests.unit.server.bootstrap.search

That takes a few minutes. `test_protocol.py` searches smaller bounds, and plants bugs.

A sent message may arrive at any time, repeatedly or never. A server acts only on what is on its disk, so a crash
between two steps changes nothing. A disk may be lost: the server then continues as a new incarnation with an empty
disk, while the old incarnation may be dead or keep running.

Safety: no two configurations are each adopted by a majority of their members, dead or alive. Each server
stores the entries that fit the terms of all members: their lowest feature level, and their common access control.

Liveness, from every state: if one incarnation of each name stays up and all are connected, a majority adopts one
configuration, and so does each of its running members. Once another server has adopted it, the proposer is no longer
needed.
"""

import sys
import time
from collections.abc import Iterator, Mapping
from functools import cache, partial
from typing import NamedTuple, TypeAlias

from coordd.messages.bootstrap import AlreadyMember, BallotRejected, Commit, Prepare, Promise, Terms
from coordd.server.bootstrap.protocol import InitialLog, commit, conclude, handle_prepare, prepare
from coordd.storage.bootstrap import BootstrapRecord
from coordd.types import Configuration, Member, ServerId, make_server_id
from tests.support.server.builders import expect

__all__ = ["Bounds", "search"]


class Incarnation(NamedTuple):
    """One incarnation of a server's disk. The proposer's name is 0."""

    name: int
    record: BootstrapRecord = BootstrapRecord()
    replicated: Configuration | None = None
    """The configuration received from a leader."""
    announced: InitialLog | None = None
    """The configuration that a proposer announces under its latest ballot."""

    @property
    def adopted(self) -> Configuration | None:
        return self.record.configuration or self.replicated


Servers: TypeAlias = tuple[Incarnation, ...]
Sent: TypeAlias = Prepare | Commit | Promise | AlreadyMember
State: TypeAlias = tuple[Servers, frozenset[Sent]]
Outcome: TypeAlias = tuple[Servers, frozenset[Sent]]


class Bounds(NamedTuple):
    names: int
    numbers: int
    """The highest ballot number."""
    lost: int
    """How many names may lose their disk, once each."""
    forgetful: bool = False
    """A planted bug: promises are not durable."""
    later_is_lower: bool = False
    """Whether the later of two proposers has the lower id."""
    replacements_differ: bool = False
    """Whether replaced servers have another access control. Then no cluster needs to form."""


class _Search:
    def __init__(self, bounds: Bounds) -> None:
        self.bounds = bounds
        servers = bounds.names + bounds.lost
        order = reversed(range(servers)) if bounds.later_is_lower else range(servers)
        self.incarnations = [f"{number:032x}" for number in order]
        self.positions: dict[ServerId, int] = {}

    @cache  # noqa: B019
    def member(self, incarnation: int, name: int) -> Member:
        server = make_server_id(f"s{name + 1}", self.incarnations[incarnation])
        self.positions[server] = incarnation
        return Member(server, "", "", "", True)

    @cache  # noqa: B019
    def configuration_of(self, members: tuple[Member, ...]) -> Configuration:
        return Configuration(" ".join(m.id for m in members), "", members)

    @cache  # noqa: B019
    def terms(self, incarnation: int) -> Terms:
        """Return a different level for each incarnation. The first proposer's is not the lowest."""
        is_odd = self.bounds.replacements_differ and incarnation >= self.bounds.names
        return Terms(9 - incarnation, (("tokens", "odd" if is_odd else "usual"),))

    def create(self, proposer: int, members: tuple[Member, ...], level: int) -> InitialLog:
        return InitialLog(self.configuration_of(members), _entries(level, self.terms(proposer)))

    # Each step returns the new disks and the sent messages, or None if it changes nothing.

    def send_prepare(self, servers: Servers, me: int, number: int) -> Outcome:
        incarnation, member = servers[me], self.member(me, 0)
        record = prepare(incarnation.record, member.id, (number - 1, member.id))
        return _with(servers, me, incarnation._replace(record=record, announced=None)), frozenset(
            [Prepare(record.promised, "", ())]
        )

    def receive_prepare(self, servers: Servers, me: int, message: Prepare) -> Outcome:
        incarnation = servers[me]
        record, reply = handle_prepare(
            incarnation.record,
            self.member(me, incarnation.name),
            incarnation.adopted.cluster_id if incarnation.adopted else "",
            message.ballot,
            self.terms(me),
        )
        sent: frozenset[Sent] = frozenset() if isinstance(reply, BallotRejected) else frozenset([reply])
        return _with(servers, me, incarnation._replace(record=record)), sent

    def conclude_ballot(
        self, servers: Servers, me: int, answers: Mapping[str, Promise | AlreadyMember]
    ) -> Outcome | None:
        incarnation, member = servers[me], self.member(me, 0)
        ballot = incarnation.record.promised
        if incarnation.announced is not None:
            return None
        others = [str(name) for name in range(1, self.bounds.names)]
        result = conclude(
            incarnation.record, Promise(ballot, member, self.terms(me)), answers, others, partial(self.create, me)
        )
        if result is None:
            return None
        record = commit(incarnation.record, member.id, ballot, result) or incarnation.record
        return _with(servers, me, incarnation._replace(record=record, announced=result)), frozenset(
            [Commit(ballot, *result)]
        )

    def receive_commit(self, servers: Servers, me: int, message: Commit) -> Outcome | None:
        incarnation = servers[me]
        value = InitialLog(message.configuration, message.entries)
        record = commit(incarnation.record, self.member(me, incarnation.name).id, message.ballot, value)
        if incarnation.adopted is None and record is not None:
            return _with(servers, me, incarnation._replace(record=record)), frozenset()
        return None

    def replicate(self, servers: Servers, me: int, configuration: Configuration) -> Outcome | None:
        incarnation = servers[me]
        known = configuration.member(self.member(me, incarnation.name).id)
        if incarnation.adopted or known is None or not self.has_quorum(servers, configuration):
            return None
        return _with(servers, me, incarnation._replace(replicated=configuration)), frozenset()

    def has_quorum(self, servers: Servers, configuration: Configuration) -> bool:
        acting = [servers[self.positions[m.id]].adopted == configuration for m in configuration.members]
        return sum(acting) > len(acting) // 2

    # --- transitions

    def choices(
        self, servers: Servers, net: frozenset[Sent], ballot: object
    ) -> list[dict[str, Promise | AlreadyMember]]:
        """Return every way to choose at most one reply from each name."""
        chosen: list[dict[str, Promise | AlreadyMember]] = [{}]
        answers = [m for m in net if isinstance(m, Promise | AlreadyMember) and m.ballot == ballot]
        for reply in answers:
            name = servers[self.positions[reply.member.id if isinstance(reply, Promise) else reply.sender]].name
            chosen += [{**choice, str(name): reply} for choice in chosen if str(name) not in choice]
        return chosen

    def steps(self, state: State) -> Iterator[tuple[int, str, Outcome | None]]:
        servers, net = state
        names, numbers, lost = self.bounds[:3]
        configurations = {incarnation.adopted for incarnation in servers if incarnation.adopted}
        for me, incarnation in enumerate(servers):
            if incarnation.name == 0:
                overtaken = any(
                    other.record.promised > incarnation.record.promised for other in servers if not other.adopted
                )
                if not incarnation.adopted or overtaken:
                    for number in range(incarnation.record.promised[0] + 1, numbers + 1):
                        yield me, "prepares", self.send_prepare(servers, me, number)
                for answers in (
                    self.choices(servers, net, incarnation.record.promised) if incarnation.announced is None else ()
                ):
                    yield me, "concludes", self.conclude_ballot(servers, me, answers)
            for message in net:
                if isinstance(message, Prepare) and incarnation.name != 0:
                    yield me, "replies", self.receive_prepare(servers, me, message)
                elif isinstance(message, Commit):
                    yield me, "receives a commit", self.receive_commit(servers, me, message)
            for configuration in configurations:
                yield me, "hears from a leader", self.replicate(servers, me, configuration)
            if self.bounds.forgetful and not incarnation.adopted:
                yield me, "restarts", (_with(servers, me, Incarnation(incarnation.name)), frozenset())
            if me < names and len(servers) < names + lost and all(other.name != me for other in servers[names:]):
                self.member(len(servers), me)
                yield me, "is replaced", ((*servers, Incarnation(me)), frozenset())

    def useful(self, servers: Servers, net: frozenset[Sent]) -> frozenset[Sent]:
        """Return the messages that can still have an effect. Dropping the others merges equivalent states."""
        newest = (
            {incarnation.record.promised for incarnation in servers if incarnation.name == 0}
            if not self.bounds.forgetful
            else None
        )
        waiting = {
            self.member(me, incarnation.name).id for me, incarnation in enumerate(servers) if not incarnation.adopted
        }
        return frozenset(
            m
            for m in net
            if isinstance(m, Prepare)
            or (isinstance(m, Commit) and any(member.id in waiting for member in m.configuration.members))
            or (isinstance(m, Promise | AlreadyMember) and (newest is None or m.ballot in newest))
        )

    # --- properties

    def unsafe(self, servers: Servers) -> str | None:
        for record in (incarnation.record for incarnation in servers):
            terms = (
                [self.terms(self.positions[m.id]) for m in record.configuration.members] if record.configuration else []
            )
            if any(record.entries != _entries(min(t.level for t in terms), each) for each in terms):
                return "the entries break a member's terms"
        configurations = {incarnation.adopted for incarnation in servers if incarnation.adopted}
        return (
            "two clusters"
            if sum(self.has_quorum(servers, configuration) for configuration in configurations) > 1
            else None
        )

    def stuck(self, servers: Servers, up: tuple[int, ...]) -> str | None:
        """Return why no cluster forms if exactly the incarnations in `up` run and are connected, or None.

        One case is exempt, because it needs an operator: two proposers had the same name, and the survivor has
        adopted another configuration than the others.
        """
        own = servers[up[0]].adopted
        if own and any(servers[me].adopted not in (None, own) for me in up):
            return None
        for _ in range(2):
            highest = max(incarnation.record.promised[0] for incarnation in servers)
            servers, prepares = self.send_prepare(servers, up[0], highest + 1)
            message = expect(Prepare, *prepares)
            answers: dict[str, Promise | AlreadyMember] = {}
            for me in up[1:]:
                servers, sent = self.receive_prepare(servers, me, message)
                answers |= {
                    str(servers[me].name): reply for reply in sent if isinstance(reply, Promise | AlreadyMember)
                }
            servers, commits = self.conclude_ballot(servers, up[0], answers) or (servers, frozenset())
            for announcement in commits:
                for me in up:
                    assert isinstance(announcement, Commit)
                    servers, _ = self.receive_commit(servers, me, announcement) or (servers, None)
            for configuration in {incarnation.adopted for incarnation in servers if incarnation.adopted}:
                for me in up:
                    servers, _ = self.replicate(servers, me, configuration) or (servers, None)
        configurations = {
            cluster for incarnation in servers if (cluster := incarnation.adopted) and self.has_quorum(servers, cluster)
        }
        if not configurations:
            return "no cluster, though all are up"
        ids = {me: self.member(me, servers[me].name).id for me in up}
        left_out = any(
            cluster.member(ids[me]) and servers[me].adopted != cluster for me in up for cluster in configurations
        )
        return "a member is left out" if left_out else None

    def orphaned(self, servers: Servers) -> str | None:
        """Return an error if a server that has adopted a configuration can't complete it without the proposer."""
        if len(servers) > self.bounds.names:
            return None
        for incarnation in servers[1:]:
            record = incarnation.record
            if record.configuration is None:
                continue
            announcement = Commit(record.told, record.configuration, record.entries)
            if not all(
                servers[me].adopted or self.receive_commit(servers, me, announcement) for me in range(1, len(servers))
            ):
                return "a majority waits for the proposer"
        return None

    def violation(self, servers: Servers, settled: set[Servers]) -> str | None:
        if error := self.unsafe(servers):
            return error
        names, _, lost = self.bounds[:3]
        if servers in settled or self.bounds.forgetful or self.bounds.replacements_differ or names - lost <= names // 2:
            return None
        settled.add(servers)
        ups: list[tuple[int, ...]] = [()]
        for name in range(names):
            ups = [(*up, i) for up in ups for i, incarnation in enumerate(servers) if incarnation.name == name]
        return next(filter(None, (self.stuck(servers, up) for up in ups)), None) or self.orphaned(servers)


def _entries(level: int, terms: Terms) -> tuple[bytes, ...]:
    return bytes([level]), terms.acl[0][1].encode()


def _with(servers: Servers, me: int, incarnation: Incarnation) -> Servers:
    return (*servers[:me], incarnation, *servers[me + 1 :])


def search(bounds: Bounds) -> tuple[str | None, list[str], int]:
    """Return the violation or None, the steps that lead to it, and the number of states.

    Liveness is required only while a majority has never lost a disk.
    """
    searched = _Search(bounds)
    servers = tuple(map(Incarnation, range(bounds.names)))
    for me in range(bounds.names):
        searched.member(me, me)
    start: State = (servers, frozenset())
    before: dict[State, tuple[State, int, str] | None] = {start: None}
    frontier, settled = [start], set[Servers]()
    for state in frontier:
        if violation := searched.violation(state[0], settled):
            path = []
            while (step := before[state]) is not None:
                state, me, action = step
                path.append(f"s{state[0][me].name + 1}{chr(39) * (me >= bounds.names)} {action}")
            return violation, path[::-1], len(before)
        for me, action, outcome in searched.steps(state):
            if outcome is not None:
                after = outcome[0], searched.useful(outcome[0], state[1] | outcome[1])
                if after not in before:
                    before[after] = state, me, action
                    frontier.append(after)
    return None, [], len(before)


RUNS = [
    Bounds(3, 3, 0),
    Bounds(3, 3, 1),
    Bounds(3, 3, 1, later_is_lower=True),
    Bounds(3, 3, 1, replacements_differ=True),
    Bounds(4, 3, 0),
    Bounds(4, 2, 1),
    Bounds(4, 1, 2),
]

if __name__ == "__main__":
    sound = True
    for bounds in RUNS:
        began = time.monotonic()
        violation, path, states = search(bounds)
        sound &= violation is None
        print(f"{bounds}: {violation or 'sound'} ({states:,} states, {time.monotonic() - began:.0f} s)", flush=True)
        if path:
            print("    " + ", ".join(path))
    sys.exit(not sound)
