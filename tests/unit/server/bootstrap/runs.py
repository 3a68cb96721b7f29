"""Randomized runs of real `BootstrapParticipant`s.

    python -m tests.unit.server.bootstrap.runs 10000

The network loses, duplicates and delays messages. Servers are killed during writes, and disks are wiped. Raft is
modelled by one rule: once a majority has adopted a configuration, a leader replicates it to the other members.

The servers support different feature levels. With `announces`, servers outside of a configuration hear of it, and in
half of the runs all wait for an operator, who repeats the request until there is a cluster.
"""

import random
import sys
from collections import Counter
from collections.abc import Callable

from coordd.messages.bootstrap import BootstrapMessage, BootstrapReply
from coordd.messages.command import RaiseFeatureLevel, command_decoder
from coordd.messages.entry import decode_command
from coordd.server.bootstrap.participant import BootstrapParticipant
from coordd.storage.bootstrap import BootstrapRecord
from coordd.types import Configuration, Member, ServerId, make_server_id

__all__ = ["run"]

ROUNDS = 30
"""The maximum number of rounds with faults, and the number without faults in which a cluster must form."""


class KilledError(Exception):
    """A process is killed during a write."""


class Incarnation:
    """One incarnation of a server's disk, with its process if that is running."""

    def __init__(self, name: str, rng: random.Random) -> None:
        self.member = Member(make_server_id(name, f"{rng.getrandbits(128):032x}"), f"{name}:1", f"{name}:2", name, True)
        self.level = 2 + int(self.member.id[-1], 16) % 4
        self.record = BootstrapRecord()
        self.participant: BootstrapParticipant | None = None
        self.replicated: Configuration | None = None
        """The configuration received from a leader."""

    @property
    def adopted(self) -> Configuration | None:
        return self.record.configuration or self.replicated


class Run:
    """A network of servers. A name may resolve to two incarnations, if a replaced server keeps running."""

    def __init__(self, seed: int, announces: bool) -> None:
        self.rng = random.Random(seed)
        self.names = [f"s{n}" for n in range(1, self.rng.choice([1, 2, 3, 3, 3, 4, 5, 5]) + 1)]
        self.healed = False
        self.announces = announces
        self.needs_operator = announces and self.rng.random() < 0.5
        self.lost = self.rng.choice([0, 1, 1]) if len(self.names) > 2 else 0
        self.present = {name: Incarnation(name, self.rng) for name in self.names}
        self.servers = {server.member.id: server for server in self.present.values()}
        self.net: list[tuple[ServerId, str, BootstrapMessage | BootstrapReply]] = []
        """(from, name or identity of the receiver, message)"""
        self.counts: Counter[str] = Counter()

    def start(self, server: Incarnation) -> None:
        def write(record: BootstrapRecord) -> None:
            self.check(server, record)
            if not self.healed and self.rng.random() < 0.1:
                if self.rng.random() < 0.5:
                    server.record = record
                self.counts["killed while writing"] += 1
                raise KilledError
            server.record = record

        server.participant = BootstrapParticipant(
            me=server.member,
            cluster_name="test",
            names=self.names,
            record=server.record,
            write=write,
            cluster_id=lambda: server.adopted.cluster_id if server.adopted else "",
            level=server.level,
            needs_operator=self.needs_operator,
        )
        server.participant.wanted = not self.needs_operator
        self.counts["starts"] += 1

    def check(self, server: Incarnation, record: BootstrapRecord) -> None:
        if record.configuration is None:
            return
        level = min(self.servers[member.id].level for member in record.configuration.members)
        commands = [command_decoder.decode(decode_command(entry)[1]) for entry in record.entries]
        assert commands == [RaiseFeatureLevel(1, level)], "the entries are not those of the lowest level"
        is_new = all(other.record.configuration != record.configuration for other in self.servers.values())
        assert not (is_new and server.record.heard_of), "a server that has heard of a cluster has created one"

    def announce(self, server: Incarnation) -> None:
        """Let a server hear of a configuration that a running server has put into its log."""
        sender = self.rng.choice(list(self.servers.values())).participant
        configuration = sender.configuration if sender else None
        if server.participant and configuration and configuration.member(server.member.id) is None:
            self.counts["announcements"] += 1
            server.participant.hear_of(configuration.cluster_id)

    def has_quorum(self, configuration: Configuration) -> bool:
        acting = [self.servers[m.id].adopted == configuration for m in configuration.members]
        return sum(acting) > len(acting) // 2

    def clusters(self) -> list[Configuration]:
        """Return the configurations that a majority of their members has adopted."""
        configurations = {
            server.adopted.cluster_id: server.adopted for server in self.servers.values() if server.adopted
        }
        return list(filter(self.has_quorum, configurations.values()))

    def run_once(self, server: Incarnation) -> None:
        if server.participant is None:
            if self.healed or self.rng.random() < 0.3:
                self.start(server)
        elif server.adopted is None or not self.has_quorum(server.adopted):
            if self.announces and self.rng.random() < 0.2:
                self.announce(server)
            if self.needs_operator and (self.healed or self.rng.random() < 0.3):
                server.participant.request()
            self.net += [(server.member.id, to, message) for to, message in server.participant.run_once()]

    def deliver(self, sender: ServerId, server: Incarnation, message: BootstrapMessage | BootstrapReply) -> None:
        if server.participant is None:
            return
        if isinstance(message, BootstrapMessage):
            if (reply := server.participant.heard(message)) is not None:
                self.net.append((server.member.id, sender, reply))
        else:
            messages = server.participant.answered(self.servers[sender].member.name, message)
            self.net += [(server.member.id, to, outgoing) for to, outgoing in messages]

    def receiver(self, to: str) -> Incarnation:
        if to in self.servers:
            return self.servers[ServerId(to)]
        return self.rng.choice([server for server in self.servers.values() if server.member.name == to])

    def replicate(self) -> None:
        """Replicate each cluster's configuration to its running members, as its leader would."""
        for configuration in self.clusters():
            for server in self.servers.values():
                if server.adopted is None and server.participant and configuration.member(server.member.id):
                    server.replicated = configuration
                    self.counts["led"] += 1

    def inject_faults(self) -> None:
        name = self.rng.choice(self.names)
        if self.rng.random() < 0.1:
            self.present[name].participant = None
        if self.lost and self.rng.random() < 0.2:
            self.lost -= 1
            self.counts["disks lost"] += 1
            server = self.present[name] = Incarnation(name, self.rng)
            self.servers[server.member.id] = server

    def round(self) -> None:
        for server in list(self.servers.values()):
            self.guarded(server, lambda server=server: self.run_once(server))
        for _ in range(8):
            waiting, self.net = self.net, []
            self.rng.shuffle(waiting)
            for sender, to, message in waiting:
                fate = 1.0 if self.healed else self.rng.random()
                if 0.2 < fate < 0.4:
                    self.net.append((sender, to, message))
                if fate > 0.3:
                    server = self.receiver(to)
                    self.guarded(server, lambda delivery=(sender, server, message): self.deliver(*delivery))
                assert len(self.clusters()) <= 1, "two clusters"
            if self.healed or self.rng.random() < 0.2:
                self.replicate()

    def guarded(self, server: Incarnation, step: Callable[[], None]) -> None:
        try:
            step()
        except KilledError:
            server.participant = None


def run(seed: int, *, announces: bool = False) -> Counter[str]:
    """Run one seed, and assert that exactly one cluster forms."""
    model = Run(seed, announces)
    for _ in range(model.rng.randrange(ROUNDS)):
        model.inject_faults()
        model.round()
    model.healed = True
    present = {server.member.id: server for server in model.present.values()}
    if not model.clusters():  # otherwise a replaced incarnation may be needed for the majority
        for server in model.servers.values():
            server.participant = server.participant if server.member.id in present else None
    for _ in range(ROUNDS):
        model.round()
    (cluster,) = model.clusters() or [None]
    own = model.present["s1"].adopted
    if (
        cluster is None
    ):  # two proposers had one name, and the survivor has adopted another configuration than the others
        assert own, "no cluster"
        assert any(server.adopted not in (None, own) for server in present.values()), "no cluster"
        model.counts["an operator is needed"] += 1
        return model.counts
    for server in present.values():
        assert cluster.member(server.member.id) is None or server.adopted == cluster, "a member is left out"
    model.counts["runs"] += 1
    return model.counts


if __name__ == "__main__":
    total: Counter[str] = Counter()
    for seed in range(int(sys.argv[1])):
        try:
            total += run(seed, announces=seed % 2 == 1)
        except AssertionError as error:
            sys.exit(f"seed {seed}: {error}")
    print(dict(total))
