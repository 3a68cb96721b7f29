"""Hellos: identities are learned and answered; a server of another cluster is told of once."""

from types import SimpleNamespace as Namespace
from typing import Any, cast

import msgspec
import pytest

from coordd.messages.peer import Hello, PeerMessage
from coordd.server.members.handshake import Handshake
from coordd.server.peers.roster import Contact, Roster
from coordd.types import Configuration, Member, ServerId
from tests.unit.server.builders import hello, key, sid
from tests.unit.server.support import RecordedLog, partial_deps

ONE, TWO, THREE = (sid(f"s{n}") for n in range(1, 4))


class Around:
    """Links, node, discovery and operator as the handshake uses them."""

    def __init__(self) -> None:
        self.cluster_id = ""
        self.said: list[tuple[str, PeerMessage]] = []
        self.places: dict[str, str] = {}
        self.roster = Roster(key("s1"), [Contact(f"s{n}", f"s{n}:1", f"s{n}:2", key(f"s{n}")) for n in (1, 2, 3)])
        self.levels = _Levels()
        self.log = RecordedLog()
        self.reached: dict[str, str] = {}
        self.node = _Node(self)
        around = partial_deps(me=ONE, hello=hello(ONE), links=self, roster=self.roster, log=self.log)
        self.handshake = Handshake(cast(Any, self.node), around, cast(Any, self.levels), cast(Any, self))

    def contacts(self) -> list[str]:
        return list(self.roster.contacts())

    def send_to_key(self, to: str, message: PeerMessage) -> bool:
        self.said.append((to, message))
        return True

    def address_of_key(self, key: str, now: float) -> str:
        return self.places.get(key, "")

    def follow_roster(self) -> None:
        self.reached = self.roster.contacts()

    def turn(self, now: float) -> None:
        """Of the discovery, which has tests of its own."""


class _Levels:
    holds_upgrade = holds_current_upgrade = False

    """Of members: who has not told."""

    def __init__(self) -> None:
        self.unknown: list[str] = []
        self.told: list[str] = []

    def heard(self, key: str, hello: Hello) -> None:
        self.told.append(key)

    def to_ask(self) -> list[str]:
        return self.unknown


class _Node:
    """A follower that has just heard its leader."""

    leading: Any = None
    leader_contact = 10.0
    election_timeout = 0.3

    def __init__(self, around: Around) -> None:
        self._around = around
        self.raft = self
        self.replica = self
        self.log = self
        self.last = 0


@pytest.fixture
def around() -> Around:
    return Around()


def greeted(around: Around) -> list[str]:
    said, around.said = around.said, []
    return sorted(to for to, message in said if isinstance(message, Hello) and not message.answer)


def test_all_listed_servers_are_greeted_periodically(around: Around) -> None:
    around.handshake.turn(10.0)
    assert greeted(around) == [key("s2"), key("s3")]
    around.handshake.turn(10.1)
    assert greeted(around) == []
    around.handshake.turn(10.3)
    assert greeted(around) == [key("s2"), key("s3")]


def found(around: Around, *servers: ServerId) -> None:
    members = (Member(s, f"{s[:2]}:1", f"{s[:2]}:2", key(s[:2]), True) for s in servers)
    around.roster.follow([Configuration("c1", "test", tuple(members))], [])


def test_with_a_configuration_only_servers_being_added_are_greeted(around: Around) -> None:
    found(around, ONE, TWO)
    around.roster.expect(Contact("s4", "s4:1", "s4:2", key("s4")))
    around.handshake.turn(10.0)
    assert greeted(around) == [key("s4")]


def test_members_of_unknown_feature_level_are_greeted(around: Around) -> None:
    found(around, ONE, TWO)
    around.levels.unknown = [key("s2"), key("s9")]
    around.handshake.turn(10.0)
    assert greeted(around) == [key("s2")]
    around.handshake.heard(key("s2"), hello(TWO))
    assert around.levels.told == [key("s2")]


def test_rule_78_server_announces_its_address_while_there_is_no_leader(around: Around) -> None:
    found(around, ONE, TWO, THREE)
    around.handshake.turn(10.5)
    assert greeted(around) == []
    around.handshake.turn(11.0)
    assert greeted(around) == [key("s2"), key("s3")]


def test_rule_78_leader_announces_its_address_to_silent_servers(around: Around) -> None:
    """A follower that was started again, and whose log does not have the move yet."""
    found(around, ONE, TWO, THREE)
    around.node.leading = Namespace(peers={TWO: Namespace(contact=11.0), THREE: Namespace(contact=10.5)})
    around.handshake.turn(11.0)
    assert greeted(around) == [key("s3")]


def test_rule_78_a_member_is_reached_where_it_says_from_then_on(around: Around) -> None:
    found(around, ONE, TWO, THREE)
    for _ in range(2):
        around.handshake.heard(key("s2"), msgspec.structs.replace(hello(TWO), raft_address="10.9.9.2:1"))
    assert around.reached == {key("s2"): "10.9.9.2:1", key("s3"): "s3:1"}
    assert around.log.lines == [("info", "reached elsewhere")]


def test_a_hello_says_where_the_other_server_is_reached(around: Around) -> None:
    around.places = {key("s2"): "10.9.9.2:1"}
    around.handshake.turn(10.0)
    assert {to: cast(Hello, said).reached_at for to, said in around.said} == {key("s2"): "10.9.9.2:1", key("s3"): ""}


def test_a_hello_is_answered_once_and_an_answer_is_not(around: Around) -> None:
    around.handshake.heard(key("s2"), hello(TWO))
    ((to, answer),) = around.said
    assert isinstance(answer, Hello)
    assert (to, answer.answer, answer.sender) == (key("s2"), True, ONE)
    around.handshake.heard(key("s2"), answer)
    assert len(around.said) == 1
    assert around.roster.identity_under(key("s2")) == ONE


def test_unknown_server_is_logged_once(around: Around) -> None:
    around.cluster_id = "c1"
    for _ in range(3):
        around.handshake.heard(key("s2"), hello(TWO, cluster="c2"))
    around.handshake.heard(key("s3"), hello(THREE, cluster_name="other"))
    around.handshake.heard(key("s3"), hello(THREE, cluster="c1"))
    assert around.log.lines == [("warning", "server of another cluster")] * 2


def test_hold_of_a_begun_upgrade_is_repeated_to_all_members(around: Around) -> None:
    found(around, ONE, TWO, THREE)
    around.levels.holds_upgrade = around.levels.holds_current_upgrade = True
    for now in (10.0, 10.3, 11.4):
        around.node.leader_contact = now
        around.handshake.turn(now)
        assert greeted(around) == [key("s2"), key("s3")]
