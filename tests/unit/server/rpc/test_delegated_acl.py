"""Tests how a Raft group resolves and caches the root cluster's tokens."""

import socket
from collections.abc import Iterator
from contextlib import closing

import pytest

from coordd.messages import command as c
from coordd.messages.client import Read, ReadResult, Reply, Subscribe, Unsubscribe
from coordd.messages.codec import decode_request, encode_reply
from coordd.messages.datacenter import LeaveDatacenter
from coordd.messages.groups import AddGroup
from coordd.messages.keyspace import SetHistory
from coordd.messages.mirror import CopiedTo, ReadCopy
from coordd.messages.query import KvGet, KvList, ResolveToken, TokenRules
from coordd.server.rpc.delegated_acl import KEPT_S, DelegatedAcl
from coordd.state.commands import ROOT_CLUSTER_ONLY
from coordd.transport.pipe import Pipe
from tests.support.server.builders import expect, write
from tests.support.server.harness import MakeServer
from tests.unit.server.acl_setup import NOBODY, ROOT, USER, secured
from tests.unit.server.requests.examples import COMMANDS
from tests.unit.server.rpc.group_harness import GroupAndRoot

pytestmark = pytest.mark.slow
PUT = write(c.KvPut("mine/a", b"1"))


@pytest.fixture
def host(make_server: MakeServer) -> Iterator[GroupAndRoot]:
    with closing(GroupAndRoot(secured(make_server), make_server(1))) as host:
        yield host


def test_group_allows_what_the_root_cluster_allows(host: GroupAndRoot) -> None:
    assert host.code(PUT, USER) == "Written"
    assert host.code(write(c.KvPut("other/a", b"1")), USER) == "denied"
    for token in ("", "invented", NOBODY):
        assert host.code(PUT, token) == "denied"
        assert host.code(Read(KvGet("mine/a")), token) == "denied"
        assert host.code(Read(KvGet("mine/a"), "consistent"), token) == "denied"
    reply = expect(ReadResult, *host.group.replies.to(host.send_and_run(Read(ResolveToken()), USER)))
    assert isinstance(reply.value, TokenRules)
    assert (reply.value.accessor, reply.value.enabled) == ("user", True)


def test_group_refuses_commands_of_the_root_cluster(host: GroupAndRoot) -> None:
    assert {c.Register, c.CreateSession, c.AclBootstrap, c.SetDrain} <= ROOT_CLUSTER_ONLY
    for kind in ROOT_CLUSTER_ONLY:
        assert host.code(write(COMMANDS[kind]), ROOT) == "moved", kind


def test_requests_wait_while_a_group_bootstraps(host: GroupAndRoot) -> None:
    assert host.code(write(LeaveDatacenter("main")), ROOT) == "Written"
    assert host.code(PUT, ROOT) == host.code(Read(KvGet("mine/a")), ROOT) == "busy"


def test_everything_is_allowed_until_access_control_is_enabled(
    make_server: MakeServer, request: pytest.FixtureRequest
) -> None:
    host = GroupAndRoot(make_server(1), make_server(1))
    request.addfinalizer(host.close)
    assert host.code(PUT, "invented") == "Written"
    host.root.request(write(c.AclBootstrap("root", bytes(32))))
    host.root_responds = False
    host.advance(2 * KEPT_S)
    number = host.send(PUT, "invented")
    host.advance(KEPT_S + 1)
    assert host.group.codes(number) == ["no-leader"], "an expired cache entry allows nothing"
    host.root_responds = True
    host.advance(1)
    assert host.code(PUT, "invented") == host.code(PUT) == "denied"


def test_deleted_token_is_denied_within_seconds_despite_a_flood(host: GroupAndRoot) -> None:
    assert host.code(PUT, USER) == "Written"
    host.root.request(write(c.AclDeleteToken("user")), token=ROOT)
    for number in range(100):
        host.send(Read(KvList("mine/"), index=99, wait_ms=60_000), f"invented {number}", b"flood")
    for _ in range(round(KEPT_S)):
        host.advance(1)
        last = host.code(PUT, USER)
    assert last == "denied"


@pytest.mark.parametrize("cache_age_s", [0, 0.6 * KEPT_S, 2 * KEPT_S], ids=["fresh", "refreshing", "expired"])
def test_each_write_is_answered_if_its_token_is_deleted_during_a_lookup(host: GroupAndRoot, cache_age_s: float) -> None:
    assert host.code(PUT, USER) == "Written"
    host.advance(cache_age_s)
    forbidden = write(c.KvPut("other/a", b"1"))
    host.root_responds = False
    numbers = [host.send(forbidden, USER)]
    host.root.request(write(c.AclDeleteToken("user")), token=ROOT)
    host.advance(1)
    numbers.append(host.send(forbidden, USER))
    host.root_responds = True
    host.run()
    assert [host.group.codes(number) for number in numbers] == [["denied"], ["denied"]]


def test_unauthenticated_clients_take_no_capacity_from_others(host: GroupAndRoot) -> None:
    host.delegated_acl._quota.maximum = 64 * 1024
    host.root_responds = False
    flood = [host.send(PUT, f"invented {number}", b"flood") for number in range(100)]
    assert [code for number in flood for code in host.group.codes(number)] == ["busy"] * 96
    host.root_responds = True
    assert host.code(PUT, USER) == "Written"
    assert {code for number in flood for code in host.group.codes(number)} == {"busy", "denied"}


def test_token_lookups_are_fair_between_connections(host: GroupAndRoot) -> None:
    host.root_responds = False
    for number in range(200):
        host.send(PUT, f"invented {number}", b"flood")
    host.send(PUT, USER)
    host.root_responds = True
    host.run()
    assert host.resolved_tokens.index(USER) <= 65


def test_new_permission_applies_at_once(host: GroupAndRoot) -> None:
    """The cached rules are older than the change."""
    more = write(c.KvPut("more/a", b"1"))
    assert host.code(more, USER) == "denied"
    rules = '{"key_prefix": {"mine/": "write", "more/": "write"}}'
    host.root.request(write(c.AclPutPolicy("some", rules)), token=ROOT)
    assert host.code(more, USER) == "Written"
    assert host.code(Read(KvGet("more/a"), "consistent"), USER) == "ReadResult"


def test_token_in_use_is_refreshed_periodically(host: GroupAndRoot) -> None:
    for _ in range(60):
        host.advance(0.1)
        assert host.code(PUT, USER) == "Written"
    assert 2 <= host.resolved_tokens.count(USER) <= 4
    assert not host.delegated_acl.is_silent


def test_subscription_gets_no_view_before_its_token_is_resolved(host: GroupAndRoot) -> None:
    host.root_responds = False
    number = host.send(Subscribe(1, KvGet("mine/a")), USER)
    assert host.group.codes(number) == []
    host.root_responds = True
    host.run()
    assert host.group.codes(number) == ["View"]
    host.advance(3 * KEPT_S)  # the cache entry expires
    assert host.code(PUT, ROOT) == "Written"
    host.advance(0.2)
    assert host.group.codes(number) == ["View", "View"]
    host.root.request(write(c.AclDeleteToken("user")), token=ROOT)
    host.advance(2 * KEPT_S)
    assert host.code(write(c.KvPut("mine/a", b"2")), ROOT) == "Written"
    host.advance(0.2)
    assert host.group.codes(number) == ["View", "View", "denied"]


def test_unsubscribe_does_not_overtake_its_subscribe(host: GroupAndRoot) -> None:
    host.root_responds = False
    host.send(Subscribe(1, KvGet("mine/a")), USER)
    ended = host.send(Unsubscribe(1), USER)
    host.root_responds = True
    host.run()
    assert host.group.codes(ended) == ["Ok"]
    assert len(host.group.clients.watches) == 0


def test_waiter_is_notified_if_permissions_cannot_be_determined(host: GroupAndRoot) -> None:
    assert host.code(PUT, USER) == "Written"
    index = host.group.node.machine.applied
    reads = [host.send(Read(KvGet("mine/a"), index=index, wait_ms=20_000), USER, b"r") for _ in range(2)]
    watch = host.send(Subscribe(1, KvGet("mine/a")), USER)
    assert [host.group.codes(request) for request in (*reads, watch)] == [[], [], ["View"]]
    host.root_responds = False
    host.advance(30)
    assert [host.group.codes(request) for request in (*reads, watch)] == [["no-leader"], ["no-leader"], ["View"]]


def test_group_secret_only_allows_mirroring_keys(host: GroupAndRoot) -> None:
    host.root.request(write(AddGroup("metrics", "dc1", "")), token=ROOT)
    (row,) = host.root.node.machine.groups()
    assert host.code(write(SetHistory(first_use=True)), ROOT) == "Written"
    assert host.code(PUT, row.secret) == "denied"
    assert host.code(Read(ReadCopy("mine/", CopiedTo())), row.secret) == "ReadResult"


def test_many_tokens_stay_cached_and_keep_their_authorizer() -> None:
    parent, child = map(Pipe, socket.socketpair())
    acl = DelegatedAcl(child, lambda: 0.0)

    def resolve(token: str) -> None:
        acl.ask(token)
        (frame,) = parent.receive()
        rules = TokenRules(token, True, False, ('{"key": {"a": "read"}}',))
        parent.send(encode_reply(Reply(decode_request(frame).id, ReadResult(1, rules))))
        acl.receive()

    with closing(parent), closing(child):
        resolve("0")
        first = acl.of("0")
        for number in range(1, 1_100):
            resolve(str(number))
        assert acl.of("0") == first
        resolve("0")
        assert acl.of("0") == first
