"""Tests an operator's promotion of learners and standbys."""

import msgspec
import pytest

from coordd.errors import ConflictError
from coordd.messages.autopilot import Autopilot
from coordd.messages.client import Ok, PromoteServerRequest, TransferRequest
from coordd.raft.events import ChangeRequested, RemoveServers, ReplaceVoter
from coordd.server.leader.autopilot import Server
from coordd.server.leader.promotion import require_lasting
from tests.support.server.builders import expect, hello, key, sid
from tests.support.server.harness import RequestHarness, code, member, request_and_wait, run_until, text
from tests.unit.server.leader.membership_harness import advice, at, enter, names, silence

pytestmark = pytest.mark.slow

EVEN = "the cluster has 4 voters, which tolerate no more failures than 3: add or remove one"


@pytest.fixture
def leader(server: RequestHarness) -> RequestHarness:
    """Return the leader s1 of three voters, with the standby s4 and the learner s5."""
    enter(server, member(sid("s4"), voter=False), standby=True)
    enter(server, member(sid("s5"), voter=False))
    return server


def promote(server: RequestHarness, name: str, replaces: str = "") -> Ok:
    return expect(Ok, request_and_wait(server, PromoteServerRequest(name, replaces)))


def refusal(server: RequestHarness, name: str, replaces: str = "") -> str:
    """Return the code and the text of the refusal, which must change nothing."""
    before = server.node.configuration
    reply = server.request(PromoteServerRequest(name, replaces))
    assert server.node.configuration == before
    return f"{code(reply)}: {text(reply)}"


def report_hellos(server: RequestHarness, zones: str, **levels: int) -> None:
    """Give each member the zone at its position, and the feature level 1 unless `levels` has another."""
    for peer, zone in zip(server.node.members, zones, strict=True):
        greeting = msgspec.structs.replace(hello(peer.id), zone=zone, level=levels.get(peer.name, 1))
        if peer.id == server.me:
            server.levels._me = greeting
        else:
            server.levels.heard(key(peer.name), greeting)


@pytest.mark.parametrize("name", ["s4", "s5"])
def test_promotion_adds_a_voter_and_can_be_repeated(leader: RequestHarness, name: str) -> None:
    for _ in range(2):
        assert promote(leader, name).warnings == (EVEN,)
        assert names(leader, voters=True) == ["s1", "s2", "s3", name]
    assert promote(leader, "s5" if name == "s4" else "s4").warnings == ()


@pytest.mark.parametrize(("old", "is_down"), [("s1", False), ("s2", False), ("s2", True)])
def test_standby_and_voter_swap_their_roles(leader: RequestHarness, old: str, is_down: bool) -> None:
    old_id = next(peer.id for peer in leader.node.members if peer.name == old)
    if is_down:
        silence(leader, old_id, 4)
    assert promote(leader, "s4", old).warnings == ()
    assert {len(configuration.voters) for _, configuration in leader.node.raft.replica.configurations} == {3}
    assert [peer.name for peer in leader.node.members if peer.standby] == [old]
    if old != "s1":
        assert promote(leader, "s4", old).warnings == ()


def test_promotion_of_a_learner_removes_nobody(leader: RequestHarness) -> None:
    enter(leader, member(sid("s6"), voter=False), leader.peers[0])
    promote(leader, "s6")
    assert names(leader, voters=True) == ["s1", "s2", "s3", "s6"]


def test_promotion_of_a_pending_successor_only_waits(leader: RequestHarness) -> None:
    leader.links.unreachable.add(sid("s6"))
    enter(leader, member(sid("s6"), voter=False), leader.peers[0], promote=True)
    assert refusal(leader, "s4", "s2").startswith("conflict: server s6 is about to replace s2")
    late, patient = (leader.send(PromoteServerRequest("s6"), budget_ms=budget) for budget in (500, 10_000))
    leader.advance(1)
    assert (leader.codes(late), leader.codes(patient)) == (["outcome-unknown"], [])
    leader.links.unreachable.clear()
    run_until(leader, lambda: leader.codes(patient) == ["Ok"])
    assert names(leader, voters=True) == ["s1", "s3", "s6"]


@pytest.mark.parametrize(
    ("name", "replaces", "expected"),
    [
        ("s9", "", "not-found: no server s9"),
        ("", "", "not-found: no server"),
        ("s4", "s9", "not-found: no server s9"),
        ("s4", "s4", "conflict: server s4 can't replace itself"),
        ("s4", "s5", "conflict: server s5 is not a voter"),
        ("s5", "s2", "conflict: server s5 is a learner, and only a standby"),
        ("s3", "s2", "conflict: server s3 is a voter already"),
        ("s3", "s5", "conflict: server s3 is a voter already"),
    ],
)
def test_wrong_roles_are_refused(leader: RequestHarness, name: str, replaces: str, expected: str) -> None:
    assert refusal(leader, name, replaces).startswith(expected)


@pytest.mark.parametrize("replaces", ["", "s2"])
@pytest.mark.parametrize(("silent_s", "expected"), [(1, "busy: server s4 is not healthy"), (4, "conflict: server s4")])
def test_unhealthy_server_is_not_marked(leader: RequestHarness, replaces: str, silent_s: int, expected: str) -> None:
    silence(leader, sid("s4"), silent_s)
    assert refusal(leader, "s4", replaces).startswith(expected)


@pytest.mark.parametrize(("server_id", "host", "shared"), [("s2", "10.0.0.6", "name"), ("s6", "10.0.0.2", "address")])
def test_learner_with_a_voters_name_or_address_is_refused(
    leader: RequestHarness, server_id: str, host: str, shared: str
) -> None:
    twin = msgspec.structs.replace(at(sid(server_id, 7), host), public_key=key("twin"))
    enter(leader, twin, leader.peers[0])
    assert f"has the {shared}" in refusal(leader, twin.id)


def test_departing_learner_is_refused(leader: RequestHarness) -> None:
    replica = leader.node.raft.replica
    replica.settings = msgspec.structs.replace(replica.settings, demotes_before_removal=True)
    leader.node.change(ChangeRequested(RemoveServers((sid("s4"),))), leader.now)
    assert refusal(leader, "s4").startswith("conflict: server s4 is being removed")


def test_raft_group_refuses(leader: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(type(leader.deps), "is_group", True)
    assert refusal(leader, "s4").startswith("conflict: a Raft group's voters follow")


@pytest.mark.parametrize(
    ("zones", "levels", "name", "replaces", "reason"),
    [
        ("abcaa", {}, "s4", "s2", "zone b has no voter yet"),
        ("aaaaa", {"s2": 2}, "s4", "s2", "s2 supports feature level 2"),
        ("aaaaa", {"s1": 2, "s2": 2, "s3": 2, "s4": 2}, "s5", "", "s4 supports feature level 2"),
    ],
)
def test_change_that_autopilot_would_undo_is_refused(
    leader: RequestHarness, zones: str, levels: dict[str, int], name: str, replaces: str, reason: str
) -> None:
    report_hellos(leader, zones, **levels)
    assert refusal(leader, name, replaces).startswith("conflict: autopilot would undo this change")
    assert reason in refusal(leader, name, replaces)


def test_swap_of_the_leader_is_refused_if_one_of_its_successors_would_undo_it() -> None:
    zones = {"s0": "a", "s1": "b", "s2": "c", "s3": "a", "s4": "c"}
    servers = [
        Server(sid(name), "s1" <= name <= "s3", name in ("s0", "s4"), leads=name == "s3", stable=99.0, zone=zone)
        for name, zone in zones.items()
    ]
    with pytest.raises(ConflictError, match="s0 takes the place of s4"):
        require_lasting(servers, ReplaceVoter(sid("s3"), sid("s4")), Autopilot())


def test_swap_within_a_zone_lasts(leader: RequestHarness) -> None:
    report_hellos(leader, "abcbb")
    promote(leader, "s4", "s2")
    leader.advance(12)
    assert names(leader, voters=True) == ["s1", "s3", "s4"]


def test_refused_transfer_to_a_standby_names_the_command(leader: RequestHarness) -> None:
    assert "`coordctl operator raft promote s4 --replaces VOTER`" in text(leader.request(TransferRequest("s4")))


@pytest.mark.parametrize(("zones", "warns"), [("aabcc", True), ("abcaa", False), ("aabbb", False)])
def test_zone_with_a_majority_gets_a_warning_until_the_voters_are_spread(
    leader: RequestHarness, zones: str, warns: bool
) -> None:
    report_hellos(leader, zones)
    assert ("zone a has 2 of 3 voters, so its loss would cost the quorum" in advice(leader)) == warns
    leader.advance(12)
    assert "zone" not in advice(leader)
