"""Servers that share a secret meet, on loopback: they found a cluster, tell who they are, and say what keeps them apart."""

import time
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, cast

import pytest

from coordd.messages.bootstrap import JoinRequest, Prepare
from coordd.messages.client import (
    PROTOCOL_VERSION,
    Error,
    InfoRequest,
    Reply,
    Request,
    ServerInfo,
    Servers,
    ServersRequest,
)
from coordd.messages.codec import decode_reply, encode_request
from coordd.messages.join import MAX_JOIN_BYTES, Greeting, encode_greeting
from coordd.resolver.hosts import Resolver
from coordd.server.bootstrap.join import JoinPort
from coordd.server.bootstrap.participant import BootstrapParticipant
from coordd.storage.bootstrap import BootstrapRecord
from coordd.transport.clients import Connection, Context, close_context, open_context
from coordd.transport.join import JoinSocket
from coordd.transport.security import ClusterSecret, Gate, KeyPair, generate
from coordd.types import Configuration, Member, ServerId
from tests.support.ports import own_ports
from tests.unit.server import support
from tests.unit.server.builders import sid

SECRET = ClusterSecret(ClusterSecret.generate())
PATIENCE = 30.0


class Log:
    def __init__(self) -> None:
        self.lines: list[str] = []

    def warning(self, event: str, **facts: object) -> None:
        self.lines.append(" ".join([event, *map(str, facts.values())]))


class Host:
    """A server that does nothing but meet others."""

    def __init__(self, name: str, ports: dict[str, int], secret: ClusterSecret = SECRET) -> None:
        self.context: Context = open_context()
        self.gate = Gate(self.context)
        self.pair, self.log = generate(), Log()
        self.id = sid(name)
        self.member = Member(self.id, f"{name}:1", f"{name}:2", self.pair.public, True)
        self.listed: tuple[ServerInfo, ...] = ()
        self.greeted: list[ServerId] = []
        self.told: list[Servers] = []
        self.talk = BootstrapParticipant(
            me=self.member,
            cluster_name="test",
            names=list(ports),
            record=BootstrapRecord(),
            write=lambda record: None,
            cluster_id=lambda: "",
        )
        self.talk.wanted = True
        address = f"127.0.0.1:{ports[name]}"
        seeds = tuple(f"{other}=127.0.0.1:{port}" for other, port in ports.items())
        doors = SimpleNamespace(
            meeting=JoinSocket.open(self.context, secret.pair, address, self.gate, MAX_JOIN_BYTES),
            secret=secret,
            context=self.context,
        )
        settings = SimpleNamespace(name=name, seeds=seeds, cluster_name="test")
        self.meeting = JoinPort(
            support.partial_deps(
                settings=settings, links=SimpleNamespace(cluster_id=""), resolver=Resolver(), log=self.log
            ),
            cast(Any, doors),
            self.pair,
            self.talk,
            cast(Any, SimpleNamespace(overview=self, refused=lambda reason: None)),
            here=lambda: JoinRequest(self.member, "", 1, 1),
            greeted=lambda here: self.greeted.append(here.member.id),
            told=lambda servers, now: self.told.append(servers),
        )

    def servers(self) -> Servers:
        return Servers(self.configuration.cluster_id if self.configuration else "", "test", self.listed, 1)

    @property
    def configuration(self) -> Configuration | None:
        return self.talk.configuration

    def close(self) -> None:
        self.meeting.hang_up()
        self.meeting._socket.close()
        self.gate.close()
        close_context(self.context)


@pytest.fixture
def hosts() -> Iterator[list[Host]]:
    """Those that are put in here are closed."""
    opened: list[Host] = []
    yield opened
    for host in opened:
        host.close()


def until(condition: Callable[[], object], hosts: list[Host], hurry: float = 1.0) -> None:
    """Let them go on. `hurry`: how fast their time goes."""
    began = time.monotonic()
    while not condition():
        now = time.monotonic()
        assert now < began + PATIENCE
        for host in hosts:
            host.meeting.turn(began + (now - began) * hurry, alone=True)
        time.sleep(0.01)


def ports_of(*names: str) -> dict[str, int]:
    return dict(zip(names, own_ports(len(names)), strict=True))


def test_servers_that_share_a_secret_found_a_cluster_and_learn_each_others_keys(hosts: list[Host]) -> None:
    ports = ports_of("s1", "s2", "s3")
    hosts += [Host(name, ports) for name in ports]
    until(lambda: all(host.configuration for host in hosts), hosts)
    first = hosts[0].configuration
    assert first is not None
    assert {host.configuration for host in hosts} == {first}
    assert {member.public_key for member in first.members} == {host.pair.public for host in hosts}
    until(lambda: set(hosts[0].greeted) == {hosts[1].id, hosts[2].id}, hosts)
    until(lambda: any(told.cluster_id == first.cluster_id for told in hosts[2].told), hosts)


def test_wrong_secret_is_logged_on_both_sides(hosts: list[Host]) -> None:
    ports = ports_of("s1", "s2")
    hosts += [Host("s1", ports), Host("s2", ports, ClusterSecret(ClusterSecret.generate()))]
    until(lambda: all(len(host.log.lines) >= 2 for host in hosts), hosts, hurry=10)
    for host in hosts:
        assert any("both have the same secret" in line for line in host.log.lines)
        assert any("a server or agent with another secret" in line for line in host.log.lines)
        assert len(host.log.lines) < 6
        assert host.configuration is None


def test_unreachable_server_is_logged_once(hosts: list[Host]) -> None:
    ports = ports_of("s1", "s2")
    hosts.append(Host("s1", ports))
    until(lambda: hosts[0].log.lines, hosts, hurry=10)
    assert hosts[0].log.lines == [f"no cluster yet: no response from 127.0.0.1:{ports['s2']}"]


def test_a_server_that_comes_late_to_a_cluster_with_a_leader_complains_of_nothing(hosts: list[Host]) -> None:
    """Another one that is as new knows of no leader, and says so each time."""
    ports = ports_of("s1", "s2", "s3", "never")
    late, member, new = (Host(name, ports) for name in ("s1", "s2", "s3"))
    hosts += [late, member, new]
    for host in (member, new):
        host.listed = (ServerInfo(member.id, "s2:1", "s2:2", member.pair.public, True, host is member),)
    until(lambda: len(late.told) > 1, hosts)
    until(lambda: member.log.lines, hosts, hurry=10)
    assert late.log.lines == []


def ask(host: Host, pair: KeyPair, *frames: bytes) -> list[bytes]:
    """The answers to these, and to a request behind them."""
    context = open_context()
    connection = Connection.to_server(context, host.meeting._socket.address, SECRET.pair.public, pair)
    request = encode_request(Request(PROTOCOL_VERSION, 7, "", 1000, ServersRequest()))
    until(lambda: connection.up, [host])
    answers: list[bytes] = []
    for frame in (*frames, request):
        assert connection.send(frame)

    def answered() -> bool:
        answers.extend(connection.receive(100))
        return bool(answers) and b"sl" in answers[-1]

    until(answered, [host])
    connection.close()
    close_context(context)
    return answers


def test_public_key_reveals_only_the_server_list(hosts: list[Host]) -> None:
    ports = ports_of("s1", "s2")
    hosts.append(host := Host("s2", ports))
    host.listed = (ServerInfo(host.id, "s2:1", "s2:2", host.pair.public, True, False),)
    stranger = generate()
    question = Prepare((1, sid("s1")), "test", ("s1", "s2"))
    info = encode_request(Request(PROTOCOL_VERSION, 6, "", 1000, InfoRequest()))
    copied = SECRET.prove(generate().public)
    frames = [encode_greeting(Greeting(proof, question)) for proof in (b"", copied)]
    refused, servers = map(decode_reply, ask(hosts[0], stranger, *frames, b"garbage", info))
    assert isinstance(refused.body, Error)
    assert servers == Reply(7, Servers("", "test", host.listed, 1))
    assert hosts[0].talk._record == BootstrapRecord()
    proved = encode_greeting(Greeting(SECRET.prove(stranger.public), question))
    assert len(ask(hosts[0], stranger, proved)) == 2
    assert hosts[0].talk._record.promised == question.ballot
