"""The permissions of a forced release, and the session whose grant it names."""

import json

import pytest

from coordd.access.authorizer import Authorizer
from coordd.access.policy import load_policy
from coordd.messages import command as c
from coordd.messages import levels
from coordd.messages.lock import AcquireLocks, ForceLockRelease, WantedLock
from tests.support.state.harness import StateHarness, hashed

TEAM = {"lock_prefix": {"shop/": "write"}, "key_prefix": {"shop/": "write"}, "session": {"@own": "write"}}


@pytest.fixture
def releases(state: StateHarness) -> dict[str, ForceLockRelease]:
    state.raise_level(levels.SUPPORTED)
    state.done(c.AclBootstrap("root", hashed("root")))
    state.done(c.Register("n1", "192.0.2.1"))
    for session in ("native", "consul", "mixed"):
        state.done(c.CreateSession(session, "n1", node_checks=(), owner="root"))
    state.run(AcquireLocks("native", (WantedLock("shop/native"),)))
    token = state.machine.applied
    for key, session in (("shop/consul", "consul"), ("shop/mixed", "mixed"), ("pay/mixed", "mixed")):
        state.done(c.KvPut(key, b"", acquire=session))
    return {
        "native": ForceLockRelease("shop/native", "why", token),
        "gone": ForceLockRelease("shop/native", "why", token + 1),
        "unnamed": ForceLockRelease("shop/native", "why"),
        "consul": ForceLockRelease("shop/consul", "why", of_key=True, if_session="consul"),
        "former": ForceLockRelease("shop/consul", "why", of_key=True, if_session="mixed"),
        "mixed": ForceLockRelease("shop/mixed", "why", of_key=True, if_session="mixed"),
    }


@pytest.mark.parametrize(
    ("case", "session", "is_allowed"),
    [
        ("native", "native", True),
        ("gone", "", True),
        ("unnamed", "", False),
        ("consul", "consul", True),
        ("former", "", True),
        ("mixed", "mixed", False),
    ],
)
def test_team_may_release_a_named_grant_unless_that_frees_other_keys(
    state: StateHarness, releases: dict[str, ForceLockRelease], case: str, session: str, is_allowed: bool
) -> None:
    (permission,) = state.machine.required(releases[case])
    team, operator = (Authorizer([load_policy(json.dumps(rules))]) for rules in (TEAM, {"operator": "write"}))
    assert (permission.granted(team), permission.granted(operator)) == (is_allowed, True)
    assert state.machine.released_session(releases[case]) == session


def test_release_without_a_reason_is_kept_out_of_the_log(state: StateHarness) -> None:
    assert state.machine.refusal(ForceLockRelease("job", "")) is not None
    assert state.machine.refusal(ForceLockRelease("job", "why")) is None
