"""Randomized runs of real `BootstrapParticipant`s. The network loses, repeats and delays messages; the run kills
servers at each write, and wipes disks.

    python -m tests.unit.server.bootstrap.runs 10000

What stands for Raft is one fact: once a majority acts on a configuration, a leader brings it to its other members.
"""

import random
import sys
from collections import Counter
from collections.abc import Callable

from coordd.messages.bootstrap import BootstrapMessage, BootstrapReply
from coordd.server.bootstrap.participant import BootstrapParticipant
from coordd.storage.bootstrap import BootstrapRecord
from coordd.types import Configuration, Member, ServerId, make_server_id

__all__ = ["run"]

ROUNDS = 30
"""Of trouble at most, and as many afterwards, in which the cluster must come to be."""


class KilledError(Exception):
    """A process ends in the middle of a write."""


class Life:
    """One life of a server's disk, perhaps with a process."""

    def __init__(self, name: str, rng: random.Random) -> None:
        self.member = Member(make_server_id(name, f"{rng.getrandbits(128):032x}"), f"{name}:1", f"{name}:2", name, True)
        self.record = BootstrapRecord()
        self.talk: BootstrapParticipant | None = None
        self.led: Configuration | None = None
        """By a leader's word."""

    @property
    def acts(self) -> Configuration | None:
        return self.record.configuration or self.led


class Run:
    """A network of such servers. A name may lead to two lives: of a lost disk, and of one that goes on unseen."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.names = [f"s{n}" for n in range(1, self.rng.choice([1, 2, 3, 3, 3, 4, 5, 5]) + 1)]
        self.calm = False
        self.lost = self.rng.choice([0, 1, 1]) if len(self.names) > 2 else 0
        self.present = {name: Life(name, self.rng) for name in self.names}
        self.lives = {life.member.id: life for life in self.present.values()}
        self.net: list[tuple[ServerId, str, BootstrapMessage | BootstrapReply]] = []
        """(from, name or identity of the receiver, message)"""
        self.counts: Counter[str] = Counter()

    def start(self, life: Life) -> None:
        def write(record: BootstrapRecord) -> None:
            if not self.calm and self.rng.random() < 0.1:
                if self.rng.random() < 0.5:
                    life.record = record
                self.counts["killed while writing"] += 1
                raise KilledError
            life.record = record

        life.talk = BootstrapParticipant(
            me=life.member,
            cluster_name="test",
            names=self.names,
            record=life.record,
            write=write,
            cluster_id=lambda: life.acts.cluster_id if life.acts else "",
        )
        life.talk.wanted = True
        self.counts["starts"] += 1

    def elects(self, configuration: Configuration) -> bool:
        acting = [self.lives[m.id].acts == configuration for m in configuration.members]
        return sum(acting) > len(acting) // 2

    def found(self) -> list[Configuration]:
        """What majorities act on."""
        configurations = {life.acts.cluster_id: life.acts for life in self.lives.values() if life.acts}
        return list(filter(self.elects, configurations.values()))

    def turn(self, life: Life) -> None:
        if life.talk is None:
            if self.calm or self.rng.random() < 0.3:
                self.start(life)
        elif life.acts is None or not self.elects(life.acts):
            self.net += [(life.member.id, to, message) for to, message in life.talk.turn()]

    def deliver(self, sender: ServerId, life: Life, message: BootstrapMessage | BootstrapReply) -> None:
        if life.talk is None:
            return
        if isinstance(message, BootstrapMessage):
            if (answer := life.talk.heard(message)) is not None:
                self.net.append((life.member.id, sender, answer))
        else:
            said = life.talk.answered(self.lives[sender].member.name, message)
            self.net += [(life.member.id, to, one) for to, one in said]

    def receiver(self, to: str) -> Life:
        if to in self.lives:
            return self.lives[ServerId(to)]
        return self.rng.choice([life for life in self.lives.values() if life.member.name == to])

    def become_leader(self) -> None:
        """A leader brings its log to the members that can be reached."""
        for configuration in self.found():
            for life in self.lives.values():
                if life.acts is None and life.talk and configuration.member(life.member.id):
                    life.led = configuration
                    self.counts["led"] += 1

    def trouble(self) -> None:
        name = self.rng.choice(self.names)
        if self.rng.random() < 0.1:
            self.present[name].talk = None
        if self.lost and self.rng.random() < 0.2:
            self.lost -= 1
            self.counts["disks lost"] += 1
            life = self.present[name] = Life(name, self.rng)
            self.lives[life.member.id] = life

    def round(self) -> None:
        for life in list(self.lives.values()):
            self.guarded(life, lambda life=life: self.turn(life))  # type: ignore[misc]
        for _ in range(8):
            waiting, self.net = self.net, []
            self.rng.shuffle(waiting)
            for sender, to, message in waiting:
                fate = 1.0 if self.calm else self.rng.random()
                if 0.2 < fate < 0.4:
                    self.net.append((sender, to, message))
                if fate > 0.3:
                    life = self.receiver(to)
                    self.guarded(life, lambda one=(sender, life, message): self.deliver(*one))  # type: ignore[misc]
                assert len(self.found()) <= 1, "two clusters"
            if self.calm or self.rng.random() < 0.2:
                self.become_leader()

    def guarded(self, life: Life, step: Callable[[], None]) -> None:
        try:
            step()
        except KilledError:
            life.talk = None


def run(seed: int) -> Counter[str]:
    """Raises: AssertionError if there are two clusters, or none in the end."""
    one = Run(seed)
    for _ in range(one.rng.randrange(ROUNDS)):
        one.trouble()
        one.round()
    one.calm = True
    present = {life.member.id: life for life in one.present.values()}
    if not one.found():  # else an unseen life may be needed for the majority
        for life in one.lives.values():
            life.talk = life.talk if life.member.id in present else None
    for _ in range(ROUNDS):
        one.round()
    (found,) = one.found() or [None]
    founder = one.present["s1"].acts
    if (
        found is None
    ):  # two founders had one name, and the one that is left has founded another cluster than the others know
        assert founder, "no cluster"
        assert any(life.acts not in (None, founder) for life in present.values()), "no cluster"
        one.counts["an operator is needed"] += 1
        return one.counts
    for life in present.values():
        assert found.member(life.member.id) is None or life.acts == found, "a member is left out"
    one.counts["runs"] += 1
    return one.counts


if __name__ == "__main__":
    total: Counter[str] = Counter()
    for seed in range(int(sys.argv[1])):
        try:
            total += run(seed)
        except AssertionError as error:
            sys.exit(f"seed {seed}: {error}")
    print(dict(total))
