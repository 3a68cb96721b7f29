"""Who is asked for the cluster's servers, when, and whose answer counts for what."""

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
from coordd.server.peers.roster import Contact, Roster
from coordd.transport.clients import Connection
from coordd.types import Member
from tests.unit.server.builders import key, literal, settings, sid
from tests.unit.server.support import MakeNode, NodeHarness, partial_deps

FOUR = sid("s4")


def server(number: int, address: str = "") -> ServerInfo:
    name, host = f"s{number}", f"10.0.0.{number}"
    return ServerInfo(sid(name), address or f"{host}:8310", f"{host}:8311", key(name), True, False)


def servers(*numbers: int, cluster: str = "c1", name: str = "test", index: int = 9) -> Servers:
    return Servers(cluster, name, tuple(map(server, numbers)), index)


def joining(address: str, name: str) -> JoinSettings:
    return JoinSettings(address=address, public_key=key(name))


class Line:
    """Stands for a `Connection`."""

    def __init__(self, address: str, key: str) -> None:
        self.address, self.key = address, key
        self.up, self.closed = True, False
        self.questions: list[Any] = []
        self.replies: list[bytes] = []

    def send(self, frame: bytes) -> bool:
        self.questions.append(decode_request(frame).body)
        return True

    def receive(self, max_messages: int) -> list[bytes]:
        replies, self.replies = self.replies, []
        return replies

    def close(self) -> None:
        self.closed = True


class Room:
    """The discovery beside a real node (s1 of three), whose file lists s1, s2 and s8."""

    def __init__(self, harness: NodeHarness, directory: Path, join: JoinSettings | None = None) -> None:
        self.harness = harness
        self.cluster_id = "c1"
        self.followed = 0
        self.lines: list[Line] = []
        self.said: list[tuple[str, dict[str, Any]]] = []
        listed = () if join else (1, 2, 8)
        self.roster = Roster(
            key("s1"), [Contact(f"s{n}", f"10.0.0.{n}:8310", f"10.0.0.{n}:8311", key(f"s{n}")) for n in listed]
        )
        if harness.node.configuration:
            self.roster.follow([harness.node.configuration], [])
        given = settings(directory, join=join)
        around = partial_deps(links=self, roster=self.roster, resolver=literal(), settings=given, log=self)
        self.discovery = ServerDiscovery(harness.node, around, cast(Any, None))

    def info(self, event: str, **facts: Any) -> None:
        self.said.append((event, facts))

    warning = info

    def follow_roster(self) -> None:
        self.followed += 1

    def call(self, context: object, address: str, key: str, pair: object) -> Line:
        self.lines.append(Line(address, key))
        return self.lines[-1]

    def turn(self, seconds: float = 0.1) -> None:
        self.harness.now += seconds
        self.discovery.turn(self.harness.now)

    def hear(self, leader_commit: int, commit: int = 0) -> None:
        """A little later, a leader: what it has committed, and how far this log is known to agree."""
        self.harness.now += 0.1
        self.harness.receive_heartbeats(leader_commit, commit)
        self.turn()

    def round(self) -> list[str]:
        """Whom the next one asks."""
        before = len(self.lines)
        self.turn(4.1)
        return sorted(line.address for line in self.lines[before:])

    def answer(self, body: ReplyBody, by: str = "s2") -> None:
        """To the last round's question."""
        self.turn()
        [line] = [line for line in self.lines if line.key == key(by) and not line.closed]
        assert line.questions == [ServersRequest()]
        line.replies.append(encode_reply(Reply(1, body)))
        self.turn()


MakeRoom = Callable[..., Room]


@pytest.fixture
def make_room(make_node: MakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> MakeRoom:
    def make(*, bootstrapped: bool = True, join: JoinSettings | None = None) -> Room:
        room = Room(make_node(3, bootstrapped=bootstrapped), tmp_path, join)
        monkeypatch.setattr(Connection, "to_server", room.call)
        return room

    return make


@pytest.fixture
def room(make_room: MakeRoom) -> Room:
    return make_room()


# --- when, and whom ---------------------------------------------------------------------------------------------------


def test_server_without_a_leader_asks_at_once_and_then_periodically(room: Room) -> None:
    starts = []
    for _ in range(300):
        before = len(room.lines)
        room.turn()
        if len(room.lines) > before:
            starts.append(room.harness.now)
            assert all(line.closed for line in room.lines[:before])
    pauses = [later - earlier for earlier, later in itertools.pairwise(starts)]
    assert starts[0] == pytest.approx(1000.1)
    assert all(1.99 <= pause <= 4.11 for pause in pauses)
    assert len({round(pause, 1) for pause in pauses}) > 1  # not all servers at once


def test_server_with_a_leader_asks_only_after_missing_it_for_a_while(room: Room) -> None:
    room.hear(1)
    assert room.lines == []
    timeout = room.harness.node.raft.replica.election_timeout
    room.turn(2 * timeout)
    assert room.lines == []
    room.turn(timeout)
    assert len(room.lines) == 2


def test_leader_asks_no_server(room: Room) -> None:
    room.harness.become_leader()
    assert room.round() == []


def test_the_servers_of_the_own_file_are_asked_when_members_were_of_no_help(room: Room) -> None:
    """The cluster may have removed them, and nobody told this server's file."""
    members = ["10.0.0.2:8311", "10.0.0.3:8311"]
    assert [room.round() for _ in range(3)] == [members, members, [*members, "10.0.0.8:8311"]]
    room.harness.now += 4.0
    room.hear(1)
    assert room.round() == members


def test_before_there_is_a_configuration_the_file_is_all_there_is(make_room: MakeRoom) -> None:
    assert make_room(bootstrapped=False).round() == ["10.0.0.2:8311", "10.0.0.8:8311"]
    assert make_room(bootstrapped=False, join=joining("10.0.0.7:8311", "s7")).round() == ["10.0.0.7:8311"]


def test_vouched_servers_are_asked_too(room: Room) -> None:
    """The one that was asked first may itself be behind."""
    room.round()
    room.answer(servers(1, 3, 4))
    assert "10.0.0.4:8311" in room.round()


# --- what an answer is worth ------------------------------------------------------------------------------------------


def test_whom_a_known_server_vouches_for_is_let_in_until_the_own_log_is_current(room: Room) -> None:
    room.round()
    room.answer(servers(1, 3, 4))
    assert room.roster.accepts(FOUR, key("s4"))
    assert room.roster.contacts()[key("s4")] == "10.0.0.4:8310"
    assert room.said == [("told of servers", {"by": "s2", "servers": ["s4"]})]
    assert room.followed == 1
    room.hear(leader_commit=1)  # which this log may lack
    assert room.roster.accepts(FOUR, key("s4"))
    room.hear(leader_commit=1, commit=1)
    assert not room.roster.accepts(FOUR, key("s4"))
    assert key("s4") not in room.roster.contacts()
    assert room.followed == 2


@pytest.mark.parametrize("leads", [True, False])
def test_only_the_leader_says_that_the_own_key_is_not_the_servers(room: Room, leads: bool) -> None:
    """Others may not have heard yet that it was changed."""
    room.round()
    me = structs.replace(server(1), id=room.harness.me, public_key=key("s7"))
    told = Servers("c1", "test", (me, structs.replace(server(2), leader=leads)), 9)
    if leads:
        with pytest.raises(ConfigError, match=f"change-key s1 --public-key '{key('s1')}'"):
            room.answer(told)
    else:
        room.answer(told)


def test_a_removed_server_does_not_vouch_itself_in_while_there_is_a_leader(room: Room) -> None:
    """Whatever index it claims."""
    room.round()
    room.answer(servers(2, 9, index=10**12))
    room.hear(leader_commit=1, commit=1)
    assert not room.roster.accepts(sid("s9"), key("s9"))


def test_outdated_answers_are_ignored() -> None:
    assert [m.id for m in newer_members(servers(1, 4, index=7), "c1", 6)] == [sid("s1"), FOUR]
    assert newer_members(servers(1, 4, index=7), "", 0) != []
    assert newer_members(servers(1, 4, index=6), "c1", 6) == []  # of one that is behind, or was removed and not told
    assert newer_members(servers(1, 4, index=7), "c2", 6) == []
    assert newer_members(servers(1, 4, cluster=""), "", 0) == []  # the file of a server that has no cluster itself


def test_unreachable_server_blocks_no_other(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:

    def call(context: object, address: str, key: str, pair: object) -> Line:
        if address == "10.0.0.2:8311":
            raise ConfigError("no such interface")
        return room.call(context, address, key, pair)

    monkeypatch.setattr(Connection, "to_server", call)
    assert room.round() == ["10.0.0.3:8311"]
    assert room.said == [("can't be asked", {"server": "s2", "reason": "no such interface"})]


def test_member_with_an_invalid_address_is_accepted(room: Room) -> None:
    """It may be the leader."""
    room.round()
    room.answer(Servers("c1", "test", (server(4, "[fe80::1%eth 0]:8310"),), 9))
    assert room.roster.accepts(FOUR, key("s4"))


def test_answer_that_is_not_a_server_list_changes_nothing(room: Room) -> None:
    room.round()
    room.answer(Error("busy", "later"))
    room.lines[0].replies.append(b"garbage")
    room.turn()
    assert [event for event, _ in room.said] == ["unreadable list of servers"]
    assert not room.roster.vouched


# --- joining ----------------------------------------------------------------------------------------------------------


def test_joining_server_accepts_the_servers_that_a_member_names(make_room: MakeRoom) -> None:
    room = make_room(bootstrapped=False, join=joining("10.0.0.7:8311", "s7"))
    room.cluster_id = ""
    room.round()
    room.answer(servers(7, 8), by="s7")
    assert set(room.roster.contacts()) == {key("s7"), key("s8")}
    assert room.roster.accepts(sid("s8"), key("s8"))
    assert not room.roster.listed()


def test_joining_a_cluster_of_another_name_ends_with_both_names(make_room: MakeRoom) -> None:
    room = make_room(bootstrapped=False, join=joining("10.0.0.7:8311", "s7"))
    room.round()
    with pytest.raises(ConfigError, match=r"belongs to cluster other, cluster_name is test"):
        room.answer(servers(7, 8, name="other"), by="s7")


def test_a_member_is_not_ended_by_a_cluster_of_another_name(make_room: MakeRoom) -> None:
    room = make_room(join=joining("10.0.0.2:8311", "s2"))
    room.round()
    room.answer(servers(4, name="other"))
    assert not room.roster.vouched


def test_joining_server_logs_that_no_member_answers(make_room: MakeRoom) -> None:
    room = make_room(bootstrapped=False, join=joining("10.0.0.7:8310", "s7"))
    for _ in range(5):
        room.round()
    warning = "no answer from the server in [join]: check that this is its client address"
    assert [event for event, _ in room.said] == [warning] * 2


def test_members_are_those_reported() -> None:
    assert newer_members(servers(4), "c1", 1) == [Member(FOUR, "10.0.0.4:8310", "10.0.0.4:8311", key("s4"), True)]
