"""Messages between servers: addressed by identity, believed only under the right key, and put where they belong."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from coordd.messages.bootstrap import BootstrapEnvelope, BootstrapRequested
from coordd.messages.codec import encode_peer
from coordd.messages.peer import (
    AgentHeartbeats,
    Heartbeat,
    HeartbeatResponse,
    PeerMessage,
    RequestVote,
    SnapshotChunk,
    SnapshotCredit,
)
from coordd.server.peer_handler import PeerHandler
from coordd.server.peers import links
from coordd.server.peers.links import PeerLinks, own_hosts_in, seeds_in
from coordd.server.peers.roster import Contact, Roster
from coordd.server.runtime.metrics import ServerMetrics
from coordd.storage.identity import Identity
from coordd.types import Configuration, Member, ServerId, SnapshotMeta
from tests.unit.server.builders import hello, key, literal, settings, sid
from tests.unit.server.support import partial_deps

ONE, TWO, THREE, FOUR = (sid(f"s{n}") for n in range(1, 5))
META = SnapshotMeta(5, 1, 0, Configuration("c1", "test", ()), 1, 3, "d")


class Sockets:
    """Stands for `PeerSockets`."""

    def __init__(self) -> None:
        self.peers: dict[ServerId, tuple[str, str]] = {}
        self.sent: list[tuple[ServerId, bytes, bool]] = []
        self.incoming: list[tuple[str, bytes]] = []
        self.full = False
        self.refused: dict[ServerId, str] = {}
        self.up: frozenset[ServerId] | None = None
        self.host = ""

    def set_peers(self, peers: dict[ServerId, tuple[str, str]]) -> dict[ServerId, str]:
        self.peers = peers
        return self.refused

    def send(self, server: ServerId, frame: bytes, bulk: bool = False) -> bool:
        self.sent.append((server, frame, bulk))
        return not self.full

    def receive(self, max_messages: int, max_bytes: int) -> list[tuple[str, bytes]]:
        found, self.incoming = self.incoming, []
        return found

    def refused_peers(self) -> frozenset[ServerId]:
        return frozenset()

    def host_of(self, key: str) -> str:
        return self.host

    def connected_peers(self) -> frozenset[ServerId]:
        return frozenset(self.peers) if self.up is None else self.up


class Gate:
    accepted: frozenset[str] = frozenset()

    def accept(self, keys: Any) -> None:
        self.accepted = frozenset(keys)


class Room:
    """Links over scripted sockets."""

    def __init__(self) -> None:
        self.sockets, self.gate, self.observed = Sockets(), Gate(), ServerMetrics()
        listed = [Contact(f"s{n}", f"s{n}:1", f"s{n}:2", key(f"s{n}")) for n in (1, 2, 3)]
        self.roster = Roster(key("s1"), listed)
        self.said = cast(Any, Heard())
        self.links = PeerLinks(
            cast(Any, self.sockets), cast(Any, self.gate), self.roster, literal(), self.observed, self.said
        )

    def found(self, *servers: ServerId) -> None:
        members = (Member(s, f"{s[:2]}:1", f"{s[:2]}:2", key(s[:2]), True) for s in servers)
        self.roster.follow([Configuration("c1", "test", tuple(members))], [])
        self.links.cluster_id = "c1"
        self.links.follow_roster()

    def enqueue(self, from_key: str, message: PeerMessage, cluster: str = "c1") -> None:
        self.sockets.incoming.append((key(from_key), encode_peer(cluster, message)))

    def taken(self) -> list[PeerMessage]:
        return [message for _, _, message in self.links.receive(100, 10_000)]


@pytest.fixture
def room() -> Room:
    return Room()


def heartbeat(sender: ServerId, receiver: ServerId = ONE, term: int = 1) -> Heartbeat:
    return Heartbeat(term, sender, receiver, 1, 0, 1)


def test_only_servers_in_the_roster_are_accepted(room: Room) -> None:
    room.links.follow_roster()
    assert room.gate.accepted == {key("s2"), key("s3")}
    room.found(ONE, TWO)
    assert room.gate.accepted == {key("s2")}
    assert room.sockets.peers == {ServerId(key("s2")): ("s2:1", key("s2"))}
    assert room.links.connected([TWO, THREE]) == {TWO}


def test_messages_go_to_the_key_of_their_receiver_in_the_clusters_name(room: Room) -> None:
    room.found(ONE, TWO, THREE)
    assert room.links.send(heartbeat(ONE, TWO))
    assert not room.links.send(heartbeat(ONE, FOUR))
    assert not room.links.send(hello(ONE))
    assert room.sockets.sent == [(ServerId(key("s2")), encode_peer("c1", heartbeat(ONE, TWO)), False)]
    room.sockets.full = True
    assert not room.links.send(heartbeat(ONE, TWO))


def test_pieces_of_snapshots_have_a_connection_of_their_own(room: Room) -> None:
    room.found(ONE, TWO)
    for message in (SnapshotChunk(1, ONE, TWO, 1, META, 0, b"x"), SnapshotCredit(1, ONE, TWO, 1, "d", 0, 1)):
        room.links.send(message)
    room.links.send(heartbeat(ONE, TWO))
    assert [bulk for _, _, bulk in room.sockets.sent] == [True, True, False]


def test_failed_connection_is_logged_once_and_retried(room: Room) -> None:
    room.sockets.refused = {ServerId(key("s2")): "no such interface"}
    room.found(ONE, TWO, THREE)
    for refused in (room.sockets.refused, {}):
        room.sockets.refused, room.sockets.peers = refused, {}
        room.links.turn(0.0)
        assert ServerId(key("s2")) in room.sockets.peers
    assert room.said.calls == [("warning", "no connection")]
    room.sockets.peers = {}
    room.links.turn(0.0)
    assert room.sockets.peers == {}


def test_a_server_is_looked_for_where_it_was_heard_and_missed_aloud(room: Room) -> None:
    room.found(ONE, TWO, THREE)
    assert room.sockets.peers[ServerId(key("s2"))][0] == "s2:1"
    room.sockets.up = frozenset({ServerId(key("s3"))})
    room.sockets.host = "10.0.0.9"
    room.enqueue("s2", hello(TWO), "")
    room.taken()
    for tenth in range(15):
        room.links.turn(tenth / 10)
    assert room.sockets.peers[ServerId(key("s2"))][0] == "10.0.0.9:1"
    for tenth in range(15, 300):
        room.links.turn(tenth / 10)
    assert room.said.calls == [("warning", "not reached")]


def test_servers_that_have_all_moved_are_looked_for_by_the_names_in_join(room: Room) -> None:
    room.links._seeds = [("s2", "s2.example"), ("all", "all.example")]
    room.found(ONE, TWO, THREE)
    room.sockets.up = frozenset()
    tried: dict[str, set[str]] = {"s2": set(), "s3": set()}
    for tenth in range(100):
        room.links.turn(tenth / 10)
        for name, places in tried.items():
            places.add(room.sockets.peers[ServerId(key(name))][0])
    assert tried == {"s2": {"s2:1", "s2.example:1", "all.example:1"}, "s3": {"s3:1", "all.example:1"}}


def test_host_names_in_join(tmp_path: Path) -> None:
    join = ("s1", "s2.example.com:8312", "s3=10.0.0.3", "fd00::4", "_coordd._tcp.example.com")
    assert seeds_in(settings(tmp_path, secret="x", join=join)) == [
        ("s2", "s2.example.com"),
        ("s3", "10.0.0.3"),
        ("", "[fd00::4]"),
    ]
    assert own_hosts_in(settings(tmp_path, secret="x", join=join)) == ["s1", "[fd00::4]"]


def test_a_hello_names_no_cluster_on_its_envelope(room: Room) -> None:
    room.found(ONE, TWO)
    room.links.send_to_key(key("s2"), hello(ONE))
    assert room.sockets.sent[0][1] == encode_peer("", hello(ONE))


@pytest.mark.parametrize(
    ("from_key", "message", "believed"),
    [
        ("s2", heartbeat(TWO), True),
        ("s3", heartbeat(TWO), False),
        ("s2", heartbeat(sid("s2", 2)), False),
        ("s4", heartbeat(FOUR), False),
        ("s2", heartbeat(FOUR), False),
        ("s2", AgentHeartbeats(TWO, ONE, ("n",)), True),
        ("s3", AgentHeartbeats(TWO, ONE, ("n",)), False),
        ("s3", SnapshotChunk(1, TWO, ONE, 1, META, 0, b"x"), False),
        ("s3", SnapshotCredit(1, TWO, ONE, 1, "d", 0, 1), False),
        ("s3", HeartbeatResponse(1, TWO, ONE, 1, 1, 1), False),
        ("s2", hello(sid("s2", 2)), True),
        ("s3", hello(TWO), False),
        ("s4", hello(FOUR), False),
    ],
)
def test_message_with_a_forged_sender_is_dropped_and_counted(
    room: Room, from_key: str, message: PeerMessage, believed: bool
) -> None:
    room.found(ONE, TWO, THREE)
    room.enqueue(from_key, message)
    assert room.taken() == ([message] if believed else [])
    assert room.observed.dropped == (0 if believed else 1)


def test_unreadable_messages_are_dropped_and_counted_and_do_not_hide_others(room: Room) -> None:
    room.found(ONE, TWO)
    room.sockets.incoming.append((key("s2"), b"garbage"))
    room.enqueue("s2", heartbeat(TWO))
    assert room.taken() == [heartbeat(TWO)]
    assert room.observed.dropped == 1


# --- who gets what ----------------------------------------------------------------------------------------------------


class Heard:
    """Stands for node, handshake, snapshots, beats, store and log: what was called, with what."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, Any]] = []
        self.identity = Identity("s1", "1")

    def __getattr__(self, name: str) -> Any:
        return lambda *arguments, **given: self.calls.append((name, arguments[0] if arguments else given))


def side(room: Room) -> tuple[PeerHandler, Heard]:
    heard = cast(Any, Heard())
    around = partial_deps(me=ONE, links=room.links, roster=room.roster, server_metrics=room.observed, log=heard)
    parts = cast(Any, SimpleNamespace(node=heard, snapshots=heard, care=heard, heartbeats=heard, operator=heard))
    return PeerHandler(parts, around, heard, heard, heard), heard


def test_each_message_goes_where_it_belongs(room: Room) -> None:
    room.found(ONE, TWO, THREE)
    peers, heard = side(room)
    messages: dict[str, PeerMessage] = {
        "receive": heartbeat(TWO),
        "taken": AgentHeartbeats(TWO, ONE, ("n",)),
        "chunk": SnapshotChunk(1, TWO, ONE, 1, META, 0, b"x"),
        "credited": SnapshotCredit(1, TWO, ONE, 1, "d", 0, 1),
    }
    for message in messages.values():
        room.enqueue("s2", message)
    peers.take_in(lambda: 1.0)
    assert heard.calls == list(messages.items())
    room.enqueue("s2", hello(TWO))
    peers.take_in(lambda: 1.0)
    assert heard.calls[-1] == ("heard", key("s2"))
    room.enqueue("s3", BootstrapEnvelope(THREE, BootstrapRequested(THREE)))
    peers.take_in(lambda: 1.0)
    assert heard.calls[-1] == ("heard", key("s3"))


def test_rule_60_message_is_timed_on_arrival_not_at_the_start_of_the_poll(
    room: Room,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The process stands still in between; what came meanwhile was sent meanwhile, and its sender counts from then."""
    room.found(ONE, TWO, THREE)
    peers, _ = side(room)
    times = []
    receive, clock = room.sockets.receive, [1.0]

    def late(*limits: int) -> list[tuple[str, bytes]]:
        clock[0] = 9.0
        return receive(*limits)

    monkeypatch.setattr(room.sockets, "receive", late)
    monkeypatch.setattr(peers, "_take", lambda key, cluster, message, now: times.append(now))
    room.enqueue("s2", heartbeat(TWO))
    peers.take_in(lambda: clock[0])
    assert times == [9.0]


@pytest.mark.parametrize(
    ("message", "cluster"), [(heartbeat(TWO, sid("s1", 2)), "c1"), (heartbeat(TWO), "c2"), (heartbeat(TWO), "")]
)
def test_messages_for_another_incarnation_or_cluster_are_dropped_and_logged_once(
    room: Room, message: Heartbeat, cluster: str
) -> None:
    room.found(ONE, TWO, THREE)
    peers, heard = side(room)
    for _ in range(3):
        room.enqueue("s2", message, cluster)
        peers.take_in(lambda: 1.0)
    assert [name for name, _ in heard.calls] == ["warning"]
    assert room.observed.dropped == 3


def test_before_it_has_a_cluster_a_server_follows_a_listed_one_that_means_it(room: Room) -> None:
    peers, heard = side(room)
    room.enqueue("s2", heartbeat(TWO, sid("s1", 9)), "old")  # meant for what this server was before its disk was wiped
    peers.take_in(lambda: 1.0)
    assert room.links.cluster_id == ""
    room.enqueue("s2", heartbeat(TWO), "c1")
    peers.take_in(lambda: 1.0)
    assert room.links.cluster_id == "c1"
    assert heard.calls[-1] == ("receive", heartbeat(TWO))


def test_rule_77_empty_server_does_not_vote_before_it_hears_a_leader(room: Room) -> None:
    """Nor afterwards, until it has a configuration: it might have promised itself to the founder of another cluster."""
    peers, heard = side(room)
    for message in (RequestVote(2, TWO, ONE, 1, 1), heartbeat(TWO), RequestVote(2, TWO, ONE, 1, 1)):
        room.enqueue("s2", message)
        peers.take_in(lambda: 1.0)
    assert heard.calls == [("receive", heartbeat(TWO))]
    assert room.observed.dropped == 2
    heard.identity = Identity(
        "s1", "1", cluster_id="c1"
    )  # its log was emptied: what it acknowledged is known by its mark
    room.enqueue("s2", RequestVote(2, TWO, ONE, 1, 1))
    peers.take_in(lambda: 1.0)
    assert len(heard.calls) == 2


def test_server_rechecks_its_external_address_periodically(monkeypatch: pytest.MonkeyPatch) -> None:
    room, places = Room(), iter(("127.0.0.1:8310", "10.9.0.1:8310"))
    monkeypatch.setattr(links, "readvertise_address", lambda known, named: next(places))
    alone = Member(ONE, "127.0.0.1:8310", "127.0.0.1:8311", key("s1"), True)
    assert [room.links.address_of(alone, now) for now in (10.0, 14.0, 15.0)] == ["127.0.0.1:8310"] * 2 + [
        "10.9.0.1:8310"
    ]
