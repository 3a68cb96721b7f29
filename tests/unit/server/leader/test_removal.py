"""Tests that standbys take the places of removed voters, and the warnings when none does."""

import msgspec
import pytest

from coordd.errors import BusyError
from coordd.messages.client import Ok, RemoveServersRequest
from tests.support.server.builders import expect, hello, key, sid
from tests.support.server.harness import MakeServer, RequestHarness, code, member, request_and_wait, text
from tests.unit.server.leader.membership_harness import advice, enter, names, silence

pytestmark = pytest.mark.slow

NO_TOLERANCE = "the cluster now loses its quorum if one voter fails: add a server"


def add_standbys(server: RequestHarness, *standbys: str) -> None:
    for name in standbys:
        enter(server, member(sid(name), voter=False), standby=True)


def remove(server: RequestHarness, *removed: str, **options: bool) -> Ok:
    return expect(Ok, request_and_wait(server, RemoveServersRequest(removed, **options)))


@pytest.mark.parametrize("removed", [("s3",), ("s1",), ("s2", "s3"), ("s1", "s2", "s3"), ("s3", "s4")])
def test_standbys_succeed_removed_voters_in_the_same_change(server: RequestHarness, removed: tuple[str, ...]) -> None:
    add_standbys(server, "s4", "s5", "s6")
    reply = remove(server, *removed)
    assert {len(configuration.voters) for _, configuration in server.node.raft.replica.configurations} == {3}
    assert not {*removed} & {*names(server)}
    assert ("; promoted: s" in reply.text, reply.warnings) == (True, ())


def test_successor_is_chosen_from_the_zone_that_loses_its_voter(server: RequestHarness) -> None:
    add_standbys(server, "s4", "s5")
    for peer, zone in zip(server.node.members[1:], "xyxy", strict=True):
        server.levels.heard(key(peer.name), msgspec.structs.replace(hello(peer.id), zone=zone))
    remove(server, "s3")
    assert names(server, voters=True) == ["s1", "s2", "s5"]


def test_removal_warns_if_there_are_too_few_standbys(server: RequestHarness) -> None:
    add_standbys(server, "s4", "s5")
    silence(server, sid("s5"), 4)
    assert remove(server, "s2", "s3").warnings == ("the number of voters has dropped from 3 to 2", NO_TOLERANCE)
    assert names(server, voters=True) == ["s1", "s4"]


def test_removal_of_a_standby_promotes_nobody_and_warns_of_nothing(server: RequestHarness) -> None:
    add_standbys(server, "s4", "s5")
    assert remove(server, "s4").warnings == ()
    assert names(server, voters=True) == ["s1", "s2", "s3"]


def test_removal_beside_a_snapshot_gets_a_refusal_that_clients_retry(server: RequestHarness) -> None:
    leading = server.node.raft.replica.leading
    assert leading is not None
    leading.peers[server.peers[1]].await_snapshot()
    reply = server.request(RemoveServersRequest(("s2",)))
    assert (code(reply), "receiving a snapshot" in text(reply)) == (BusyError.code, True)


def test_fourth_voter_is_not_succeeded(make_server: MakeServer) -> None:
    server = make_server(4)
    add_standbys(server, "s5")
    assert remove(server, "s4").warnings == ("the number of voters has dropped from 4 to 3",)


def test_voter_whose_replacement_is_catching_up_is_not_succeeded(server: RequestHarness) -> None:
    add_standbys(server, "s4")
    server.links.unreachable.add(sid("s5"))
    enter(server, member(sid("s5"), voter=False), server.peers[1], promote=True)
    remove(server, "s3")
    server.links.unreachable.clear()
    server.advance(1)
    assert names(server, voters=True) == ["s1", "s2", "s5"]


def test_removal_waits_for_a_standby_whose_health_is_in_doubt(server: RequestHarness) -> None:
    add_standbys(server, "s4")
    silence(server, sid("s4"), 1)
    reply = request_and_wait(server, RemoveServersRequest(("s3",)))
    assert (code(reply), "standby s4" in text(reply), "--shrink" in text(reply)) == ("busy", True, True)
    assert NO_TOLERANCE in remove(server, "s3", force=True).warnings


def test_cluster_shrinks_on_purpose_and_autopilot_reports_the_idle_standby(server: RequestHarness) -> None:
    add_standbys(server, "s4")
    assert advice(server) == ""
    assert NO_TOLERANCE in remove(server, "s3", shrink=True).warnings
    server.advance(0.2)
    assert names(server, voters=True) == ["s1", "s2"]
    assert "although it has standbys (s4): to promote them, set MinQuorum to 3" in advice(server)
