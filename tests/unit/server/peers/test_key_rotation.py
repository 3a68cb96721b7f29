"""Tests which keys of a member are valid during a key rotation, and when the old key is dropped."""

import msgspec
import pytest

from coordd.errors import ConflictError
from coordd.messages.client import ChangeKeyRequest, Ok, ServerInfo, Servers, ServersRequest
from coordd.messages.entry import encode_configuration
from coordd.raft.events import ChangeKey
from coordd.raft.membership import changed
from coordd.raft.output import Refusal
from coordd.server.peers.key_rotation import announced, completed
from coordd.server.peers.roster import Contact, Roster
from coordd.types import Configuration, Member
from tests.support.server.builders import expect, hello, key, sid
from tests.support.server.harness import RequestHarness, code, receive_hellos, request_and_wait, run_until, text

ONE, TWO, THREE = (sid(f"s{n}") for n in range(1, 4))
OLD, NEW = key("s2"), key("new")


def member(number: int) -> Member:
    return Member(sid(f"s{number}"), f"s{number}:8310", f"s{number}:8311", key(f"s{number}"), True)


BEFORE = Configuration("c1", "test", (member(1), member(2), member(3)))


def after(configuration: Configuration, change: ChangeKey) -> Configuration:
    return expect(Configuration, changed(configuration, change))


BETWEEN = after(BEFORE, announced(BEFORE.members, TWO, NEW))
AFTERWARDS = after(BETWEEN, ChangeKey(TWO, NEW))


def keys(roster: Roster) -> set[str]:
    """Return the keys that the roster accepts and connects to."""
    return set(roster.contacts())


def following(configuration: Configuration, me: str = key("s1")) -> Roster:
    roster = Roster(me, [])
    roster.follow([configuration], [TWO])
    return roster


# --- configuration changes ---


def test_both_keys_count_until_the_new_one_is_in_use() -> None:
    unused = {ONE: key("s1"), TWO: OLD}
    assert completed(BETWEEN.members, lambda m: unused.get(m.id)) is None
    used = unused | {TWO: NEW}
    assert completed(BETWEEN.members, lambda m: used.get(m.id)) == ChangeKey(TWO, NEW)
    assert completed(AFTERWARDS.members, lambda m: used.get(m.id)) is None


def test_announcing_the_old_key_cancels_the_rotation() -> None:
    assert after(BETWEEN, announced(BETWEEN.members, TWO, OLD)) == BEFORE


def test_key_belongs_to_one_server() -> None:
    for taken in (key("s3"), NEW):
        with pytest.raises(ConflictError, match="belongs to server"):
            announced(BETWEEN.members, ONE, taken)


def test_non_member_has_no_key() -> None:
    assert changed(BEFORE, ChangeKey(sid("s9"), NEW)) is Refusal.UNKNOWN_SERVER


def test_configuration_encoding_is_unchanged_outside_a_rotation() -> None:
    """The configuration is part of the state, whose digests servers of all versions compare."""
    assert b"next_key" not in encode_configuration(BEFORE) + encode_configuration(AFTERWARDS)
    assert b"next_key" in encode_configuration(BETWEEN)


# --- the roster ---


def test_roster_accepts_both_keys_and_then_only_the_new_one() -> None:
    roster = following(BETWEEN)
    assert keys(roster) == {OLD, NEW, key("s3")}
    assert roster.accepts(TWO, OLD)
    assert roster.accepts(TWO, NEW)
    assert roster.accepts_hello(TWO, NEW)
    assert not roster.accepts(THREE, NEW)
    roster.follow([AFTERWARDS], [TWO])
    assert keys(roster) == {NEW, key("s3")}
    assert not roster.accepts(TWO, OLD)
    assert not roster.accepts_hello(TWO, OLD)


@pytest.mark.parametrize("own", [OLD, NEW])
def test_server_does_not_connect_to_its_own_other_key(own: str) -> None:
    roster = following(BETWEEN, me=own)
    assert keys(roster) == {key("s1"), key("s3")}
    assert roster.to_ask(listed=False) == {("s1:8311", key("s1")), ("s3:8311", key("s3"))}


def test_absent_server_learns_new_keys_from_others() -> None:
    roster = following(BEFORE)
    roster.vouch(AFTERWARDS.members, 9)
    assert keys(roster) == {OLD, NEW, key("s3")}
    roster.follow([AFTERWARDS], [])
    roster.clear_vouched()
    assert keys(roster) == {NEW, key("s3")}


def test_moved_server_is_reached_at_its_new_address_under_the_new_key() -> None:
    roster = following(BETWEEN)
    assert roster.greeted(TWO, NEW, "10.0.0.9:1")
    assert roster.contacts()[NEW] == "10.0.0.9:1"


def test_key_in_the_file_is_accepted_next_to_the_configured_one() -> None:
    roster = Roster(key("s1"), [], {"s2": ("10.0.0.9:1", "10.0.0.9:2")}, {"s2": NEW})
    roster.follow([BEFORE], [])
    assert roster.contacts() == {OLD: "10.0.0.9:1", NEW: "10.0.0.9:1", key("s3"): "s3:8310"}
    assert roster.accepts(TWO, NEW)
    roster.follow([AFTERWARDS], [])
    assert keys(roster) == {NEW, key("s3")}


# --- the leader -------------------------------------------------------------------------------------------------------


def listed(server: RequestHarness, name: str) -> ServerInfo:
    answer = expect(Servers, server.request(ServersRequest()))
    return next(info for info in answer.servers if info.id.startswith(name))


def test_leader_drops_the_old_key_after_a_hello_with_the_new_one(server: RequestHarness) -> None:
    two = server.peers[0]
    receive_hellos(server)
    assert isinstance(request_and_wait(server, ChangeKeyRequest("s2", NEW)), Ok)
    server.advance(1)
    assert (listed(server, "s2").public_key, listed(server, "s2").next_key) == (OLD, NEW)
    server.levels.heard(NEW, msgspec.structs.replace(hello(two), boot=7))
    server.advance(1)
    assert listed(server, "s2").next_key == NEW, "that hello is from another boot"
    server.levels.heard(NEW, hello(two))
    server.levels._hellos.pop(OLD)
    run_until(server, lambda: listed(server, "s2").public_key == NEW)
    assert listed(server, "s2").next_key == ""


def test_reply_waits_until_the_server_has_the_change(server: RequestHarness) -> None:
    receive_hellos(server)
    server.links.unreachable = {server.peers[0]}
    number = server.send(ChangeKeyRequest("s2", NEW))
    server.advance(1)
    assert listed(server, "s2").next_key == NEW
    assert server.replies.to(number) == []
    server.links.unreachable = set()
    run_until(server, lambda: bool(server.replies.to(number)))


def test_rotation_does_not_wait_for_a_server_that_is_down(server: RequestHarness) -> None:
    """Its key pair may be lost, so it can't start until the cluster has accepted a new one."""
    receive_hellos(server)
    server.links.unreachable = {server.peers[0]}
    number = server.send(ChangeKeyRequest("s2", NEW))
    server.advance(4)
    assert [type(body) for body in server.replies.to(number)] == [Ok]


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (ChangeKeyRequest("s9", NEW), "not-found"),
        (ChangeKeyRequest("s2", "short"), "invalid"),
        (ChangeKeyRequest("s2", key("s3")), "conflict"),
    ],
)
def test_invalid_key_change_is_refused(server: RequestHarness, body: ChangeKeyRequest, expected: str) -> None:
    receive_hellos(server)
    assert code(server.request(body)) == expected


# --- configuration files ----------------------------------------------------------------------------------------------


def test_outdated_key_in_the_file_is_detected_after_the_rotation() -> None:
    roster = Roster(key("s1"), [Contact(f"s{n}", f"s{n}:1", f"s{n}:2", key(f"s{n}")) for n in (1, 2, 3, 4)])
    assert not roster.listed_with_stale_key()
    roster.follow([BETWEEN], [])
    assert not roster.listed_with_stale_key()
    roster.follow([AFTERWARDS], [])
    assert roster.listed_with_stale_key() == {"s2"}


# --- several rotations ---


@pytest.mark.parametrize("silent_s", [0.0, 3.5])
def test_rotation_waits_for_a_server_that_is_restarting_for_its_own(server: RequestHarness, silent_s: float) -> None:
    receive_hellos(server)
    request_and_wait(server, ChangeKeyRequest("s2", NEW))
    server.links.unreachable = {server.peers[0]}
    server.advance(silent_s)
    number = server.send(ChangeKeyRequest("s3", key("newer")), budget_ms=1_000)
    server.advance(1)
    assert server.codes(number) == ["outcome-unknown"]
    assert "don't restart s3 yet, because s2 has not finished" in text(server.replies.to(number)[0])
    assert "start s2, or remove it if it is permanently lost" in text(server.replies.to(number)[0])
    server.links.unreachable = set()
    assert request_and_wait(server, ChangeKeyRequest("s3", key("newer"))) == Ok(
        0, f"{server.peers[1]} may start with the key {key('newer')}"
    )


def test_rotation_warns_if_the_restart_would_cost_the_quorum(server: RequestHarness) -> None:
    receive_hellos(server)
    server.links.unreachable = {server.peers[0]}
    reply = expect(Ok, request_and_wait(server, ChangeKeyRequest("s3", NEW)))
    assert reply.warnings == ("the cluster has no quorum while s3 restarts: first start s2",)
