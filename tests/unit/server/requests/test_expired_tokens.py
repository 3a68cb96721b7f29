"""A token is refused once the clocks have passed its expiry, even if it is deleted only later."""

from uuid import UUID

import pytest

from coordd.messages import command as c
from coordd.messages.acl import AclSetToken, Grants
from coordd.messages.client import Body, Read, ReadResult, RenewSession, Subscribe, Written
from coordd.messages.datacenter import InviteDatacenter, JoinDatacenter, ServerElsewhere
from coordd.messages.keyspace import Choice, KvChange, Put, SetHistory, lease_session
from coordd.messages.lock import ReleaseLocks
from coordd.messages.prepared_query import PreparedQuery, PutPreparedQuery
from coordd.messages.query import Health, KvGet, ListTokens, ServiceHealth, Tokens
from tests.support.server.builders import expect, write
from tests.support.server.harness import MakeServer, RequestHarness, code
from tests.unit.server.acl_setup import ROOT, hashed, secured

TOKEN = "expiring-secret"
PUT = write(c.KvPut("a", b"1"))
JOB, OTHER = lease_session("1"), lease_session("2")


@pytest.fixture
def server(make_server: MakeServer) -> RequestHarness:
    """Return a leader with a management token that expires in 10 s."""
    server = secured(make_server)
    expires = int((server.wall + 10) * 1e9)
    token = AclSetToken("expiring", hashed(TOKEN), grants=Grants(("global-management",)), expires=expires)
    server.request(write(token), token=ROOT)
    assert code(server.request(PUT, token=TOKEN)) == "Written"
    return server


@pytest.mark.parametrize("downtime", [30, 3_600])
def test_token_that_expired_during_a_downtime_is_refused_at_once(server: RequestHarness, downtime: int) -> None:
    server.wall += downtime
    assert code(server.request(PUT, token=TOKEN)) == "denied"
    assert code(server.request(Read(KvGet("a"), "stale"), token=TOKEN)) == "denied"


def test_token_works_again_after_a_wrong_clock_is_corrected(server: RequestHarness) -> None:
    server.wall += 3_600
    server.advance(1)
    assert expect(Tokens, expect(ReadResult, server.request(Read(ListTokens("expiring")), token=ROOT)).value).tokens
    server.wall -= 3_600
    assert code(server.request(PUT, token=TOKEN)) == "Written"


def test_subscription_ends_when_its_token_expires(server: RequestHarness) -> None:
    request = server.send(Subscribe(1, KvGet("a")), token=TOKEN)
    server.advance(0.2)
    server.wall += 30
    server.advance(0.2)
    assert server.codes(request) == ["View", "denied"]


@pytest.mark.parametrize(
    ("use", "reply"),
    [
        (RenewSession(JOB), "Renewed"),
        (write(c.DestroySession(JOB)), "Written"),
        (write(c.LockAcquire("job", JOB, 0)), "Written"),
        (write(ReleaseLocks(session=JOB, names=("job",))), "Written"),
        (write(KvChange(Put("job/a", b"", JOB))), "Written"),
        (RenewSession(OTHER), "denied"),
        (write(KvChange(Choice((), (Put("job/a", b"", JOB), Put("job/b", b"", OTHER))))), "denied"),
    ],
)
def test_next_token_may_use_a_session_once_its_owner_is_refused(server: RequestHarness, use: Body, reply: str) -> None:
    rules = '{"session": {"": "write"}, "lock": {"job": "write"}, "key_prefix": {"job/": "write"}}'
    for command in (
        SetHistory(True),
        c.AclPutPolicy("job", rules),
        c.AclPutToken("next", hashed("next"), ("job",)),
        *(c.CreateSession(session, "", ttl_ms=60_000, behavior="delete", node_checks=()) for session in (JOB, OTHER)),
        c.LockAcquire("job", JOB, 0),
        c.LockAcquire("other", OTHER, 0),
    ):
        assert type(expect(Written, server.request(write(command), token=TOKEN)).result) is not c.Failure
    assert code(server.request(use, token="next")) == "denied"
    server.wall += 30
    assert code(server.request(use, token=TOKEN)) == "denied"
    assert code(server.request(use, token="next")) == reply


def test_prepared_query_stops_lending_an_expired_token(server: RequestHarness) -> None:
    stored = PutPreparedQuery(str(UUID(int=1)), PreparedQuery("web", "best"), secret_hash=hashed(TOKEN))
    server.request(write(stored), token=ROOT)

    def instances() -> int:
        reply = expect(ReadResult, server.request(Read(ServiceHealth("web", prepared="best"))))
        return len(expect(Health, reply.value).entries)

    assert instances() == 1
    server.wall += 30
    server.advance(0.1)
    assert instances() == 0


@pytest.mark.parametrize(("downtime", "result"), [(0, c.Done), (3_600, c.Failure)])
def test_invitation_that_expired_during_a_downtime_is_refused_at_once(
    server: RequestHarness, downtime: int, result: type
) -> None:
    server.request(write(InviteDatacenter(hashed("invitation"), int((server.wall + 600) * 1e9))), token=ROOT)
    server.wall += downtime
    join = JoinDatacenter("dc2", "c2", (ServerElsewhere("127.0.0.1:1", "k" * 40),), "dc1", secret=b"invitation")
    assert type(expect(Written, server.request(write(join))).result) is result
