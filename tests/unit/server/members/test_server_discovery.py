"""Tests when and whom a server asks for the member list, and how it uses the responses."""

import itertools
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

import pytest
from msgspec import structs

from coordd.errors import ConfigError
from coordd.messages.client import Error, Reply, ReplyBody, ServerInfo, Servers, ServersRequest
from coordd.messages.codec import decode_request, encode_reply
from coordd.server.join_settings import JoinSettings
from coordd.server.members.server_discovery import ServerDiscovery, newer_members
from coordd.server.peers.foreign_clusters import ForeignClusters
from coordd.server.peers.roster import Contact, Roster
from coordd.transport.clients import Connection
from coordd.types import Member
from tests.support.server.builders import key, literal, settings, sid
from tests.support.server.harness import MakeNode, NodeHarness, partial_deps

FOUR = sid("s4")


def server(number: int, address: str = "") -> ServerInfo:
    name, host = f"s{number}", f"10.0.0.{number}"
    return ServerInfo(sid(name), address or f"{host}:8310", f"{host}:8311", key(name), True, False)


def servers(*numbers: int, cluster: str = "c1", name: str = "test", index: int = 9) -> Servers:
    return Servers(cluster, name, tuple(map(server, numbers)), index)


def joining(address: str, name: str) -> JoinSettings:
    return JoinSettings(address=address, public_key=key(name))


class FakeConnection:
    def __init__(self, address: str, key: str) -> None:
        self.address, self.key = address, key
        self.up, self.closed = True, False
        self.requests: list[Any] = []
        self.replies: list[bytes] = []

    def send(self, frame: bytes) -> bool:
        self.requests.append(decode_request(frame).body)
        return True

    def receive(self, max_messages: int) -> list[bytes]:
        replies, self.replies = self.replies, []
        return replies

    def close(self) -> None:
        self.closed = True


class DiscoveryFixture:
    """`ServerDiscovery` on a real node, s1 of three, whose file lists s1, s2 and s8."""

    def __init__(self, harness: NodeHarness, directory: Path, join: JoinSettings | None = None) -> None:
        self.harness = harness
        self.cluster_id = "c1"
        self.followed = 0
        self.connections: list[FakeConnection] = []
        self.logged: list[tuple[str, dict[str, Any]]] = []
        listed = () if join else (1, 2, 8)
        self.roster = Roster(
            key("s1"), [Contact(f"s{n}", f"10.0.0.{n}:8310", f"10.0.0.{n}:8311", key(f"s{n}")) for n in listed]
        )
        if harness.node.configuration:
            self.roster.follow([harness.node.configuration], [])
        self.foreign_clusters = ForeignClusters()
        given = settings(directory, join=join)
        deps = partial_deps(
            links=self,
            roster=self.roster,
            resolver=literal(),
            settings=given,
            log=self,
            foreign_clusters=self.foreign_clusters,
        )
        self.discovery = ServerDiscovery(harness.node, deps, cast(Any, None))

    def info(self, event: str, **fields: Any) -> None:
        self.logged.append((event, fields))

    warning = info

    def follow_roster(self) -> None:
        self.followed += 1

    def call(self, context: object, address: str, key: str, pair: object) -> FakeConnection:
        self.connections.append(FakeConnection(address, key))
        return self.connections[-1]

    def run_once(self, seconds: float = 0.1) -> None:
        self.harness.now += seconds
        self.discovery.run_once(self.harness.now)

    def receive_heartbeats(self, leader_commit: int, commit: int = 0) -> None:
        """Deliver heartbeats with the leader's commit index, and the index up to which this log matches."""
        self.harness.now += 0.1
        self.harness.receive_heartbeats(leader_commit, commit)
        self.run_once()

    def round(self) -> list[str]:
        """Run the next round, and return the addresses that it asks."""
        before = len(self.connections)
        self.run_once(4.1)
        return sorted(connection.address for connection in self.connections[before:])

    def respond(self, body: ReplyBody, by: str = "s2") -> None:
        """Respond to the last round's request."""
        self.run_once()
        [connection] = [
            connection for connection in self.connections if connection.key == key(by) and not connection.closed
        ]
        assert connection.requests == [ServersRequest(state=True)]
        connection.replies.append(encode_reply(Reply(1, body)))
        self.run_once()


MakeFixture = Callable[..., DiscoveryFixture]


@pytest.fixture
def make_fixture(make_node: MakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> MakeFixture:
    def make(*, bootstrapped: bool = True, join: JoinSettings | None = None) -> DiscoveryFixture:
        fixture = DiscoveryFixture(make_node(3, bootstrapped=bootstrapped), tmp_path, join)
        monkeypatch.setattr(Connection, "to_server", fixture.call)
        return fixture

    return make


@pytest.fixture
def fixture(make_fixture: MakeFixture) -> DiscoveryFixture:
    return make_fixture()


# --- requests ---


def test_server_without_a_leader_asks_at_once_and_then_periodically(fixture: DiscoveryFixture) -> None:
    starts = []
    for _ in range(300):
        before = len(fixture.connections)
        fixture.run_once()
        if len(fixture.connections) > before:
            starts.append(fixture.harness.now)
            assert all(connection.closed for connection in fixture.connections[:before])
    pauses = [later - earlier for earlier, later in itertools.pairwise(starts)]
    assert starts[0] == pytest.approx(1000.1)
    assert all(1.99 <= pause <= 4.11 for pause in pauses)
    assert len({round(pause, 1) for pause in pauses}) > 1  # the intervals have jitter


def test_server_with_a_leader_asks_only_after_missing_it_for_a_while(fixture: DiscoveryFixture) -> None:
    fixture.receive_heartbeats(1)
    assert fixture.connections == []
    timeout = fixture.harness.node.raft.replica.election_timeout
    fixture.run_once(2 * timeout)
    assert fixture.connections == []
    fixture.run_once(timeout)
    assert len(fixture.connections) == 2


def test_leader_asks_no_server(fixture: DiscoveryFixture) -> None:
    fixture.harness.become_leader()
    assert fixture.round() == []


def test_configured_servers_are_asked_if_members_do_not_respond(fixture: DiscoveryFixture) -> None:
    """These servers may have been removed without an update of this server's file."""
    members = ["10.0.0.2:8311", "10.0.0.3:8311"]
    assert [fixture.round() for _ in range(3)] == [members, members, [*members, "10.0.0.8:8311"]]
    fixture.harness.now += 4.0
    fixture.receive_heartbeats(1)
    assert fixture.round() == members


def test_server_without_a_configuration_asks_the_servers_in_its_file(make_fixture: MakeFixture) -> None:
    assert make_fixture(bootstrapped=False).round() == ["10.0.0.2:8311", "10.0.0.8:8311"]
    assert make_fixture(bootstrapped=False, join=joining("10.0.0.7:8311", "s7")).round() == ["10.0.0.7:8311"]


def test_vouched_servers_are_asked_too(fixture: DiscoveryFixture) -> None:
    """The first server that responded may itself have an outdated list of members."""
    fixture.round()
    fixture.respond(servers(1, 3, 4))
    assert "10.0.0.4:8311" in fixture.round()


# --- responses ---


def test_vouched_server_is_accepted_until_the_log_is_current(fixture: DiscoveryFixture) -> None:
    fixture.round()
    fixture.respond(servers(1, 3, 4))
    assert fixture.roster.accepts(FOUR, key("s4"))
    assert fixture.roster.contacts()[key("s4")] == "10.0.0.4:8310"
    assert fixture.logged == [("learned the member list", {"by": "s2", "servers": ["s4"]})]
    assert fixture.followed == 1
    fixture.receive_heartbeats(leader_commit=1)  # which this log may lack
    assert fixture.roster.accepts(FOUR, key("s4"))
    fixture.receive_heartbeats(leader_commit=1, commit=1)
    assert not fixture.roster.accepts(FOUR, key("s4"))
    assert key("s4") not in fixture.roster.contacts()
    assert fixture.followed == 2


@pytest.mark.parametrize("leads", [True, False])
def test_only_the_leader_can_reject_this_servers_key(fixture: DiscoveryFixture, leads: bool) -> None:
    """Followers may not know of the key change yet."""
    fixture.round()
    me = structs.replace(server(1), id=fixture.harness.me, public_key=key("s7"))
    listing = Servers("c1", "test", (me, structs.replace(server(2), leader=leads)), 9)
    if leads:
        with pytest.raises(ConfigError, match=f"change-key s1 --public-key '{key('s1')}'"):
            fixture.respond(listing)
    else:
        fixture.respond(listing)


def without_this_servers_key(fixture: DiscoveryFixture, index: int) -> Servers:
    """Return a list in which s2 leads, and this server has another key."""
    me = structs.replace(server(1), id=fixture.harness.me, public_key=key("s7"))
    return Servers("c1", "test", (me, structs.replace(server(2), leader=True)), index)


@pytest.mark.parametrize("sender", ["", key("s3")], ids=["from the join port", "from a follower"])
def test_list_that_only_names_the_leader_cannot_reject_this_servers_key(fixture: DiscoveryFixture, sender: str) -> None:
    """A follower knows the leader before it has the entry with the new key."""
    listing = without_this_servers_key(fixture, 9)
    fixture.discovery.handle_servers(listing, fixture.harness.now, "s2", sender)
    assert fixture.roster.vouched
    with pytest.raises(ConfigError, match="the cluster knows s1 by"):
        fixture.discovery.handle_servers(listing, fixture.harness.now, "s2", key("s2"))


def test_deposed_leader_cannot_reject_a_key_that_was_committed_later(fixture: DiscoveryFixture) -> None:
    fixture.receive_heartbeats(leader_commit=1, commit=1)
    fixture.discovery.handle_servers(without_this_servers_key(fixture, 0), fixture.harness.now, "s2", key("s2"))
    with pytest.raises(ConfigError, match="the cluster knows s1 by"):
        fixture.discovery.handle_servers(without_this_servers_key(fixture, 1), fixture.harness.now, "s2", key("s2"))


def test_removed_server_cannot_vouch_for_itself_while_there_is_a_leader(fixture: DiscoveryFixture) -> None:
    fixture.round()
    fixture.respond(servers(2, 9, index=10**12))
    fixture.receive_heartbeats(leader_commit=1, commit=1)
    assert not fixture.roster.accepts(sid("s9"), key("s9"))


def test_other_cluster_is_reported_with_the_server_that_answered(fixture: DiscoveryFixture) -> None:
    """After a recovery, the old cluster's list has the same names as the new one's."""
    fixture.round()
    fixture.respond(servers(1, 2, 3, cluster="c2"), by="s2")
    assert "server s2 belongs to c2" in fixture.foreign_clusters.reports("test", "c1", 1, 0.0)["c2"]


def test_outdated_answers_are_ignored() -> None:
    assert [m.id for m in newer_members(servers(1, 4, index=7), "c1", 6)] == [sid("s1"), FOUR]
    assert newer_members(servers(1, 4, index=7), "", 0) != []
    assert newer_members(servers(1, 4, index=6), "c1", 6) == []  # from a lagging or removed server
    assert newer_members(servers(1, 4, index=7), "c2", 6) == []
    assert newer_members(servers(1, 4, cluster=""), "", 0) == []  # from the file of a server without a cluster


def test_unreachable_server_blocks_no_other(fixture: DiscoveryFixture, monkeypatch: pytest.MonkeyPatch) -> None:

    def call(context: object, address: str, key: str, pair: object) -> FakeConnection:
        if address == "10.0.0.2:8311":
            raise ConfigError("no such interface")
        return fixture.call(context, address, key, pair)

    monkeypatch.setattr(Connection, "to_server", call)
    assert fixture.round() == ["10.0.0.3:8311"]
    assert fixture.logged == [("member list request failed", {"server": "s2", "reason": "no such interface"})]


def test_member_with_an_invalid_address_is_accepted(fixture: DiscoveryFixture) -> None:
    """The member with the invalid address may be the leader."""
    fixture.round()
    fixture.respond(Servers("c1", "test", (server(4, "[fe80::1%eth 0]:8310"),), 9))
    assert fixture.roster.accepts(FOUR, key("s4"))


def test_answer_that_is_not_a_server_list_changes_nothing(fixture: DiscoveryFixture) -> None:
    fixture.round()
    fixture.respond(Error("busy", "later"))
    fixture.connections[0].replies.append(b"garbage")
    fixture.run_once()
    assert [event for event, _ in fixture.logged] == ["unreadable list of servers"]
    assert not fixture.roster.vouched


# --- joining ----------------------------------------------------------------------------------------------------------


def test_joining_server_accepts_the_servers_that_a_member_names(make_fixture: MakeFixture) -> None:
    fixture = make_fixture(bootstrapped=False, join=joining("10.0.0.7:8311", "s7"))
    fixture.cluster_id = ""
    fixture.round()
    fixture.respond(servers(7, 8), by="s7")
    assert set(fixture.roster.contacts()) == {key("s7"), key("s8")}
    assert fixture.roster.accepts(sid("s8"), key("s8"))
    assert not fixture.roster.listed()


def test_joining_a_cluster_of_another_name_fails_with_both_names(make_fixture: MakeFixture) -> None:
    fixture = make_fixture(bootstrapped=False, join=joining("10.0.0.7:8311", "s7"))
    fixture.round()
    with pytest.raises(ConfigError, match=r"belongs to cluster other, cluster_name is test"):
        fixture.respond(servers(7, 8, name="other"), by="s7")


def test_member_ignores_a_cluster_of_another_name(make_fixture: MakeFixture) -> None:
    fixture = make_fixture(join=joining("10.0.0.2:8311", "s2"))
    fixture.round()
    fixture.respond(servers(4, name="other"))
    assert not fixture.roster.vouched


def test_joining_server_logs_that_no_member_answers(make_fixture: MakeFixture) -> None:
    fixture = make_fixture(bootstrapped=False, join=joining("10.0.0.7:8310", "s7"))
    for _ in range(5):
        fixture.round()
    warning = "no answer from the server in [join]: check that this is its client address"
    assert [event for event, _ in fixture.logged] == [warning] * 2


def test_members_are_those_reported() -> None:
    assert newer_members(servers(4), "c1", 1) == [Member(FOUR, "10.0.0.4:8310", "10.0.0.4:8311", key("s4"), True)]
