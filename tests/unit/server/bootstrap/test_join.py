"""Tests the join port on loopback: servers with a shared secret bootstrap, exchange identities and log obstacles."""

import time
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, cast

import pytest

from coordd.messages import levels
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
from tests.support.server import harness as support
from tests.support.server.builders import sid
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow


SECRET = ClusterSecret(ClusterSecret.generate())


class WarningLog:
    def __init__(self) -> None:
        self.lines: list[str] = []

    def warning(self, event: str, **fields: object) -> None:
        self.lines.append(" ".join([event, *map(str, fields.values())]))


class JoiningServer:
    """A server that runs only its join port."""

    def __init__(self, name: str, ports: dict[str, int], secret: ClusterSecret = SECRET) -> None:
        self.context: Context = open_context()
        self.gate = Gate(self.context)
        self.pair, self.log = generate(), WarningLog()
        self.id = sid(name)
        self.member = Member(self.id, f"{name}:1", f"{name}:2", self.pair.public, True)
        self.listed: tuple[ServerInfo, ...] = ()
        self.greeted: list[ServerId] = []
        self.rejections: list[str] = []
        self.links = SimpleNamespace(cluster_id="")
        self.reason = ""
        self.server_lists: list[Servers] = []
        self.participant = BootstrapParticipant(
            me=self.member,
            cluster_name="test",
            names=list(ports),
            record=BootstrapRecord(),
            write=lambda record: None,
            cluster_id=lambda: "",
        )
        self.participant.wanted = True
        address = f"127.0.0.1:{ports[name]}"
        seeds = tuple(f"{other}=127.0.0.1:{port}" for other, port in ports.items())
        listeners = SimpleNamespace(
            meeting=JoinSocket.open(self.context, secret.pair, address, self.gate, MAX_JOIN_BYTES),
            secret=secret,
            context=self.context,
        )
        settings = SimpleNamespace(name=name, seeds=seeds, cluster_name="test")
        self.port = JoinPort(
            support.partial_deps(settings=settings, links=self.links, resolver=Resolver(), log=self.log),
            cast(Any, listeners),
            self.pair,
            self.participant,
            cast(Any, SimpleNamespace(refused=self.rejections.append, next_step=lambda: "waiting")),
            self.servers,
            join_request=lambda: JoinRequest(self.member, "", 1, 1),
            greeted=self._greet,
            on_servers=lambda servers, now, sender: self.server_lists.append(servers),
        )

    def _greet(self, request: JoinRequest) -> str:
        self.greeted.append(request.member.id)
        return self.reason

    def servers(self) -> Servers:
        cluster_id = self.links.cluster_id or (self.configuration.cluster_id if self.configuration else "")
        return Servers(cluster_id, "test", self.listed, 1)

    @property
    def configuration(self) -> Configuration | None:
        return self.participant.configuration

    def close(self) -> None:
        self.port.hang_up()
        self.port._socket.close()
        self.gate.close()
        close_context(self.context)


@pytest.fixture
def servers() -> Iterator[list[JoiningServer]]:
    """Yield a list whose servers are closed after the test."""
    opened: list[JoiningServer] = []
    yield opened
    for server in opened:
        server.close()


def run_until(condition: Callable[[], object], servers: list[JoiningServer], speed: float = 1.0) -> None:
    """Run the join ports until the condition holds, with clocks that are `speed` times as fast as real time."""
    began = time.monotonic()

    def step() -> object:
        for server in servers:
            server.port.run_once(began + (time.monotonic() - began) * speed, alone=True)
        return condition()

    wait_for(step)


def ports_of(*names: str) -> dict[str, int]:
    return dict(zip(names, own_ports(len(names)), strict=True))


def test_servers_with_a_shared_secret_bootstrap_and_exchange_keys(servers: list[JoiningServer]) -> None:
    ports = ports_of("s1", "s2", "s3")
    servers += [JoiningServer(name, ports) for name in ports]
    run_until(lambda: all(server.configuration for server in servers), servers)
    first = servers[0].configuration
    assert first is not None
    assert {server.configuration for server in servers} == {first}
    assert {member.public_key for member in first.members} == {server.pair.public for server in servers}
    run_until(lambda: set(servers[0].greeted) == {servers[1].id, servers[2].id}, servers)
    run_until(lambda: any(listing.cluster_id == first.cluster_id for listing in servers[2].server_lists), servers)


def test_wrong_secret_is_logged_on_both_sides(servers: list[JoiningServer]) -> None:
    ports = ports_of("s1", "s2")
    servers += [JoiningServer("s1", ports), JoiningServer("s2", ports, ClusterSecret(ClusterSecret.generate()))]
    run_until(lambda: all(len(server.log.lines) >= 2 for server in servers), servers, speed=10)
    for server in servers:
        assert any("both have the same secret" in line for line in server.log.lines)
        assert any("a server or agent with another secret" in line for line in server.log.lines)
        assert len(server.log.lines) < 6
        assert server.configuration is None


def test_unreachable_server_is_logged_once(servers: list[JoiningServer]) -> None:
    ports = ports_of("s1", "s2")
    servers.append(JoiningServer("s1", ports))
    run_until(lambda: servers[0].log.lines, servers, speed=10)
    assert servers[0].log.lines == [f"no cluster yet: no response from 127.0.0.1:{ports['s2']}"]


def test_late_server_logs_no_warning_if_the_cluster_has_a_leader(servers: list[JoiningServer]) -> None:
    """One of the servers that it asks is new too, and keeps reporting that it knows no leader."""
    ports = ports_of("s1", "s2", "s3", "never")
    late, member, new = (JoiningServer(name, ports) for name in ("s1", "s2", "s3"))
    servers += [late, member, new]
    for server in (member, new):
        server.listed = (ServerInfo(member.id, "s2:1", "s2:2", member.pair.public, True, server is member),)
    run_until(lambda: len(late.server_lists) > 1, servers)
    run_until(lambda: member.log.lines, servers, speed=10)
    assert late.log.lines == []


def test_member_without_peers_does_not_log_that_it_has_no_cluster(servers: list[JoiningServer]) -> None:
    ports = ports_of("s1", "s2")
    servers.append(JoiningServer("s1", ports))
    servers[0].links.cluster_id = "c1"
    run_until(lambda: servers[0].log.lines, servers, speed=10)
    assert servers[0].log.lines == [f"no leader: no response from 127.0.0.1:{ports['s2']}"]


@pytest.mark.parametrize(("own", "is_passed_on"), [("", True), ("c1", True), ("c2", False)])
def test_advice_of_another_cluster_is_dropped(servers: list[JoiningServer], own: str, is_passed_on: bool) -> None:
    ports = ports_of("s1", "s2")
    leader, asking = (JoiningServer(name, ports) for name in ports)
    servers += [leader, asking]
    leader.links.cluster_id, leader.reason, asking.links.cluster_id = "c1", "move its data directory away", own
    run_until(lambda: len(asking.server_lists) > 1, servers, speed=10)
    assert bool(asking.rejections) is is_passed_on


def exchange(server: JoiningServer, pair: KeyPair, *frames: bytes) -> list[bytes]:
    """Send these frames and then a server list request, and return all replies."""
    context = open_context()
    connection = Connection.to_server(context, server.port._socket.address, SECRET.pair.public, pair)
    request = encode_request(Request(PROTOCOL_VERSION, 7, "", 1000, ServersRequest()))
    run_until(lambda: connection.up, [server])
    replies: list[bytes] = []
    for frame in (*frames, request):
        assert connection.send(frame)

    def answered() -> bool:
        replies.extend(connection.receive(100))
        return bool(replies) and b"sl" in replies[-1]

    run_until(answered, [server])
    connection.close()
    close_context(context)
    return replies


def test_unreadable_request_gets_an_error(servers: list[JoiningServer]) -> None:
    servers.append(server := JoiningServer("s2", ports_of("s1", "s2")))
    server.listed = (ServerInfo(server.id, "s2:1", "s2:2", server.pair.public, True, False),)
    later = encode_request(Request(PROTOCOL_VERSION + 1, 6, "", 1000, InfoRequest()))
    refused, _ = map(decode_reply, exchange(server, generate(), later))
    assert (refused.id, refused.body.reason) == (6, "UNREADABLE_REQUEST")


def test_public_key_reveals_only_the_server_list(servers: list[JoiningServer]) -> None:
    ports = ports_of("s1", "s2")
    servers.append(server := JoiningServer("s2", ports))
    server.listed = (ServerInfo(server.id, "s2:1", "s2:2", server.pair.public, True, False),)
    client = generate()
    prepare = Prepare((1, sid("s1")), "test", ("s1", "s2"))
    info = encode_request(Request(PROTOCOL_VERSION, 6, "", 1000, InfoRequest()))
    copied = SECRET.prove(generate().public)
    frames = [encode_greeting(Greeting(proof, prepare)) for proof in (b"", copied)]
    refused, listing = map(decode_reply, exchange(servers[0], client, *frames, b"garbage", info))
    assert isinstance(refused.body, Error)
    assert listing == Reply(7, Servers("", "test", server.listed, 1), levels.SUPPORTED)
    assert servers[0].participant._record == BootstrapRecord()
    proved = encode_greeting(Greeting(SECRET.prove(client.public), prepare))
    assert len(exchange(servers[0], client, proved)) == 2
    assert servers[0].participant._record.promised == prepare.ballot
