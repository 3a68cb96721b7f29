"""A server sends the list to the clients that watch it."""

import pytest

from coordd.messages.client import PUSHED, RemoveServersRequest, Servers, ServersRequest
from coordd.messages.codec import decode_reply
from coordd.server.members import list_watchers
from coordd.types import server_name
from tests.support.server.builders import expect
from tests.support.server.harness import RequestHarness


def pushed(server: RequestHarness) -> list[tuple[bytes, list[str], str]]:
    """Take the pushed lists, as (connection, members, leader)."""
    sent, server.inbox.sent = server.inbox.sent, []
    lists = []
    for connection, frame in sent:
        reply = decode_reply(frame)
        members = expect(Servers, reply.body).servers
        assert reply.id == PUSHED
        leader = next((server_name(member.id) for member in members if member.leader), "")
        lists.append((connection, [server_name(member.id) for member in members], leader))
    return lists


@pytest.fixture
def watched(server: RequestHarness) -> RequestHarness:
    server.advance(0.1)
    server.request(ServersRequest(watch=True), connection=b"watcher")
    server.request(ServersRequest(), connection=b"older client")
    return server


def test_unchanged_list_is_not_sent(watched: RequestHarness) -> None:
    watched.advance(3)
    assert pushed(watched) == []


def test_new_members_are_sent_once_they_are_committed(watched: RequestHarness) -> None:
    watched.peers_respond = False
    watched.send(RemoveServersRequest(("s3",), force=True))
    watched.advance(0.1)
    assert pushed(watched) == []
    watched.peers_respond = True
    watched.advance(0.2)
    assert pushed(watched)[-1] == (b"watcher", ["s1", "s2"], "s1")
    assert not watched.clients.api.list_watchers.are_informed(watched.now)
    watched.advance(0.6)
    assert watched.clients.api.list_watchers.are_informed(watched.now)


def test_new_leader_is_sent(watched: RequestHarness) -> None:
    watched.depose()
    watched.advance(0.05)
    assert pushed(watched) == [(b"watcher", ["s1", "s2", "s3"], "s2")]


def test_list_is_sent_in_slices_and_again_to_a_full_connection(
    watched: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(list_watchers, "_SENDS_PER_TICK", 2)
    for connection in (b"full", b"closed", b"last"):
        watched.request(ServersRequest(watch=True), connection=connection)
    watched.inbox.full, watched.inbox.lost = {b"full"}, {b"closed"}
    watched.depose()
    ticks = []
    for _ in range(4):
        watched.clients.api.list_watchers.tick(watched.now)
        ticks.append([connection for connection, _, _ in pushed(watched)])
        watched.inbox.full.clear()
    assert ticks == [[b"watcher"], [b"last"], [b"full"], []]


def test_closed_connections_are_forgotten(watched: RequestHarness) -> None:
    watchers = watched.clients.api.list_watchers
    for number in range(5000):
        watchers.add(b"%d" % number)
        watched.inbox.lost.add(b"%d" % number)
    assert (len(watchers._watchers) <= 1100, b"watcher" in watchers._watchers) == (True, True)
