"""A token without operator:write releases its own locks, and can't harm another team that way."""

import json

import pytest
from msgspec.structs import replace

from coordd.access.authorizer import ALLOW_ALL
from coordd.messages import command as c
from coordd.messages.client import Keepalive, RenewSession, Written
from coordd.messages.lock import AcquireLocks, ForceLockRelease, WantedLock
from coordd.messages.query import ListLocks
from tests.support.server.builders import write
from tests.support.server.harness import RequestHarness, code, run_until, text
from tests.unit.server.acl_setup import ROOT, hashed

TOKENS = {
    "shop": {"lock_prefix": ["shop/"], "key_prefix": ["shop/"]},
    "colleague": {"lock_prefix": ["shop/"], "key_prefix": ["shop/"]},
    "both": {"lock_prefix": ["shop/", "pay/"], "key_prefix": ["shop/", "pay/"]},
    "pay": {"lock_prefix": ["pay/"], "key_prefix": ["pay/"]},
    "only-lock": {"lock_prefix": ["shop/"]},
    "only-key": {"key_prefix": ["shop/"]},
}
"""The prefixes that each token may write. Its name is also its secret."""
WAYS = {
    "consul-lock": c.KvPut("shop/x/.lock", b"", acquire="holder"),
    "consul-key": c.KvPut("shop/x", b"", acquire="holder"),
    "lock-acquire": c.LockAcquire("shop/x", "holder"),
}
"""The ways to hold `shop/x` whose release destroys the session."""


@pytest.fixture
def leader(server: RequestHarness) -> RequestHarness:
    server.write_all(c.AclBootstrap("root", hashed(ROOT)), c.Register("n1", "10.0.0.1"), token=ROOT)
    for name, parts in TOKENS.items():
        rules = {part: dict.fromkeys(prefixes, "write") for part, prefixes in parts.items()}
        policy = c.AclPutPolicy(name, json.dumps(rules | {"session": {"@own": "write"}}))
        server.write_all(policy, c.AclPutToken(name, hashed(name), (name,)), token=ROOT)
    server.write_all(session("bystander"), token="pay")
    return server


def session(name: str, node: str = "") -> c.CreateSession:
    return c.CreateSession(name, node, ttl_ms=600_000, node_checks=())


def release_of(server: RequestHarness, name: str = "shop/x") -> ForceLockRelease:
    """Return the release that names the present holder."""
    (lock,) = server.node.machine.query(ListLocks(name, keys=True), ALLOW_ALL).value.locks
    return ForceLockRelease(name, "it hangs", lock.token, of_key=lock.key, if_session=lock.holder if lock.key else "")


def hold(server: RequestHarness, *names: str, token: str = "shop") -> ForceLockRelease:
    server.write_all(session("holder"), AcquireLocks("holder", tuple(map(WantedLock, names))), token=token)
    return release_of(server, names[0])


def outcome(server: RequestHarness, release: ForceLockRelease, token: str, **numbers: int) -> bool | str:
    reply = server.request(write(release, **numbers), token=token)
    return getattr(reply.result, "ok", "failed") if isinstance(reply, Written) else code(reply)


def start_renewals(server: RequestHarness) -> list[int]:
    return [server.send(RenewSession(name), token=ROOT) for name in ("holder", "bystander")]


def test_release_needs_the_lock_its_key_and_a_named_grant(leader: RequestHarness) -> None:
    release = hold(leader, "shop/x")
    for token in ("pay", "only-lock", "only-key"):
        assert outcome(leader, release, token) == "denied"
    unnamed = replace(release, token=0)
    for command in (
        unnamed,
        replace(unnamed, if_session="holder"),
        replace(release, of_key=True),
        replace(release, end_delay=True),
    ):
        assert "operator:write" in text(leader.request(write(command), token="colleague"))
    assert outcome(leader, release, "colleague") is True
    assert [lost.reason for lost in leader.node.machine.lost_locks(["holder"])] == ["it hangs"]


def test_release_spares_the_other_locks_of_a_session_that_survives(leader: RequestHarness) -> None:
    release = hold(leader, "shop/x", "pay/y", token="both")
    other = release_of(leader, "pay/y")
    assert outcome(leader, release, "shop") is True
    assert release_of(leader, "pay/y") == other


@pytest.mark.parametrize("acquire", WAYS.values(), ids=WAYS)
def test_release_does_not_destroy_a_session_with_keys_of_two_teams(leader: RequestHarness, acquire: c.Command) -> None:
    leader.write_all(session("holder", "n1"), acquire, c.KvPut("pay/y", b"", acquire="holder"), token="both")
    release = release_of(leader)
    assert "would destroy the holder's session" in text(leader.request(write(release), token="shop"))
    assert leader.node.machine.key_session("pay/y") == "holder"
    leader.write_all(c.KvPut("pay/y", b"", release="holder"), token="both")
    assert outcome(leader, release, "pay") == "denied"
    assert outcome(leader, release, "shop") is True
    assert not leader.node.machine.has_session("holder")


def test_release_suspends_only_the_renewals_of_its_holder(leader: RequestHarness) -> None:
    release = hold(leader, "shop/x")
    leader.peers_respond = False
    request = leader.send(write(release), token="shop")
    assert [leader.codes(renewal) for renewal in start_renewals(leader)] == [["busy"], ["Renewed"]]
    leader.peers_respond = True
    run_until(leader, lambda: bool(leader.replies.to(request)))
    assert [leader.codes(renewal) for renewal in start_renewals(leader)] == [["Renewed"], ["Renewed"]]


def test_holder_stays_suspended_after_the_request_has_timed_out(leader: RequestHarness) -> None:
    release = hold(leader, "shop/x")
    leader.peers_respond = False
    leader.send(write(release), token="shop", budget_ms=20)
    leader.advance(0.1)
    assert leader.duties.being_destroyed(("holder", "bystander")) == {"holder"}


def test_loop_of_releases_without_effect_proposes_nothing_and_delays_no_renewal(leader: RequestHarness) -> None:
    release = hold(leader, "shop/x")
    useless = (
        replace(release, token=release.token + 1),
        replace(release, name="shop/free"),
        replace(release, reason=""),
        ForceLockRelease("shop/free", "it hangs", of_key=True, if_session="bystander"),
    )
    last = leader.last_index
    leader.peers_respond = False
    for command in useless * 4:
        assert outcome(leader, command, "shop") in (False, "failed")
        assert [leader.codes(renewal) for renewal in start_renewals(leader)] == [["Renewed"], ["Renewed"]]
    assert leader.last_index == last


def test_duplicate_suspends_no_renewal(leader: RequestHarness) -> None:
    release = hold(leader, "shop/x")
    leader.write_all(c.RegisterClient(id=7), token="shop")
    leader.request(write(c.KvPut("shop/a", b""), client=7, number=1, lowest=1), token="shop")
    leader.peers_respond = False
    leader.send(write(release, client=7, number=1, lowest=1), token="shop")
    assert [leader.codes(renewal) for renewal in start_renewals(leader)] == [["Renewed"], ["Renewed"]]


def test_release_by_an_expired_client_takes_effect(leader: RequestHarness) -> None:
    assert outcome(leader, hold(leader, "shop/x"), "shop", client=7, number=1, lowest=1) is True


@pytest.mark.parametrize("lowest", [0, 1], ids=["invalid-number", "duplicate-in-flight"])
def test_release_that_suspends_renewals_takes_effect(leader: RequestHarness, lowest: int) -> None:
    """Otherwise a loop of such releases lets the session expire, with its locks of other teams."""
    release = hold(leader, "shop/x", "pay/y", token="both")
    leader.write_all(c.RegisterClient(id=7), token="shop")
    leader.enqueue(write(c.KvPut("shop/a", b""), client=7, number=1, lowest=1), token="shop")
    leader.send(write(release, client=7, number=1 + (not lowest), lowest=lowest), token="shop")
    assert leader.node.machine.lost_locks(["holder"])


def test_release_is_not_dropped_from_its_batch(leader: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    release = hold(leader, "shop/x")
    take_batch = leader.clients.proposals.take_batch
    monkeypatch.setattr(leader.clients.proposals, "take_batch", lambda now: take_batch(now + 1))
    leader.send(write(release), token="shop", budget_ms=20)
    assert leader.node.machine.lost_locks(["holder"])


def test_duplicate_has_no_effect_after_its_client_has_registered_again(leader: RequestHarness) -> None:
    leader.write_all(session("holder", "n1"), WAYS["consul-key"], c.KvPut("pay/y", b"", acquire="holder"), token="both")
    leader.write_all(c.RegisterClient(id=7), token="shop")
    leader.request(write(c.KvPut("shop/a", b""), client=7, number=1, lowest=1), token="shop")
    leader.peers_respond = False
    leader.send(Keepalive(client=7, leaving=True), token="shop")
    leader.advance(0.05)
    leader.send(write(c.RegisterClient(id=7)), token="shop")
    release = replace(release_of(leader), if_session="another")
    request = leader.send(write(release, client=7, number=1, lowest=1), token="shop")
    leader.peers_respond = True
    run_until(leader, lambda: bool(leader.replies.to(request)))
    assert leader.node.machine.key_session("pay/y") == "holder"


def test_retry_by_an_operator_gets_the_first_result(leader: RequestHarness) -> None:
    release = hold(leader, "shop/x")
    leader.write_all(c.RegisterClient(id=7), token=ROOT)
    assert [outcome(leader, release, ROOT, client=7, number=1, lowest=1) for _ in range(2)] == [True, True]
