"""Tests how peer messages are addressed, authenticated by key and dispatched."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from coordd.messages.bootstrap import BootstrapEnvelope, BootstrapRequested
from coordd.messages.codec import encode_peer
from coordd.messages.peer import (
    AgentHeartbeats,
    ForwardedReply,
    ForwardedRequest,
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
from coordd.transport.peers import Lane
from coordd.types import Configuration, Member, ServerId, SnapshotMeta
from tests.support.server.builders import hello, key, literal, settings, sid
from tests.support.server.harness import partial_deps

ONE, TWO, THREE, FOUR = (sid(f"s{n}") for n in range(1, 5))
META = SnapshotMeta(5, 1, 0, Configuration("c1", "test", ()), 1, 3, "d")


class FakeSockets:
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

    def send(self, server: ServerId, frame: bytes, lane: Lane = Lane.RAFT) -> bool:
        self.sent.append((server, frame, lane))
        return not self.full

    def receive(self, max_messages: int, max_bytes: int) -> list[tuple[str, bytes]]:
        messages, self.incoming = self.incoming, []
        return messages

    def refused_peers(self) -> frozenset[ServerId]:
        return frozenset()

    def host_of(self, key: str) -> str:
        return self.host

    def connected_peers(self) -> frozenset[ServerId]:
        return frozenset(self.peers) if self.up is None else self.up


class FakeGate:
    accepted: frozenset[str] = frozenset()

    def accept(self, keys: Any) -> None:
        self.accepted = frozenset(keys)


class LinksFixture:
    """`PeerLinks` on fake sockets."""

    def __init__(self) -> None:
        self.sockets, self.gate, self.metrics = FakeSockets(), FakeGate(), ServerMetrics()
        listed = [Contact(f"s{n}", f"s{n}:1", f"s{n}:2", key(f"s{n}")) for n in (1, 2, 3)]
        self.roster = Roster(key("s1"), listed)
        self.log = cast(Any, CallRecorder())
        self.links = PeerLinks(
            cast(Any, self.sockets), cast(Any, self.gate), self.roster, literal(), self.metrics, self.log
        )

    def bootstrap(self, *servers: ServerId) -> None:
        members = (Member(s, f"{s[:2]}:1", f"{s[:2]}:2", key(s[:2]), True) for s in servers)
        self.roster.follow([Configuration("c1", "test", tuple(members))], [])
        self.links.cluster_id = "c1"
        self.links.follow_roster()

    def enqueue(self, from_key: str, message: PeerMessage, cluster: str = "c1") -> None:
        self.sockets.incoming.append((key(from_key), encode_peer(cluster, message)))

    def receive_all(self) -> list[PeerMessage]:
        return [message for _, _, message in self.links.receive(100, 10_000)]


@pytest.fixture
def fixture() -> LinksFixture:
    return LinksFixture()


def heartbeat(sender: ServerId, receiver: ServerId = ONE, term: int = 1) -> Heartbeat:
    return Heartbeat(term, sender, receiver, 1, 0, 1)


def test_only_servers_in_the_roster_are_accepted(fixture: LinksFixture) -> None:
    fixture.links.follow_roster()
    assert fixture.gate.accepted == {key("s2"), key("s3")}
    fixture.bootstrap(ONE, TWO)
    assert fixture.gate.accepted == {key("s2")}
    assert fixture.sockets.peers == {ServerId(key("s2")): ("s2:1", key("s2"))}
    assert fixture.links.connected([TWO, THREE]) == {TWO}


def test_message_goes_to_the_receivers_key_with_the_cluster_id(fixture: LinksFixture) -> None:
    fixture.bootstrap(ONE, TWO, THREE)
    assert fixture.links.send(heartbeat(ONE, TWO))
    assert not fixture.links.send(heartbeat(ONE, FOUR))
    assert not fixture.links.send(hello(ONE))
    assert fixture.sockets.sent == [(ServerId(key("s2")), encode_peer("c1", heartbeat(ONE, TWO)), False)]
    fixture.sockets.full = True
    assert not fixture.links.send(heartbeat(ONE, TWO))


def test_snapshot_traffic_uses_its_own_connection(fixture: LinksFixture) -> None:
    fixture.bootstrap(ONE, TWO)
    for message in (SnapshotChunk(1, ONE, TWO, 1, META, 0, b"x"), SnapshotCredit(1, ONE, TWO, 1, "d", 0, 1)):
        fixture.links.send(message)
    fixture.links.send(heartbeat(ONE, TWO))
    assert [lane for _, _, lane in fixture.sockets.sent] == [Lane.BULK, Lane.BULK, Lane.RAFT]


def test_failed_connection_is_logged_once_and_retried(fixture: LinksFixture) -> None:
    fixture.sockets.refused = {ServerId(key("s2")): "no such interface"}
    fixture.bootstrap(ONE, TWO, THREE)
    for refused in (fixture.sockets.refused, {}):
        fixture.sockets.refused, fixture.sockets.peers = refused, {}
        fixture.links.run_once(0.0)
        assert ServerId(key("s2")) in fixture.sockets.peers
    assert fixture.log.calls == [("warning", "no connection")]
    fixture.sockets.peers = {}
    fixture.links.run_once(0.0)
    assert fixture.sockets.peers == {}


def test_server_is_tried_at_its_observed_address_and_logged_if_unreachable(fixture: LinksFixture) -> None:
    fixture.bootstrap(ONE, TWO, THREE)
    assert fixture.sockets.peers[ServerId(key("s2"))][0] == "s2:1"
    fixture.sockets.up = frozenset({ServerId(key("s3"))})
    fixture.sockets.host = "10.0.0.9"
    fixture.enqueue("s2", hello(TWO), "")
    fixture.receive_all()
    for tenth in range(15):
        fixture.links.run_once(tenth / 10)
    assert fixture.sockets.peers[ServerId(key("s2"))][0] == "10.0.0.9:1"
    for tenth in range(15, 300):
        fixture.links.run_once(tenth / 10)
    assert fixture.log.calls == [("warning", "peer unreachable")]


def test_moved_servers_are_tried_by_the_names_in_join(fixture: LinksFixture) -> None:
    fixture.links._seeds = [("s2", "s2.example"), ("all", "all.example")]
    fixture.bootstrap(ONE, TWO, THREE)
    fixture.sockets.up = frozenset()
    tried: dict[str, set[str]] = {"s2": set(), "s3": set()}
    for tenth in range(100):
        fixture.links.run_once(tenth / 10)
        for name, addresses in tried.items():
            addresses.add(fixture.sockets.peers[ServerId(key(name))][0])
    assert tried == {"s2": {"s2:1", "s2.example:1", "all.example:1"}, "s3": {"s3:1", "all.example:1"}}


def test_host_names_in_join(tmp_path: Path) -> None:
    join = ("s1", "s2.example.com:8312", "s3=10.0.0.3", "fd00::4", "_coordd._tcp.example.com")
    assert seeds_in(settings(tmp_path, secret="x", join=join)) == [
        ("s2", "s2.example.com"),
        ("s3", "10.0.0.3"),
        ("", "[fd00::4]"),
    ]
    assert own_hosts_in(settings(tmp_path, secret="x", join=join)) == ["s1", "[fd00::4]"]


def test_hello_envelope_has_no_cluster_id(fixture: LinksFixture) -> None:
    fixture.bootstrap(ONE, TWO)
    fixture.links.send_to_key(key("s2"), hello(ONE))
    assert fixture.sockets.sent[0][1] == encode_peer("", hello(ONE))


@pytest.mark.parametrize(
    ("from_key", "message", "is_accepted"),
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
    fixture: LinksFixture, from_key: str, message: PeerMessage, is_accepted: bool
) -> None:
    fixture.bootstrap(ONE, TWO, THREE)
    fixture.enqueue(from_key, message)
    assert fixture.receive_all() == ([message] if is_accepted else [])
    assert fixture.metrics.dropped == (0 if is_accepted else 1)


def test_unreadable_messages_are_dropped_and_counted_and_do_not_hide_others(fixture: LinksFixture) -> None:
    fixture.bootstrap(ONE, TWO)
    fixture.sockets.incoming.append((key("s2"), b"garbage"))
    fixture.enqueue("s2", heartbeat(TWO))
    assert fixture.receive_all() == [heartbeat(TWO)]
    assert fixture.metrics.dropped == 1


# --- dispatch ---


class CallRecorder:
    """Records each method call with its first argument, in place of any of the handler's dependencies."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, Any]] = []
        self.identity = Identity("s1", "1")

    def __getattr__(self, name: str) -> Any:
        return lambda *arguments, **given: self.calls.append((name, arguments[0] if arguments else given))


def make_handler(fixture: LinksFixture) -> tuple[PeerHandler, CallRecorder]:
    recorder = cast(Any, CallRecorder())
    deps = partial_deps(
        me=ONE, links=fixture.links, roster=fixture.roster, server_metrics=fixture.metrics, log=recorder
    )
    api = SimpleNamespace(take_forwarded=recorder.take_forwarded, forwarder=recorder)
    components = dict.fromkeys(("node", "snapshots", "maintenance", "heartbeats", "autopilot"), recorder)
    parts = cast(Any, SimpleNamespace(**components, clients=SimpleNamespace(api=api)))
    return PeerHandler(parts, deps, recorder, recorder, recorder), recorder


def test_each_message_is_dispatched_to_its_component(fixture: LinksFixture) -> None:
    fixture.bootstrap(ONE, TWO, THREE)
    peers, recorder = make_handler(fixture)
    messages: dict[str, PeerMessage] = {
        "receive": heartbeat(TWO),
        "taken": AgentHeartbeats(TWO, ONE, ("n",)),
        "take_forwarded": ForwardedRequest(TWO, ONE, b"c", "10.9.9.9", b"request"),
        "replied": ForwardedReply(TWO, ONE, b"c", 1, b"reply"),
        "chunk": SnapshotChunk(1, TWO, ONE, 1, META, 0, b"x"),
        "credited": SnapshotCredit(1, TWO, ONE, 1, "d", 0, 1),
    }
    for message in messages.values():
        fixture.enqueue("s2", message)
    peers.receive(lambda: 1.0)
    assert recorder.calls == list(messages.items())
    fixture.enqueue("s2", hello(TWO))
    peers.receive(lambda: 1.0)
    assert recorder.calls[-1] == ("heard", key("s2"))
    fixture.enqueue("s3", BootstrapEnvelope(THREE, BootstrapRequested(THREE)))
    peers.receive(lambda: 1.0)
    assert recorder.calls[-1] == ("heard", key("s3"))


def test_rule_60_message_is_timed_on_arrival_not_at_the_start_of_the_poll(
    fixture: LinksFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The process may be paused in between, and the sender's lease counts from its send time."""
    fixture.bootstrap(ONE, TWO, THREE)
    peers, _ = make_handler(fixture)
    times = []
    receive, clock = fixture.sockets.receive, [1.0]

    def late(*limits: int) -> list[tuple[str, bytes]]:
        clock[0] = 9.0
        return receive(*limits)

    monkeypatch.setattr(fixture.sockets, "receive", late)
    monkeypatch.setattr(peers, "_take", lambda key, cluster, message, now: times.append(now))
    fixture.enqueue("s2", heartbeat(TWO))
    peers.receive(lambda: clock[0])
    assert times == [9.0]


@pytest.mark.parametrize(
    ("message", "cluster"), [(heartbeat(TWO, sid("s1", 2)), "c1"), (heartbeat(TWO), "c2"), (heartbeat(TWO), "")]
)
def test_messages_for_another_incarnation_or_cluster_are_dropped_and_logged_once(
    fixture: LinksFixture, message: Heartbeat, cluster: str
) -> None:
    fixture.bootstrap(ONE, TWO, THREE)
    peers, recorder = make_handler(fixture)
    for _ in range(3):
        fixture.enqueue("s2", message, cluster)
        peers.receive(lambda: 1.0)
    assert [name for name, _ in recorder.calls] == ["warning"]
    assert fixture.metrics.dropped == 3


def test_empty_server_adopts_the_cluster_id_of_a_message_for_its_incarnation(fixture: LinksFixture) -> None:
    peers, recorder = make_handler(fixture)
    fixture.enqueue("s2", heartbeat(TWO, sid("s1", 9)), "old")  # addressed to the incarnation before the disk was wiped
    peers.receive(lambda: 1.0)
    assert fixture.links.cluster_id == ""
    fixture.enqueue("s2", heartbeat(TWO), "c1")
    peers.receive(lambda: 1.0)
    assert fixture.links.cluster_id == "c1"
    assert recorder.calls[-1] == ("receive", heartbeat(TWO))


def test_rule_77_empty_server_does_not_vote_before_it_hears_a_leader(fixture: LinksFixture) -> None:
    """It also waits for a configuration, since it may have promised another cluster's proposer."""
    peers, recorder = make_handler(fixture)
    for message in (RequestVote(2, TWO, ONE, 1, 1), heartbeat(TWO), RequestVote(2, TWO, ONE, 1, 1)):
        fixture.enqueue("s2", message)
        peers.receive(lambda: 1.0)
    assert recorder.calls == [("receive", heartbeat(TWO))]
    assert fixture.metrics.dropped == 2
    # After its log was emptied, a server still knows from its high-water mark what it has acknowledged.
    recorder.identity = Identity("s1", "1", cluster_id="c1")
    fixture.enqueue("s2", RequestVote(2, TWO, ONE, 1, 1))
    peers.receive(lambda: 1.0)
    assert len(recorder.calls) == 2


def test_server_rechecks_its_external_address_periodically(monkeypatch: pytest.MonkeyPatch) -> None:
    fixture, addresses = LinksFixture(), iter(("127.0.0.1:8310", "10.9.0.1:8310"))
    monkeypatch.setattr(links, "readvertise_address", lambda known, named: next(addresses))
    alone = Member(ONE, "127.0.0.1:8310", "127.0.0.1:8311", key("s1"), True)
    assert [fixture.links.address_of(alone, now) for now in (10.0, 14.0, 15.0)] == ["127.0.0.1:8310"] * 2 + [
        "10.9.0.1:8310"
    ]
