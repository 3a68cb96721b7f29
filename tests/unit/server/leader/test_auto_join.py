"""Tests how the leader decides on join requests, and how it admits servers."""

from collections.abc import Callable

import msgspec
import pytest

from coordd.access.authorizer import ALLOW_ALL
from coordd.messages.autopilot import Autopilot, AutopilotInfo, GetAutopilot, SetAutopilot
from coordd.messages.bootstrap import JoinRequest
from coordd.messages.client import AddServerRequest, ClusterHealth, HealthRequest
from coordd.raft.events import AddServer, ChangeRequested, RemoveServers
from coordd.server.leader.auto_join import Decision, Membership, decide_admission, most_are_lost
from coordd.server.leader.autopilot import Server, advise
from coordd.types import Configuration, ServerId
from tests.support.server.builders import expect, key, sid
from tests.support.server.harness import RequestHarness, member, receive_hellos, run_until

NEW = sid("s3", 2)
A, B = Server(sid("s1"), voter=True, leads=True), Server(sid("s2"), voter=True)
DEAD = Server(sid("s3"), voter=True, silent=10.0)
JOINING = Server(sid("s4"), voter=False, joining=True)
JOIN = JoinRequest(member(NEW), "", 1, 7)


def decide(
    *servers: Server, join: JoinRequest = JOIN, admit: bool = True, connected: tuple[ServerId, ...] = ()
) -> Decision:
    verdict = decide_admission(join, Membership("c1", admit, servers, connected))
    assert verdict is not None
    return verdict


def test_rule_75_server_with_an_empty_disk_replaces_its_earlier_incarnation() -> None:
    added = decide(A, B, DEAD).request
    assert added == AddServerRequest("s3", "10.0.0.3:8310", "10.0.0.3:8311", key("s3"), replaces=DEAD.id)
    standby = decide(A, B, DEAD._replace(voter=False, standby=True)).request
    assert standby is not None
    assert (standby.standby, standby.learner) == (True, True)


def test_replacement_incarnation_is_replaced_in_turn() -> None:
    second = Server(sid("s3", 9), voter=False, joining=True, silent=11.0)
    added = decide(A, B, DEAD, second).request
    assert added is not None
    assert (added.replaces, added.learner, added.standby) == (second.id, False, False)


@pytest.mark.parametrize(
    ("verdict", "reason"),
    [
        pytest.param(lambda: decide(A, B, DEAD, admit=False), "Admit is off", id="off"),
        pytest.param(lambda: decide(A, B, DEAD._replace(silent=9.9)), "was heard less than 10 s ago", id="heard"),
        pytest.param(lambda: decide(A, B, DEAD, connected=(DEAD.id,)), "a peer is connected with", id="connected"),
        pytest.param(lambda: decide(A, B._replace(silent=2.0), DEAD), "no majority", id="silent"),
        pytest.param(lambda: decide(A, B._replace(full=2.0), DEAD), "no majority", id="full"),
        pytest.param(lambda: decide(A, B, DEAD, JOINING), "another server is about to", id="joining"),
    ],
)
def test_rule_75_refusal_names_the_reason_and_the_command(verdict: Callable[[], Decision], reason: str) -> None:
    decision = verdict()
    assert decision.request is None
    assert reason in decision.text
    assert (
        "`coordctl operator raft add-peer s3 --replaces s3 --raft 10.0.0.3:8310 --client 10.0.0.3:8311" in decision.text
    )


def test_rule_75_dead_voter_counts_towards_the_quorum() -> None:
    """Two healthy voters of four are not a majority, although they are two of the other three."""
    assert decide(A, B, DEAD, Server(sid("s4"), voter=True, silent=50.0)).request is None


def test_new_name_becomes_a_standby() -> None:
    join = JoinRequest(member(sid("s4")), "", 1, 7)
    added = decide(A, B, join=join).request
    assert added is not None
    assert (added.standby, added.learner, added.replaces) == (True, True, "")
    many = [Server(sid(f"s{number}"), voter=False) for number in range(10, 42)]
    assert decide(A, *many[:30], join=join).request is not None
    assert "has 32 servers" in decide(A, *many[:31], join=join).text
    assert "has 33 servers" in decide(A, *many, join=join).text


def test_rule_75_removed_server_does_not_rejoin_automatically() -> None:
    assert "was removed" in decide(A, B, join=JoinRequest(member(sid("s4")), "c1", 1, 7)).text
    removed = msgspec.structs.replace(JOIN, cluster_id="c1")
    assert "was removed" in decide(A, B, DEAD._replace(silent=0.0), join=removed).text
    assert decide(A, B, DEAD, join=removed).request is not None, "its old disk is back, and the newer one is lost"
    assert "keep all data directories" in decide(A, B, DEAD, join=msgspec.structs.replace(JOIN, cluster_id="c2")).text
    assert decide_admission(JoinRequest(member(B.id), "c1", 1, 7), Membership("c1", True, (A, B), ())) is None


def test_loss_of_most_disks_suggests_recover() -> None:
    voters = A.id, B.id, DEAD.id
    second = JoinRequest(member(sid("s2", 2)), "", 1, 7)
    assert most_are_lost(voters, [JOIN]) == ""
    assert most_are_lost(voters, [JoinRequest(member(B.id), "c1", 1, 7)]) == ""
    assert "s2 and s3 came back without" in most_are_lost(voters, [JOIN, second])
    assert "`coordctl operator recover` on s1" in most_are_lost(voters, [JOIN, second])


def test_rule_75_learner_is_removed_if_the_earlier_incarnation_returns_before_the_swap() -> None:
    learner = Server(NEW, voter=False, joining=True, admitted_for=DEAD.id)
    assert all(advice.change is None for advice in advise([A, B, DEAD, learner], Autopilot()))
    back = DEAD._replace(silent=0.0)
    assert advise([A, B, back, learner], Autopilot())[0].change == RemoveServers((NEW,))
    assert advise([A, B, back, learner._replace(admitted_for=None)], Autopilot()) == [], "an operator wanted it"


# --- admission ---


def configuration(server: RequestHarness) -> Configuration:
    current = server.node.configuration
    assert current is not None
    return current


def greet(server: RequestHarness, seconds: float) -> str:
    """Send a join request once a second, and return the last response."""
    response = ""
    for _ in range(int(seconds)):
        response = server.autopilot.admissions.greeted(JOIN)
        server.advance(1.0)
    return response


def admits(server: RequestHarness) -> bool:
    return expect(AutopilotInfo, server.node.machine.query(GetAutopilot(), ALLOW_ALL).value).admit


def allow(server: RequestHarness, *, admit: bool | None = True) -> None:
    receive_hellos(server)
    if admit is not None:
        server.write(SetAutopilot(Autopilot(), admit=admit))


@pytest.mark.slow
def test_leader_admits_a_server_that_has_lost_its_disk(server: RequestHarness) -> None:
    allow(server)
    old = server.peers[1]
    server.links.unreachable = {old}
    assert "was heard less than 10 s ago" in greet(server, 8)
    assert configuration(server).member(NEW) is None
    server.advance(60.0)
    greet(server, 2)
    server.roster.greeted(NEW, key("s3"))
    run_until(server, lambda: NEW in configuration(server).voters and not configuration(server).joint)
    assert configuration(server).member(old) is None
    assert greet(server, 2) == ""


@pytest.mark.slow
def test_new_incarnation_is_removed_if_the_old_one_returns_first(server: RequestHarness) -> None:
    allow(server)
    old = server.peers[1]
    server.links.unreachable = {old, NEW}  # so that it does not catch up
    server.advance(70.0)
    greet(server, 2)
    server.roster.greeted(NEW, key("s3"))
    run_until(server, lambda: configuration(server).member(NEW) is not None)
    server.advance(2.0)
    server.depose()
    server.become_leader()
    server.advance(2.0)
    assert configuration(server).member(NEW) is not None, "a new leader has not heard the old one"
    assert old in configuration(server).voters
    server.links.unreachable = {NEW}
    run_until(server, lambda: configuration(server).member(NEW) is None)
    assert old in configuration(server).voters


def test_server_with_a_new_key_does_not_get_the_command_for_its_former_key(server: RequestHarness) -> None:
    allow(server, admit=False)
    assert key("s3") in greet(server, 2)
    wiped = JoinRequest(msgspec.structs.replace(member(sid("s3", 7)), public_key=key("s9")), "", 1, 8)
    assert server.autopilot.admissions.greeted(wiped) == ""
    server.advance(1.0)
    assert key("s9") in server.autopilot.admissions.greeted(wiped)


def test_no_command_is_suggested_for_invalid_addresses(server: RequestHarness) -> None:
    allow(server, admit=False)
    odd = msgspec.structs.replace(JOIN, member=msgspec.structs.replace(JOIN.member, raft_address="$(reboot):1"))
    for _ in range(2):
        assert "the server's Raft address" in server.autopilot.admissions.greeted(odd)
        server.advance(1.0)
    assert server.autopilot.admissions.reasons == []


def test_replaced_server_logs_it_once(server: RequestHarness) -> None:
    events: list[str] = []
    server.node.on_event = lambda event: events.append(event.name)
    for _ in range(3):
        server.bootstrap_state.refused("server s1 was removed from this cluster")
    assert events == ["server not admitted"]


@pytest.mark.parametrize("is_first", [True, False])
def test_only_the_first_leader_applies_the_admit_setting(server: RequestHarness, is_first: bool) -> None:
    if not is_first:
        server.depose()
        server.become_leader()
    server.duties._admit = server.duties._admission_due = True
    allow(server, admit=None)
    server.advance(1.0)
    assert admits(server) == is_first
    server.write(SetAutopilot(Autopilot(), admit=False))
    server.duties._admission_due = True
    server.advance(1.0)
    assert not admits(server)


@pytest.mark.parametrize("admit", [True, False])
def test_removed_server_is_advised_to_stop(server: RequestHarness, admit: bool) -> None:
    allow(server, admit=admit)
    server.autopilot.admissions.greeted(JoinRequest(member(sid("s4")), configuration(server).cluster_id, 1, 7))
    server.advance(1.0)
    assert "was removed from this cluster: stop it" in "".join(server.autopilot.admissions.reasons)


def test_refusal_is_logged_once_and_shown_in_health(server: RequestHarness) -> None:
    allow(server, admit=False)
    server.links.unreachable = {server.peers[1]}
    events: list[str] = []
    server.node.on_event = lambda event: events.append(event.name)
    reason = greet(server, 5)
    assert "Admit is off" in reason
    assert events.count("server not admitted") == 1
    health = expect(ClusterHealth, server.request(HealthRequest()))
    assert reason in health.advice
    server.advance(11.0)
    health = expect(ClusterHealth, server.request(HealthRequest()))
    assert reason not in health.advice, "the server has stopped asking"


def test_advice_to_add_a_server_disappears_once_it_is_added(server: RequestHarness) -> None:
    allow(server, admit=False)
    join = JoinRequest(member(sid("s4")), "", 1, 7)
    server.autopilot.admissions.greeted(join)
    server.advance(1.0)
    assert server.autopilot.admissions.reasons
    server.node.change(ChangeRequested(AddServer(join.member)), server.now)
    server.advance(1.0)
    assert configuration(server).member(join.member.id) is not None
    assert server.autopilot.admissions.reasons == []
