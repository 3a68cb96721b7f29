"""The claims of a login last as long as its token, and are part of a backup."""

import pytest
from msgspec.structs import replace

from coordd.errors import InvalidError
from coordd.messages import acl, levels
from coordd.messages.command import AclDeleteToken, AclPutToken, Command
from coordd.messages.query import ListTokens, Tokens
from coordd.state.backups.archived_rows import require_readable
from coordd.state.commands import frees_space
from tests.support.state.harness import StateHarness, hashed

CLAIMS = acl.LoginClaims({"user": "ann"}, {"groups": ("dev",)}, granted=(("service", "web"),))
LOGIN = acl.AclSetToken("ann", hashed("ann"), method="ci", claims=CLAIMS)


@pytest.fixture
def state() -> StateHarness:
    state = StateHarness(level=levels.SUPPORTED)
    state.done(acl.AclSetMethod("ci", "jwt"))
    state.done(LOGIN)
    return state


def claims_of(state: StateHarness) -> list[acl.LoginClaims | None]:
    return [token.details.claims for token in state.get(Tokens, ListTokens("ann")).tokens]


def archived(state: StateHarness, table: str) -> list[tuple[object, ...]]:
    return [row[:-1] for row in state.content()[table]]  # without the checksum


def test_claims_need_their_level() -> None:
    assert levels.level_of(LOGIN) == levels.LOGIN_CLAIMS


def test_full_disk_accepts_a_change_of_a_login_but_no_new_login() -> None:
    assert frees_space(replace(LOGIN, secret_hash=b"", cas=3))
    assert not frees_space(LOGIN)


@pytest.mark.parametrize("edit", [acl.AclSetToken("ann", b"", "edited", method="ci"), AclPutToken("ann", b"")])
def test_edited_login_keeps_its_claims(state: StateHarness, edit: Command) -> None:
    state.done(edit)
    assert claims_of(state) == [CLAIMS]


@pytest.mark.parametrize("event", ["deletion", "method", "new secret", "older backup"])
def test_claims_are_dropped(state: StateHarness, event: str) -> None:
    if event == "older backup":
        state.restore_tables(access_control=True, tokens=archived(state, "tokens"))
    elif event == "new secret":
        state.done(acl.AclSetToken("ann", hashed("other"), cas=state.index))
    else:
        state.done(AclDeleteToken("ann") if event == "deletion" else acl.AclRemoveMethod("ci"))
    assert state.content()["login_claims"] == []


def test_restore_brings_the_claims(state: StateHarness) -> None:
    tables = {name: archived(state, name) for name in ("tokens", "token_details", "login_claims")}
    require_readable(list(tables.items()))
    restored = StateHarness(level=levels.SUPPORTED)
    restored.restore_tables(access_control=True, **tables)
    assert claims_of(restored) == [CLAIMS]


def test_archive_with_malformed_claims_is_refused() -> None:
    with pytest.raises(InvalidError, match="login_claims"):
        require_readable([("login_claims", [("ann", "{}")])])
