"""The names of tokens are unique from feature level 19 on."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from coordd.access.builtin import NAMED
from coordd.messages import levels
from coordd.messages.acl import AclSetToken
from coordd.messages.command import AclDeleteToken, AclPutToken, Command
from tests.support.state.harness import StateHarness, hashed


def named(accessor: str, name: str) -> AclSetToken:
    return AclSetToken(accessor, hashed(accessor), name, method=NAMED)


@pytest.fixture
def state() -> Iterator[StateHarness]:
    """The tokens `a` and `b` have both had the name `ci` since the previous level."""
    with closing(StateHarness(level=levels.UNIQUE_TOKEN_NAMES - 1)) as state:
        for command in (named("a", "ci"), named("b", "ci"), named("c", "web"), AclSetToken("d", hashed("d"), "ci")):
            state.done(command)
        state.raise_level()
        yield state


@pytest.mark.parametrize(
    "command",
    [
        named("new", "ci"),
        AclSetToken("c", b"", "ci", method=NAMED),
        AclSetToken("d", b"", "ci", method=NAMED),
        AclPutToken("c", b"", (), "ci"),
    ],
    ids=["create", "rename", "name", "rename with the command of level 1"],
)
def test_name_of_another_token_is_refused_until_it_is_free(state: StateHarness, command: Command) -> None:
    assert state.failed(command, "conflict") == "token a already has the name 'ci'"
    state.done(AclDeleteToken("a"))
    state.done(AclDeleteToken("b"))
    assert state.done(command).ok


def test_twins_can_still_be_changed_and_descriptions_may_repeat_a_name(state: StateHarness) -> None:
    assert state.done(AclSetToken("b", b"", "ci", local=True, method=NAMED)).ok
    assert state.done(AclSetToken("e", hashed("e"), "web")).ok


def test_cost_of_a_new_name_does_not_grow_with_the_named_tokens(state: StateHarness) -> None:
    few = state.sqlite_steps(lambda: state.done(named("first", "first")))
    for number in range(300):
        state.done(named(f"t{number}", f"t{number}"))
    assert state.sqlite_steps(lambda: state.done(named("last", "last"))) < 2 * few
