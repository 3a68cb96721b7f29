"""Every order of events in the founding of a cluster, through the functions of `server/bootstrap/protocol.py`.

    python -m tests.unit.server.bootstrap.search

takes some minutes. `test_protocol.py` searches smaller bounds, and plants faults.

Every message that was ever sent may arrive at any time, often or never: that covers loss, delay, repetition and every order. All
that a server goes by is on its disk, so a crash between two steps changes nothing. A disk may be lost: then the server goes on as
another life with an empty disk, while the old one may be dead or go on unseen. So two servers with one name are searched too.

Safety, in each state: no two configurations have each been acted on by a majority of their members, dead or alive. Progress, from
each state: if from there on one life of each name stays up and all are connected, a majority of one configuration acts on it, and
so does each of its members that is up. Nor do the others need the founder any more once one of them acts.
"""

import sys
import time
from collections.abc import Iterator, Mapping
from functools import cache
from typing import NamedTuple, TypeAlias

from coordd.messages.bootstrap import AlreadyMember, BallotRejected, Commit, Prepare, Promise
from coordd.server.bootstrap.protocol import commit, conclude, handle_prepare, prepare
from coordd.storage.bootstrap import BootstrapRecord
from coordd.types import Configuration, Member, ServerId, make_server_id
from tests.unit.server.builders import expect

__all__ = ["Bounds", "search"]


class Life(NamedTuple):
    """One life of a disk. The founder's name is 0."""

    name: int
    record: BootstrapRecord = BootstrapRecord()
    led: Configuration | None = None
    """A leader has filled its log."""
    telling: Configuration | None = None
    """Of a founder: what it tells under its newest ballot."""

    @property
    def acts(self) -> Configuration | None:
        return self.record.configuration or self.led


Lives: TypeAlias = tuple[Life, ...]
Sent: TypeAlias = Prepare | Commit | Promise | AlreadyMember
State: TypeAlias = tuple[Lives, frozenset[Sent]]
Outcome: TypeAlias = tuple[Lives, frozenset[Sent]]


class Bounds(NamedTuple):
    names: int
    numbers: int
    """Up to which a founder asks."""
    lost: int
    """How many names may lose their disk, once each."""
    forgetful: bool = False
    """Planted: a promise is not on disk."""
    later_is_lower: bool = False
    """Of two founders the later one has the lower identity."""


class _Search:
    def __init__(self, bounds: Bounds) -> None:
        self.bounds = bounds
        lives = bounds.names + bounds.lost
        order = reversed(range(lives)) if bounds.later_is_lower else range(lives)
        self.incarnations = [f"{number:032x}" for number in order]
        self.who: dict[ServerId, int] = {}

    @cache  # noqa: B019
    def member(self, life: int, name: int) -> Member:
        server = make_server_id(f"s{name + 1}", self.incarnations[life])
        self.who[server] = life
        return Member(server, "", "", "", True)

    @cache  # noqa: B019
    def found(self, members: tuple[Member, ...]) -> Configuration:
        return Configuration(" ".join(m.id for m in members), "", members)

    # --- one step of one life: the disks after it and what it sends, or None if nothing happens

    def asks(self, lives: Lives, me: int, number: int) -> Outcome:
        life, member = lives[me], self.member(me, 0)
        record = prepare(life.record, member.id, (number - 1, member.id))
        return _with(lives, me, life._replace(record=record, telling=None)), frozenset(
            [Prepare(record.promised, "", ())]
        )

    def answers(self, lives: Lives, me: int, message: Prepare) -> Outcome:
        life = lives[me]
        record, reply = handle_prepare(
            life.record, self.member(me, life.name), life.acts.cluster_id if life.acts else "", message.ballot
        )
        sent: frozenset[Sent] = frozenset() if isinstance(reply, BallotRejected) else frozenset([reply])
        return _with(lives, me, life._replace(record=record)), sent

    def concludes(self, lives: Lives, me: int, answers: Mapping[str, Promise | AlreadyMember]) -> Outcome | None:
        life, member = lives[me], self.member(me, 0)
        ballot = life.record.promised
        if life.telling is not None:
            return None
        others = [str(name) for name in range(1, self.bounds.names)]
        result = conclude(life.record, member, answers, others, self.found)
        if result is None:
            return None
        record = commit(life.record, member.id, ballot, result) or life.record
        return _with(lives, me, life._replace(record=record, telling=result)), frozenset([Commit(ballot, result)])

    def is_told(self, lives: Lives, me: int, message: Commit) -> Outcome | None:
        life = lives[me]
        record = commit(life.record, self.member(me, life.name).id, message.ballot, message.configuration)
        if life.acts is None and record is not None:
            return _with(lives, me, life._replace(record=record)), frozenset()
        return None

    def is_led(self, lives: Lives, me: int, configuration: Configuration) -> Outcome | None:
        life = lives[me]
        known = configuration.member(self.member(me, life.name).id)
        if life.acts or known is None or not self.elects(lives, configuration):
            return None
        return _with(lives, me, life._replace(led=configuration)), frozenset()

    def elects(self, lives: Lives, configuration: Configuration) -> bool:
        acting = [lives[self.who[m.id]].acts == configuration for m in configuration.members]
        return sum(acting) > len(acting) // 2

    # --- all of them

    def choices(self, lives: Lives, net: frozenset[Sent], ballot: object) -> list[dict[str, Promise | AlreadyMember]]:
        """Each way to have one answer of each name, or none."""
        found: list[dict[str, Promise | AlreadyMember]] = [{}]
        answers = [m for m in net if isinstance(m, Promise | AlreadyMember) and m.ballot == ballot]
        for reply in answers:
            name = lives[self.who[reply.member.id if isinstance(reply, Promise) else reply.sender]].name
            found += [{**one, str(name): reply} for one in found if str(name) not in one]
        return found

    def steps(self, state: State) -> Iterator[tuple[int, str, Outcome | None]]:
        lives, net = state
        names, numbers, lost = self.bounds[:3]
        configurations = {life.acts for life in lives if life.acts}
        for me, life in enumerate(lives):
            if life.name == 0:
                overtaken = any(other.record.promised > life.record.promised for other in lives if not other.acts)
                if not life.acts or overtaken:
                    for number in range(life.record.promised[0] + 1, numbers + 1):
                        yield me, "asks", self.asks(lives, me, number)
                for answers in self.choices(lives, net, life.record.promised) if life.telling is None else ():
                    yield me, "founds", self.concludes(lives, me, answers)
            for message in net:
                if isinstance(message, Prepare) and life.name != 0:
                    yield me, "answers", self.answers(lives, me, message)
                elif isinstance(message, Commit):
                    yield me, "is told", self.is_told(lives, me, message)
            for configuration in configurations:
                yield me, "is led", self.is_led(lives, me, configuration)
            if self.bounds.forgetful and not life.acts:
                yield me, "restarts", (_with(lives, me, Life(life.name)), frozenset())
            if me < names and len(lives) < names + lost and all(other.name != me for other in lives[names:]):
                self.member(len(lives), me)
                yield me, "is replaced", ((*lives, Life(me)), frozenset())

    def useful(self, lives: Lives, net: frozenset[Sent]) -> frozenset[Sent]:
        """The messages that can still change something: fewer states differ without the others."""
        newest = {life.record.promised for life in lives if life.name == 0} if not self.bounds.forgetful else None
        waiting = {self.member(me, life.name).id for me, life in enumerate(lives) if not life.acts}
        return frozenset(
            m
            for m in net
            if isinstance(m, Prepare)
            or (isinstance(m, Commit) and any(one.id in waiting for one in m.configuration.members))
            or (isinstance(m, Promise | AlreadyMember) and (newest is None or m.ballot in newest))
        )

    # --- what must be true

    def unsafe(self, lives: Lives) -> str | None:
        configurations = {life.acts for life in lives if life.acts}
        return "two clusters" if sum(self.elects(lives, one) for one in configurations) > 1 else None

    def stuck(self, lives: Lives, up: tuple[int, ...]) -> str | None:
        """These lives stay up, one of each name, and hear each other; all others are silent. If two founders have had one name,
        and the one that is left belongs to another configuration than the others, an operator must empty its folder."""
        own = lives[up[0]].acts
        if own and any(lives[me].acts not in (None, own) for me in up):
            return None
        for _ in range(2):
            highest = max(life.record.promised[0] for life in lives)
            lives, asked = self.asks(lives, up[0], highest + 1)
            message = expect(Prepare, *asked)
            answers: dict[str, Promise | AlreadyMember] = {}
            for me in up[1:]:
                lives, sent = self.answers(lives, me, message)
                answers |= {str(lives[me].name): reply for reply in sent if isinstance(reply, Promise | AlreadyMember)}
            lives, told = self.concludes(lives, up[0], answers) or (lives, frozenset())
            for found in told:
                for me in up:
                    assert isinstance(found, Commit)
                    lives, _ = self.is_told(lives, me, found) or (lives, None)
            for configuration in {life.acts for life in lives if life.acts}:
                for me in up:
                    lives, _ = self.is_led(lives, me, configuration) or (lives, None)
        configurations = {one for life in lives if (one := life.acts) and self.elects(lives, one)}
        if not configurations:
            return "no cluster, though all are up"
        ids = {me: self.member(me, lives[me].name).id for me in up}
        left_out = any(one.member(ids[me]) and lives[me].acts != one for me in up for one in configurations)
        return "a member is left out" if left_out else None

    def orphaned(self, lives: Lives) -> str | None:
        """The founder never comes back, and no disk was lost: who acts tells the others, who are a majority."""
        if len(lives) > self.bounds.names:
            return None
        for one in lives[1:]:
            record = one.record
            if record.configuration is None:
                continue
            found = Commit(record.told, record.configuration)
            if not all(lives[me].acts or self.is_told(lives, me, found) for me in range(1, len(lives))):
                return "a majority waits for the founder"
        return None

    def wrong(self, lives: Lives, settled: set[Lives]) -> str | None:
        if found := self.unsafe(lives):
            return found
        names, _, lost = self.bounds[:3]
        if lives in settled or self.bounds.forgetful or names - lost <= names // 2:
            return None
        settled.add(lives)
        ups: list[tuple[int, ...]] = [()]
        for name in range(names):
            ups = [(*up, i) for up in ups for i, life in enumerate(lives) if life.name == name]
        return next(filter(None, (self.stuck(lives, up) for up in ups)), None) or self.orphaned(lives)


def _with(lives: Lives, me: int, life: Life) -> Lives:
    return (*lives[:me], life, *lives[me + 1 :])


def search(bounds: Bounds) -> tuple[str | None, list[str], int]:
    """(what is wrong or None, the steps that lead there, number of states). Progress is only asked for while those who have never
    lost a disk are a majority."""
    searched = _Search(bounds)
    lives = tuple(map(Life, range(bounds.names)))
    for me in range(bounds.names):
        searched.member(me, me)
    start: State = (lives, frozenset())
    before: dict[State, tuple[State, int, str] | None] = {start: None}
    border, settled = [start], set[Lives]()
    for state in border:
        if wrong := searched.wrong(state[0], settled):
            path = []
            while (step := before[state]) is not None:
                state, me, what = step
                path.append(f"s{state[0][me].name + 1}{chr(39) * (me >= bounds.names)} {what}")
            return wrong, path[::-1], len(before)
        for me, what, outcome in searched.steps(state):
            if outcome is not None:
                after = outcome[0], searched.useful(outcome[0], state[1] | outcome[1])
                if after not in before:
                    before[after] = state, me, what
                    border.append(after)
    return None, [], len(before)


RUNS = [
    Bounds(3, 3, 0),
    Bounds(3, 3, 1),
    Bounds(3, 3, 1, later_is_lower=True),
    Bounds(4, 3, 0),
    Bounds(4, 2, 1),
    Bounds(4, 1, 2),
]

if __name__ == "__main__":
    sound = True
    for bounds in RUNS:
        began = time.monotonic()
        wrong, path, states = search(bounds)
        sound &= wrong is None
        print(f"{bounds}: {wrong or 'sound'} ({states:,} states, {time.monotonic() - began:.0f} s)", flush=True)
        if path:
            print("    " + ", ".join(path))
    sys.exit(not sound)
