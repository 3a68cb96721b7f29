"""A token is refused once the clocks have passed its expiry, even if it is deleted only later."""

from uuid import UUID

import pytest

from coordd.messages import command as c
from coordd.messages.acl import AclSetToken, Grants
from coordd.messages.client import Read, ReadResult, Subscribe, Written
from coordd.messages.datacenter import InviteDatacenter, JoinDatacenter, ServerElsewhere
from coordd.messages.prepared_query import PreparedQuery, PutPreparedQuery
from coordd.messages.query import Health, KvGet, ListTokens, ServiceHealth, Tokens
from tests.unit.server.acl_setup import ROOT, hashed, secured
from tests.unit.server.builders import expect, write
from tests.unit.server.support import MakeDesk, RequestHarness, code

TOKEN = "expiring-secret"
PUT = write(c.KvPut("a", b"1"))


@pytest.fixture
def desk(make_desk: MakeDesk) -> RequestHarness:
    """Return a leader with a management token that expires in 10 s."""
    desk = secured(make_desk)
    expires = int((desk.wall + 10) * 1e9)
    token = AclSetToken("expiring", hashed(TOKEN), grants=Grants(("global-management",)), expires=expires)
    desk.answer(write(token), token=ROOT)
    assert code(desk.answer(PUT, token=TOKEN)) == "Written"
    return desk


@pytest.mark.parametrize("downtime", [30, 3_600])
def test_token_that_expired_during_a_downtime_is_refused_at_once(desk: RequestHarness, downtime: int) -> None:
    desk.wall += downtime
    assert code(desk.answer(PUT, token=TOKEN)) == "denied"
    assert code(desk.answer(Read(KvGet("a"), "stale"), token=TOKEN)) == "denied"


def test_token_works_again_after_a_wrong_clock_is_corrected(desk: RequestHarness) -> None:
    desk.wall += 3_600
    desk.pass_time(1)
    assert expect(Tokens, expect(ReadResult, desk.answer(Read(ListTokens("expiring")), token=ROOT)).value).tokens
    desk.wall -= 3_600
    assert code(desk.answer(PUT, token=TOKEN)) == "Written"


def test_subscription_ends_when_its_token_expires(desk: RequestHarness) -> None:
    request = desk.ask(Subscribe(1, KvGet("a")), token=TOKEN)
    desk.pass_time(0.2)
    desk.wall += 30
    desk.pass_time(0.2)
    assert [code(body) for body in desk.told.to(request)] == ["View", "denied"]


def test_prepared_query_stops_lending_an_expired_token(desk: RequestHarness) -> None:
    stored = PutPreparedQuery(str(UUID(int=1)), PreparedQuery("web", "best"), secret_hash=hashed(TOKEN))
    desk.answer(write(stored), token=ROOT)

    def instances() -> int:
        reply = expect(ReadResult, desk.answer(Read(ServiceHealth("web", prepared="best"))))
        return len(expect(Health, reply.value).entries)

    assert instances() == 1
    desk.wall += 30
    desk.pass_time(0.1)
    assert instances() == 0


@pytest.mark.parametrize(("downtime", "result"), [(0, c.Done), (3_600, c.Failure)])
def test_invitation_that_expired_during_a_downtime_is_refused_at_once(
    desk: RequestHarness, downtime: int, result: type
) -> None:
    desk.answer(write(InviteDatacenter(hashed("invitation"), int((desk.wall + 600) * 1e9))), token=ROOT)
    desk.wall += downtime
    join = JoinDatacenter("dc2", "c2", (ServerElsewhere("127.0.0.1:1", "k" * 40),), "dc1", secret=b"invitation")
    assert type(expect(Written, desk.answer(write(join))).result) is result
