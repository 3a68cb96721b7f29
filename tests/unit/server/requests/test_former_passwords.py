"""After a password change, an etcd user's former secret renews that user's leases, and does nothing else."""

import pytest

from coordd.messages import command as c
from coordd.messages.acl import AclSetToken, Grants
from coordd.messages.client import Error, Read, Renewed, RenewSession
from coordd.messages.keyspace import lease_session
from coordd.messages.query import KvGet, ListTokens, Tokens
from coordd.messages.renewals import DENIED, GONE, Renewal, RenewalResult
from tests.support.server.builders import expect, write
from tests.support.server.harness import RequestHarness
from tests.support.state.harness import hashed, result_of

pytestmark = pytest.mark.slow

ANN, BOB, EXPIRED = map(lease_session, ("a", "b", "e"))
TTL_MS = 600_000


def set_password(server: RequestHarness, user: str, secret: str, expires: int = 0) -> None:
    cas = max(
        (token.modify_index for token in result_of(server.node.machine, Tokens, ListTokens(user)).tokens), default=0
    )
    grants, method = Grants(("all",)), "builtin/etcd-user"
    command = AclSetToken(user, hashed(secret), user, grants=grants, expires=expires, method=method, cas=cas)
    server.write_all(command, token="root")


def renew(server: RequestHarness, secret: str, *sessions: str) -> RenewalResult:
    request = RenewSession("", batch=(Renewal(secret, sessions, sessions),))
    return expect(Renewed, server.request(request, token="root")).results[0]


@pytest.fixture
def changed(server: RequestHarness) -> RequestHarness:
    """Ann and Bob each have a lease, Ann has a session too, and her secret `ann` has been replaced."""
    policy = c.AclPutPolicy("all", '{"session_prefix": {"": "write"}, "key_prefix": {"": "write"}}')
    server.write_all(c.AclBootstrap("root", hashed("root")), token="root")
    server.write_all(policy, token="root")
    for user in ("ann", "bob"):
        set_password(server, user, user)
    for user, session in (("ann", ANN), ("bob", BOB), ("ann", "session")):
        server.write_all(c.CreateSession(session, "", ttl_ms=TTL_MS, node_checks=()), token=user)
    set_password(server, "ann", "new")
    return server


def test_former_secret_renews_only_the_leases_of_its_user(changed: RequestHarness) -> None:
    assert renew(changed, "ann", ANN, BOB, "session", EXPIRED) == RenewalResult((TTL_MS, DENIED, DENIED, GONE))
    assert expect(Renewed, changed.request(RenewSession(ANN), token="ann")).ttl_ms == TTL_MS


def test_former_secret_can_do_nothing_else(changed: RequestHarness) -> None:
    for body in (
        Read(KvGet("a")),
        write(c.KvPut("a", b"", acquire=ANN)),
        write(c.DestroySession(ANN)),
        write(c.CreateSession(EXPIRED, "", ttl_ms=TTL_MS, node_checks=())),
        RenewSession(ANN, only_look=True),
    ):
        assert expect(Error, changed.request(body, token="ann")).code == "denied"


def test_former_secret_ends_with_its_user_even_if_the_name_returns(changed: RequestHarness) -> None:
    changed.write_all(c.AclDeleteToken("ann"), token="root")
    assert renew(changed, "ann", ANN).ttls_ms == (DENIED,)
    set_password(changed, "ann", "other")
    assert renew(changed, "ann", ANN).ttls_ms == (DENIED,)


def test_former_secret_expires_with_its_token(changed: RequestHarness) -> None:
    set_password(changed, "ann", "new", expires=changed.node.machine.state_time + 3600 * 10**9)
    assert renew(changed, "ann", ANN).ttls_ms == (TTL_MS,)
    assert not changed.node.machine.renews_with_former_secret("ann", ANN, 1 << 62)
