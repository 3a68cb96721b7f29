"""Tests that no two members keep one address, and that a shared name selects no member."""

import dataclasses
from typing import Any

import msgspec
import pytest

from coordd.messages.autopilot import Autopilot, SetAutopilot
from coordd.messages.bootstrap import JoinRequest
from coordd.messages.client import (
    AddServerRequest,
    ChangeKeyRequest,
    MoveServerRequest,
    Ok,
    RemoveServersRequest,
    Servers,
    ServersRequest,
    TransferRequest,
)
from coordd.messages.reports import RootView
from coordd.server.leader.auto_join import Decision, Membership, decide_admission
from coordd.server.leader.autopilot import Server
from coordd.server.members.bootstrap_advice import next_step
from coordd.server.members.server_discovery import newer_members
from coordd.types import Member
from tests.support.server.builders import expect, hello, key, sid
from tests.support.server.harness import RequestHarness, code, receive_hellos, request_and_wait, run_until, text
from tests.unit.server.leader.membership_harness import advice, at, enter, names, silence

pytestmark = pytest.mark.slow

FOUR = at(sid("s4"), "10.0.0.3")
"""A new server with the addresses of s3."""


@pytest.fixture
def leader(server: RequestHarness) -> RequestHarness:
    receive_hellos(server)
    server.write(SetAutopilot(Autopilot(stabilization_ms=0), admit=True))
    server.resolver._look_up = lambda address: (f"10.0.0.3:{address.rpartition(':')[2]}",)
    return server


def addition(new: Member, **fields: Any) -> AddServerRequest:
    return AddServerRequest(new.name, new.raft_address, new.client_address, new.public_key, **fields)


def shake_hands(server: RequestHarness, new: Member) -> None:
    server.roster.greeted(new.id, new.public_key)
    server.levels.heard(new.public_key, hello(new.id))


def ask_to_join(server: RequestHarness, new: Member, cluster_id: str = "") -> str:
    """Greet the leader, and return why it does not admit the server."""
    server.autopilot.admissions.greeted(JoinRequest(new, cluster_id, 1, 7))
    server.advance(0.1)
    shake_hands(server, new)
    server.advance(0.5)
    return "".join(server.autopilot.admissions.reasons)


def add(server: RequestHarness, new: Member, **fields: Any) -> Ok:
    number = server.send(addition(new, **fields))
    shake_hands(server, new)
    run_until(server, lambda: bool(server.replies.to(number)))
    assert server.codes(number) == ["Ok"], server.replies.to(number)
    server.advance(0.5)
    return expect(Ok, server.replies.to(number)[0])


# --- new servers ---


def test_admitted_server_replaces_the_dead_member_at_its_address(leader: RequestHarness) -> None:
    silence(leader, leader.peers[1], 11)
    assert ask_to_join(leader, FOUR) == ""
    assert names(leader) == names(leader, voters=True) == ["s1", "s2", "s4"]


def test_server_is_not_admitted_at_the_address_of_a_live_member(leader: RequestHarness) -> None:
    reason = ask_to_join(leader, FOUR)
    assert "its address belongs to s3, heard less than 10 s ago" in reason
    assert "add-peer" not in reason, "that command would remove a running server"
    assert names(leader) == ["s1", "s2", "s3"]


@pytest.mark.parametrize(
    ("new", "cluster_id", "reason"),
    [
        (at(sid("s4"), "host"), "", "add-peer s4 --replaces s3 --raft host:8310"),
        (msgspec.structs.replace(FOUR, raft_address="10.0.0.4:8310"), "", "add-peer s4 --replaces s3"),
        (at(sid("s2", 7), "10.0.0.3"), "", "`coordctl operator raft remove-peer s3`"),
        (FOUR, "c1", "was removed from this cluster"),
    ],
)
def test_doubtful_replacement_is_left_to_the_operator(
    leader: RequestHarness, new: Member, cluster_id: str, reason: str
) -> None:
    silence(leader, leader.peers[1], 11)
    assert reason in ask_to_join(leader, new, cluster_id)
    assert names(leader) == ["s1", "s2", "s3"]


def test_server_waits_until_the_departing_member_at_its_address_has_left() -> None:
    """A Raft group may still need that member, and its successor would be neither voter nor standby."""
    departing = msgspec.structs.replace(at(sid("s3"), "10.0.0.3"), replaces=sid("s3"))
    servers = [Server(sid("s1"), voter=True), Server(departing.id, voter=False, silent=11)]
    decision = decide_admission(JoinRequest(FOUR, "", 1, 7), Membership("c1", True, servers, (), None, [departing]))
    assert decision == Decision(
        "server s4 is not admitted: its address belongs to s3, until that server has been removed"
    )


def test_group_admits_a_server_once_the_root_cluster_has_removed_the_member_at_its_address(
    leader: RequestHarness,
) -> None:
    def follow(*voters: str) -> None:
        leader.autopilot.health.root_view = RootView(voters, ("s4",), (), current_at=leader.now + 100)

    follow("s1", "s2", "s3")
    silence(leader, leader.peers[1], 11)
    assert "until the root cluster has removed" in ask_to_join(leader, FOUR)
    follow("s1", "s2")
    run_until(leader, lambda: names(leader) == ["s1", "s2"])
    assert ask_to_join(leader, FOUR) == ""
    assert names(leader) == ["s1", "s2", "s4"]


@pytest.mark.parametrize(
    "new", [FOUR, at(sid("s4"), "host"), msgspec.structs.replace(FOUR, raft_address="10.0.0.4:8310")]
)
def test_add_peer_at_a_members_address_must_replace_it(leader: RequestHarness, new: Member) -> None:
    assert "add --replaces s3" in text(leader.request(addition(new, force=True)))
    assert "server s3 has the address" in text(leader.request(addition(new, replaces="s2")))
    add(leader, new, replaces="s3")
    assert names(leader) == ["s1", "s2", "s4"]


def test_new_server_logs_the_command_that_replaces_the_member_at_its_address(leader: RequestHarness) -> None:
    members = [at(sid("s7"), "10.0.0.1"), at(sid("s8"), "10.0.0.8")]
    assert "add-peer s1 --replaces s7 --raft" in next_step(leader.settings, leader.me, key("s1"), "", members)


@pytest.mark.parametrize("name", ["s4", "s5"])
@pytest.mark.parametrize("is_joining", [False, True])
def test_advised_replacement_of_a_standby_is_a_standby(leader: RequestHarness, name: str, is_joining: bool) -> None:
    """The new server has the standby's name, or only its address. The leader and the new server both advise."""
    leader.write(SetAutopilot(Autopilot(), admit=False))
    old, new = at(sid("s4"), "10.0.0.1"), at(sid(name, 9), "10.0.0.1")
    members = [each for each in leader.node.members if each.id != leader.me]
    leader.links.unreachable.add(old.id)
    enter(leader, old, standby=True, promote=is_joining)
    servers = [Server(old.id, voter=False, standby=True, joining=is_joining, silent=11.0)]
    cluster = Membership("c1", False, servers, (), None, [old] if name != old.name else [])
    decision = decide_admission(JoinRequest(new, "", 1, 7), cluster)
    assert decision is not None
    listed = newer_members(expect(Servers, leader.request(ServersRequest())), "", 0)
    members += [each for each in listed or () if each.id == old.id]
    own_settings = dataclasses.replace(leader.settings, name=name)
    logged = next_step(own_settings, new.id, new.public_key, "", members)
    for line in (decision.text, logged):
        assert ("--replaces s4" in line, "--standby`" in line) == (True, not is_joining), line


@pytest.mark.parametrize(("host", "voters"), [("10.0.0.6", "s1 s2 s3 s6"), ("10.0.0.2", "s1 s3 s6")])
def test_successor_of_a_permanent_learner_removes_a_voter_only_if_it_has_its_address(
    leader: RequestHarness, host: str, voters: str
) -> None:
    enter(leader, at(sid("s5"), host), leader.peers[0])
    leader.send(addition(new := at(sid("s6"), host), replaces="s5"))
    shake_hands(leader, new)
    leader.advance(1)
    assert names(leader) == names(leader, voters=True) == voters.split()


@pytest.mark.parametrize(
    ("connects_after", "budget_ms", "warns"),
    [(0.0, 10_000, False), (4.5, 10_000, False), (9, 10_000, True), (9, 900, True)],
)
def test_addition_succeeds_with_a_warning_if_the_leader_cannot_connect_in_time(
    leader: RequestHarness, connects_after: float, budget_ms: int, warns: bool
) -> None:
    leader.links.unreachable.add((new := at(sid("s4"), "10.0.0.4")).id)
    request = leader.send(addition(new), budget_ms=budget_ms)
    shake_hands(leader, new)
    leader.advance(min(connects_after, 5.5))
    leader.links.unreachable.clear()
    leader.advance(0.3)
    (reply,) = leader.replies.to(request)
    warnings = " ".join(expect(Ok, reply).warnings)
    assert ("firewall" in warnings and "`coordctl operator raft move-peer s4 --raft" in warnings) == warns
    assert "`move-peer`" in text(leader.request(addition(new)))


def test_replacement_that_changes_the_role_gets_a_warning(leader: RequestHarness) -> None:
    enter(leader, at(sid("s4"), "10.0.0.4"), standby=True)
    assert add(leader, at(sid("s5"), "10.0.0.5"), replaces="s4", standby=True).warnings == ()
    (warning,) = add(leader, at(sid("s6"), "10.0.0.6"), replaces="s5").warnings
    assert "s5 was a standby, but s6 becomes an additional voter" in warning
    (warning,) = add(leader, at(sid("s7"), "10.0.0.7"), replaces="s2", learner=True).warnings
    assert "s2 remains a voter" in warning
    enter(leader, at(sid("s8"), "10.0.0.8"))
    (warning,) = add(leader, at(sid("s9"), "10.0.0.9"), replaces="s8").warnings
    assert "s8 was a learner, but s9 becomes an additional voter: --learner" in warning


# --- moves ---


def test_move_peer_refuses_a_name_that_resolves_to_a_members_address(leader: RequestHarness) -> None:
    assert "server s3 has one of these" in text(request_and_wait(leader, MoveServerRequest("s2", "host:8310")))


@pytest.mark.parametrize("is_dead", [False, True])
def test_member_that_turns_up_at_anothers_address_exchanges_it(leader: RequestHarness, is_dead: bool) -> None:
    reached = {"s2": "10.0.0.3:8310", "s3": "" if is_dead else "10.0.0.2:8310"}
    leader.links.address_of = lambda member, now: reached.get(member.name, member.raft_address)
    if is_dead:
        silence(leader, leader.peers[1], 4)
    leader.advance(1)
    assert [(peer.raft_address, peer.client_address) for peer in leader.node.members[1:]] == [
        ("10.0.0.3:8310", "10.0.0.3:8311"),
        ("10.0.0.2:8310", "10.0.0.2:8311"),
    ]
    assert names(leader, voters=True) == ["s1", "s2", "s3"]


@pytest.mark.parametrize("silent_s", [1, 4])
def test_member_that_returns_last_from_a_restart_at_shuffled_addresses_is_kept(
    leader: RequestHarness, silent_s: float
) -> None:
    late = at(sid("s4"), "10.0.0.4")
    enter(leader, late, standby=True)
    silence(leader, late.id, silent_s)
    reached = {"s2": "10.0.0.4:8310", "s3": "10.0.0.2:8310", "s4": ""}
    leader.links.address_of = lambda member, now: reached.get(member.name, member.raft_address)
    leader.advance(0.5)
    silence(leader, late.id, 11)
    leader.advance(1)
    assert {peer.name: (peer.raft_address, peer.client_address) for peer in leader.node.members[1:]} == {
        "s2": ("10.0.0.4:8310", "10.0.0.4:8311"),
        "s3": ("10.0.0.2:8310", "10.0.0.2:8311"),
        "s4": ("10.0.0.3:8310", "10.0.0.3:8311"),
    }


def test_absent_member_does_not_claim_the_client_address_that_it_last_advertised(leader: RequestHarness) -> None:
    absent = at(sid("s4"), "10.0.0.4")
    enter(leader, absent, standby=True)
    leader.levels.heard(absent.public_key, msgspec.structs.replace(hello(absent.id), client_address="10.0.0.4:8311"))
    silence(leader, absent.id, 11)
    leader.links.address_of = lambda member, now: "10.0.0.4:8310" if member.name == "s3" else ""
    leader.advance(1)
    assert [(peer.name, peer.client_address) for peer in leader.node.members[2:]] == [
        ("s3", "10.0.0.4:8311"),
        ("s4", "10.0.0.3:8311"),
    ]


# --- duplicates from earlier releases ---


@pytest.mark.parametrize("role", ["standby", "promote"])
def test_dead_member_whose_address_is_taken_is_removed(leader: RequestHarness, role: str) -> None:
    enter(leader, FOUR, **{role: True})
    assert "s3 and s4 both have the address 10.0.0.3:8310: correct DNS" in advice(leader)
    silence(leader, leader.peers[1], 11)
    run_until(leader, lambda: names(leader) == names(leader, voters=True) == ["s1", "s2", "s4"], 2)
    assert advice(leader) == ""


@pytest.mark.parametrize(
    ("new", "votes", "cleanup"), [(at(sid("s4"), "host"), True, True), (FOUR, False, True), (FOUR, True, False)]
)
def test_duplicate_that_is_unsafe_to_remove_gets_advice(
    leader: RequestHarness, new: Member, votes: bool, cleanup: bool
) -> None:
    leader.write(SetAutopilot(Autopilot(cleanup_dead_servers=cleanup, stabilization_ms=0)))
    enter(leader, new, promote=votes)
    silence(leader, leader.peers[1], 11)
    leader.advance(0.5)
    assert names(leader) == ["s1", "s2", "s3", "s4"]
    assert "if s3 is permanently lost, type `coordctl operator raft remove-peer s3`" in advice(leader)


# --- names ---

SECOND = at(sid("s3", 9), "10.0.0.9")


@pytest.mark.parametrize(
    "request_",
    [
        RemoveServersRequest(("s3",)),
        MoveServerRequest("s3", "10.0.0.8:8310"),
        ChangeKeyRequest("s3", key("new")),
        TransferRequest("s3"),
        addition(at(sid("s4"), "10.0.0.4"), replaces="s3"),
    ],
)
def test_ambiguous_name_is_refused_with_both_ids(leader: RequestHarness, request_: Any) -> None:
    enter(leader, SECOND, leader.peers[1], public_key=key("s9"))
    before = leader.node.members
    reply = request_and_wait(leader, request_)
    assert code(reply) == "conflict"
    assert f"{leader.peers[1]} (voter at 10.0.0.3:8310) or {SECOND.id} (learner at 10.0.0.9:8310)" in text(reply)
    assert leader.node.members == before
    assert code(request_and_wait(leader, RemoveServersRequest((SECOND.id,)))) == "Ok"


@pytest.mark.parametrize("incarnation", [1, 9])
def test_replaces_with_the_servers_own_name_replaces_both_namesakes(leader: RequestHarness, incarnation: int) -> None:
    enter(leader, at(sid("s3", incarnation), "10.0.0.3"), leader.peers[1])
    third = at(sid("s3", 5), "10.0.0.3")
    add(leader, third, replaces="s3")
    assert [(peer.id, peer.voter) for peer in leader.node.members[2:]] == [(third.id, True)]
