"""Which former secrets of etcd users the state keeps."""

import pytest

from coordd.messages import command as c
from coordd.messages import levels
from coordd.messages.acl import AclExpireTokens, AclSetToken
from coordd.messages.keyspace import lease_session
from coordd.messages.query import ListTokens, Tokens
from tests.support.state.harness import StateHarness, hashed

LEASE, ETCD_USER = lease_session("a"), "builtin/etcd-user"


def with_secrets(*secrets: str, level: int = levels.SUPPORTED, method: str = ETCD_USER) -> StateHarness:
    """Return a state in which the token `ann` owns a lease, and has had these secrets."""
    state, cas = StateHarness(level=level), 0
    state.session(LEASE, owner="ann")
    for secret in secrets:
        cas = state.done(AclSetToken("ann", hashed(secret), method=method, cas=cas)).index
    return state


def renewing(state: StateHarness, *secrets: str) -> list[str]:
    return [secret for secret in secrets if state.machine.renews_with_former_secret(secret, LEASE, 0)]


def test_last_64_former_secrets_are_kept() -> None:
    secrets = [str(number) for number in range(70)]
    assert renewing(with_secrets(*secrets), *secrets) == secrets[-65:-1]


def test_unchanged_or_reused_secret_is_not_kept_twice() -> None:
    state = with_secrets("a", "a", "b", "a", "b", "b")
    assert renewing(state, "a", "b") == ["a"]
    assert len(state.content()["former_secrets"]) == 1


def test_former_secret_renews_only_leases_of_its_user_or_absent_ones() -> None:
    state = with_secrets("old", "new")
    sessions = [state.session("plain", owner="ann"), state.session(lease_session("b")), lease_session("c")]
    assert [state.machine.renews_with_former_secret("old", id, 0) for id in sessions] == [False, False, True]


def test_former_secret_does_not_renew_a_lease_that_was_granted_later() -> None:
    state = with_secrets("first", "second")
    later = state.session(lease_session("b"), owner="ann")
    state.done(c.AclPutToken("ann", hashed("third"), (), "ann"))
    assert [state.machine.renews_with_former_secret(old, later, 0) for old in ("first", "second")] == [False, True]


@pytest.mark.parametrize(("level", "method"), [(levels.FORMER_PASSWORDS - 1, ETCD_USER), (levels.SUPPORTED, "")])
def test_other_tokens_and_lower_levels_keep_no_secret(level: int, method: str) -> None:
    assert with_secrets("old", "new", level=level, method=method).content()["former_secrets"] == []


@pytest.mark.parametrize("event", ["deletion", "expiry", "restore"])
def test_former_secrets_are_dropped(event: str) -> None:
    state = with_secrets("a", "b", "c")
    if event == "restore":
        state.restore_tables()
    elif event == "deletion":
        state.done(c.AclDeleteToken("ann"))
    else:
        (token,) = state.get(Tokens, ListTokens("ann")).tokens
        state.done(AclExpireTokens(state.term, (("ann", token.create_index),)))
    assert state.content()["former_secrets"] == []
