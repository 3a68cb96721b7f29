"""Writes that are sure to be refused stay out of the log, and quotas can't be evaded."""

import pytest

from coordd.messages import acl
from coordd.messages import command as c
from coordd.messages.client import Written
from coordd.messages.datacenter import JoinDatacenter
from coordd.server.leader.token_quotas import Shares
from tests.support.server.builders import expect, write
from tests.support.server.harness import MakeServer, RequestHarness, code
from tests.unit.server.acl_setup import ROOT, USER, hashed, secured
from tests.unit.server.requests.examples import REMOTE

CLIENT = 77
REFUSED = (
    c.AclBootstrap("again", bytes(32)),
    acl.AclStart("again", bytes(32)),
    acl.AclEnrol("agent", bytes(32), "n9"),
    JoinDatacenter("dc2", "c2", REMOTE, "dc1", secret=b"wrong"),
)


def name(command: c.Command) -> str:
    return type(command).__name__


def last(server: RequestHarness) -> int:
    return server.last_index


@pytest.fixture
def guarded(make_server: MakeServer) -> RequestHarness:
    server = secured(make_server)
    server.request(write(c.RegisterClient("agent", CLIENT)), token=ROOT)
    return server


@pytest.mark.parametrize("command", REFUSED, ids=name)
def test_refused_write_with_a_sequence_number_is_not_logged(guarded: RequestHarness, command: c.Command) -> None:
    guarded.request(write(c.KvPut("a", b""), client=CLIENT, number=5, lowest=5), token=ROOT)
    before = last(guarded)
    for number in (6, 1):
        reply = expect(Written, guarded.request(write(command, client=CLIENT, number=number, lowest=number)))
        assert expect(c.Failure, reply.result).code == "denied"
    assert last(guarded) == before


@pytest.mark.slow
@pytest.mark.parametrize("command", [*REFUSED, c.DestroySession("missing")], ids=name)
def test_refused_write_is_not_logged_while_the_leader_has_no_lease(guarded: RequestHarness, command: c.Command) -> None:
    before = last(guarded)
    guarded.now += 0.2
    assert not guarded.clients.barrier.is_current()
    assert code(guarded.request(write(command))) == "Written"
    assert last(guarded) == before


def test_repeated_bootstrap_gets_its_first_result(single: RequestHarness) -> None:
    single.request(write(c.RegisterClient("agent", CLIENT)))
    body = write(acl.AclStart("root", hashed(ROOT)), client=CLIENT, number=1, lowest=1)
    first = single.request(body)
    assert expect(Written, first).result == c.Done(last(single))
    assert single.request(body) == first
    assert expect(Written, first).result == c.Done(last(single))


def test_invalid_bootstrap_is_not_logged_before_the_first_valid_one(single: RequestHarness) -> None:
    single.request(write(acl.AclConfigure("deny")))
    before = last(single)
    reply = expect(Written, single.request(write(acl.AclStart("root", b"short"))))
    assert expect(c.Failure, reply.result).code == "invalid"
    assert last(single) == before


@pytest.mark.parametrize(
    "command",
    [
        c.AclBootstrap("x" * 1_000_000, bytes(32)),
        acl.AclEnrol("agent", bytes(1_000_000), "n9"),
        JoinDatacenter("dc2", "c2", REMOTE, "dc1", secret=b"invited", shown_hash=bytes(1_000_000)),
    ],
    ids=name,
)
def test_large_command_that_needs_no_permission_is_invalid(guarded: RequestHarness, command: c.Command) -> None:
    assert code(guarded.request(write(command))) == "invalid"


def test_clients_without_an_id_count_for_their_token(guarded: RequestHarness) -> None:
    guarded.duties._client_shares = Shares(16, "clients")
    replies = [guarded.request(write(c.RegisterClient()), token=USER) for _ in range(5)]
    assert [code(reply) for reply in replies] == ["Written"] * 4 + ["busy"]
    client = expect(Written, replies[0]).result.index
    reply = guarded.request(write(c.KvPut("mine/new", b""), client=client, number=1, lowest=1), token=USER)
    assert expect(c.Done, expect(Written, reply).result).ok
