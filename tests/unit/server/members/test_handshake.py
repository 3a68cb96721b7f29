"""Tests the exchange of hellos: who is greeted, and how identities, addresses and foreign clusters are handled."""

from types import SimpleNamespace as Namespace
from typing import Any, cast

import msgspec
import pytest

from coordd.messages.peer import Hello, PeerMessage
from coordd.server.members.handshake import Handshake
from coordd.server.peers.foreign_clusters import ForeignClusters
from coordd.server.peers.roster import Contact, Roster
from coordd.types import Configuration, Member, ServerId
from tests.support.server.builders import hello, key, sid
from tests.support.server.harness import RecordedLog, partial_deps

ONE, TWO, THREE = (sid(f"s{n}") for n in range(1, 4))


class HandshakeFixture:
    """A `Handshake`, with this object as its links and discovery."""

    def __init__(self) -> None:
        self.cluster_id = ""
        self.sent: list[tuple[str, PeerMessage]] = []
        self.addresses: dict[str, str] = {}
        self.roster = Roster(key("s1"), [Contact(f"s{n}", f"s{n}:1", f"s{n}:2", key(f"s{n}")) for n in (1, 2, 3)])
        self.levels = _Levels()
        self.log = RecordedLog()
        self.reached: dict[str, str] = {}
        self.node = _Node()
        deps = partial_deps(
            me=ONE, hello=hello(ONE), links=self, roster=self.roster, log=self.log, foreign_clusters=ForeignClusters()
        )
        self.handshake = Handshake(cast(Any, self.node), deps, cast(Any, self.levels), cast(Any, self))

    def contacts(self) -> list[str]:
        return list(self.roster.contacts())

    def send_to_key(self, to: str, message: PeerMessage) -> bool:
        self.sent.append((to, message))
        return True

    def address_of_key(self, key: str, now: float) -> str:
        return self.addresses.get(key, "")

    def accepts_boot(self, key: str, hello: Hello, now: float) -> bool:
        return True

    def follow_roster(self) -> None:
        self.reached = self.roster.contacts()

    def run_once(self, now: float) -> None:
        """Do nothing: discovery has its own tests."""


class _Levels:
    holds_upgrade = holds_current_upgrade = False

    def __init__(self) -> None:
        self.unknown: list[str] = []
        self.announced: list[str] = []

    def heard(self, key: str, hello: Hello) -> None:
        self.announced.append(key)

    def to_ask(self) -> list[str]:
        return self.unknown


class _Node:
    """A follower that has just heard from its leader."""

    leading: Any = None
    leader_contact = 10.0
    election_timeout = 0.3

    def __init__(self) -> None:
        self.raft = self
        self.replica = self
        self.log = self
        self.last = 0


@pytest.fixture
def fixture() -> HandshakeFixture:
    return HandshakeFixture()


def greeted(fixture: HandshakeFixture) -> list[str]:
    sent, fixture.sent = fixture.sent, []
    return sorted(to for to, message in sent if isinstance(message, Hello) and not message.answer)


def test_all_listed_servers_are_greeted_periodically(fixture: HandshakeFixture) -> None:
    fixture.handshake.run_once(10.0)
    assert greeted(fixture) == [key("s2"), key("s3")]
    fixture.handshake.run_once(10.1)
    assert greeted(fixture) == []
    fixture.handshake.run_once(10.3)
    assert greeted(fixture) == [key("s2"), key("s3")]


def bootstrap(fixture: HandshakeFixture, *servers: ServerId) -> None:
    members = (Member(s, f"{s[:2]}:1", f"{s[:2]}:2", key(s[:2]), True) for s in servers)
    fixture.roster.follow([Configuration("c1", "test", tuple(members))], [])


def test_with_a_configuration_only_servers_being_added_are_greeted(fixture: HandshakeFixture) -> None:
    bootstrap(fixture, ONE, TWO)
    fixture.roster.expect(Contact("s4", "s4:1", "s4:2", key("s4")))
    fixture.handshake.run_once(10.0)
    assert greeted(fixture) == [key("s4")]


def test_members_of_unknown_feature_level_are_greeted(fixture: HandshakeFixture) -> None:
    bootstrap(fixture, ONE, TWO)
    fixture.levels.unknown = [key("s2"), key("s9")]
    fixture.handshake.run_once(10.0)
    assert greeted(fixture) == [key("s2")]
    fixture.handshake.heard(key("s2"), hello(TWO))
    assert fixture.levels.announced == [key("s2")]


def test_rule_78_server_announces_its_address_while_there_is_no_leader(fixture: HandshakeFixture) -> None:
    bootstrap(fixture, ONE, TWO, THREE)
    fixture.handshake.run_once(10.5)
    assert greeted(fixture) == []
    fixture.handshake.run_once(11.0)
    assert greeted(fixture) == [key("s2"), key("s3")]


def test_rule_78_leader_announces_its_address_to_silent_servers(fixture: HandshakeFixture) -> None:
    """A restarted follower's log may not have the leader's move yet."""
    bootstrap(fixture, ONE, TWO, THREE)
    fixture.node.leading = Namespace(peers={TWO: Namespace(contact=11.0), THREE: Namespace(contact=10.5)})
    fixture.handshake.run_once(11.0)
    assert greeted(fixture) == [key("s3")]


def test_rule_78_member_is_reached_at_its_announced_address(fixture: HandshakeFixture) -> None:
    bootstrap(fixture, ONE, TWO, THREE)
    for _ in range(2):
        fixture.handshake.heard(key("s2"), msgspec.structs.replace(hello(TWO), raft_address="10.9.9.2:1"))
    assert fixture.reached == {key("s2"): "10.9.9.2:1", key("s3"): "s3:1"}
    assert fixture.log.lines == [("info", "peer address overridden")]


def test_hello_reports_the_receivers_observed_address(fixture: HandshakeFixture) -> None:
    fixture.addresses = {key("s2"): "10.9.9.2:1"}
    fixture.handshake.run_once(10.0)
    assert {to: cast(Hello, sent).reached_at for to, sent in fixture.sent} == {key("s2"): "10.9.9.2:1", key("s3"): ""}


def test_hello_is_answered_once_and_a_response_is_not(fixture: HandshakeFixture) -> None:
    fixture.handshake.heard(key("s2"), hello(TWO))
    ((to, answer),) = fixture.sent
    assert isinstance(answer, Hello)
    assert (to, answer.answer, answer.sender) == (key("s2"), True, ONE)
    fixture.handshake.heard(key("s2"), answer)
    assert len(fixture.sent) == 1
    assert fixture.roster.identity_under(key("s2")) == ONE


def test_unknown_server_is_logged_once(fixture: HandshakeFixture) -> None:
    fixture.cluster_id = "c1"
    for _ in range(3):
        fixture.handshake.heard(key("s2"), hello(TWO, cluster="c2"))
    fixture.handshake.heard(key("s3"), hello(THREE, cluster_name="other"))
    fixture.handshake.heard(key("s3"), hello(THREE, cluster="c1"))
    assert fixture.log.lines == [("warning", "server of another cluster")] * 2


def test_hold_of_a_begun_upgrade_is_repeated_to_all_members(fixture: HandshakeFixture) -> None:
    bootstrap(fixture, ONE, TWO, THREE)
    fixture.levels.holds_upgrade = fixture.levels.holds_current_upgrade = True
    for now in (10.0, 10.3, 11.4):
        fixture.node.leader_contact = now
        fixture.handshake.run_once(now)
        assert greeted(fixture) == [key("s2"), key("s3")]
