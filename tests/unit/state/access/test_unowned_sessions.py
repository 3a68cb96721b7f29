"""A session from before ACLs, or of a deleted token, requires write permission on all that it holds."""

import itertools
import json
import random
from collections.abc import Iterable

import pytest

from coordd.access.authorizer import Authorizer
from coordd.access.builtin import ANONYMOUS
from coordd.errors import DeniedError
from coordd.messages import command as c
from coordd.messages.keyspace import Choice, KvChange, Put, SetHistory, lease_session
from coordd.messages.levels import SUPPORTED
from coordd.messages.lock import WantedLock
from coordd.state.access import permissions
from tests.support.state.harness import StateHarness, hashed

LEASE = lease_session("1")
PUT = KvChange(Put("a/new", b"", LEASE))


def with_lease(keys: Iterable[str]) -> StateHarness:
    state, puts = StateHarness(), [Put(key, b"", LEASE) for key in keys]
    state.raise_level()
    state.done(SetHistory())
    state.session(LEASE, behavior="delete", lock_delay_ms=0)
    for start in range(0, len(puts), 100):
        assert not isinstance(state.run(KvChange(Choice(success=tuple(puts[start : start + 100])))), c.Failure)
    state.done(c.AclBootstrap("root", hashed("root")))
    return state


def token_with(state: StateHarness, prefixes: dict[str, str], keys: dict[str, str] | None = None) -> Authorizer:
    rules = {"session_prefix": {"": "write"}, "key_prefix": prefixes, "key": keys or {}}
    state.done(c.AclPutPolicy("policy", json.dumps(rules)))
    state.done(c.AclPutToken("token", hashed("token"), ("policy",)))
    return state.authorizer("token")


def authorize(state: StateHarness, command: c.Command, authorizer: Authorizer) -> None:
    for permission in state.machine.required(command):
        permission.require(authorizer)


@pytest.mark.parametrize("command", [PUT, c.DestroySession(LEASE)], ids=["put", "renewal"])
def test_authorization_cost_does_not_grow_with_the_keys_of_the_lease(command: c.Command) -> None:
    costs = []
    for count in (100, 1_000):
        state = with_lease(f"{prefix}/k{number}" for prefix in "ab" for number in range(count))
        authorizer = token_with(state, {"a/": "write", "b/": "write"})
        before = state.machine.meter.used
        authorize(state, command, authorizer)
        costs.append(state.machine.meter.used - before)
    assert costs[1] <= costs[0]


def test_session_is_granted_exactly_if_each_key_is_writable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(permissions, "_KEYS_PER_PAGE", 2)
    rng, outcomes = random.Random(0), set()
    keys = sorted({"".join(rng.choices("abc", k=rng.randint(1, 4))) for _ in range(40)})
    state = with_lease(keys)
    for _ in range(100):
        prefixes, exact = (
            {name: rng.choice(("write", "write", "write", "read", "deny")) for name in rng.sample(keys, 2)}
            for _ in range(2)
        )
        authorizer = token_with(state, dict.fromkeys(rng.choice(([""], "abc", "ab")), "write") | prefixes, exact)
        is_granted = all(need.granted(authorizer) for need in state.machine.required(c.DestroySession(LEASE)))
        assert is_granted == all(authorizer.allows("key", key, "write") for key in keys)
        outcomes.add(is_granted)
    assert outcomes == {False, True}


@pytest.mark.parametrize(("level", "named"), [("read", "b/secret"), ("deny", LEASE)])
def test_denial_names_a_key_only_if_the_token_may_read_it(level: str, named: str) -> None:
    state = with_lease([*(f"a/k{number}" for number in range(100)), "b/secret"])
    with pytest.raises(DeniedError, match=f'on "{named}"'):
        authorize(state, PUT, token_with(state, {"": "write"}, {"b/secret": level}))


def test_key_of_a_held_lock_needs_only_the_permission_for_the_lock() -> None:
    state = with_lease([])
    state.grant(c.LockAcquire("job", LEASE, 0))
    state.done(c.AclPutPolicy("job", '{"lock": {"job": "write"}}'))
    state.done(c.AclPutToken("job", hashed("job"), ("job",)))
    authorizer = state.authorizer("job")
    assert not authorizer.allows("key", "job/.lock", "write")
    assert all(need.granted(authorizer) for need in state.machine.required(c.LockAcquire("job", LEASE, 0)))


@pytest.mark.parametrize(("owner", "is_open"), [("deleted", True), ("root", False), (ANONYMOUS, False)])
def test_only_the_session_of_a_deleted_token_is_open_to_others(owner: str, is_open: bool) -> None:
    """The anonymous token exists even without a row."""
    state = with_lease([])
    state.session("owned", owner=owner)
    authorizer = token_with(state, {})
    assert all(need.granted(authorizer) for need in state.machine.required(c.DestroySession("owned"))) is is_open


@pytest.mark.parametrize("is_waiting", [False, True])
def test_session_requires_the_locks_that_it_holds_or_waits_for(is_waiting: bool) -> None:
    state = with_lease([])
    if is_waiting:
        state.grant(c.LockAcquire("job", state.session("first"), 0))
    state.grant(c.LockAcquire("job", LEASE, 60_000))
    state.done(c.AclPutPolicy("other", '{"lock": {"job": "deny"}, "key_prefix": {"": "write"}}'))
    state.done(c.AclPutToken("other", hashed("other"), ("other",)))
    with pytest.raises(DeniedError, match=f'on "{LEASE}"'):
        authorize(state, PUT, state.authorizer("other"))


HOLDINGS: dict[str, c.Command] = {
    "leased key": KvChange(Put("job/key", b"", LEASE)),
    "etcd claim": KvChange(Put("job/1", b"", LEASE)),
    "leased lock key": KvChange(Put("job/.lock", b"", LEASE)),
    "Consul key": c.KvPut("job/leader", b"", acquire=LEASE),
    "Consul lock": c.KvPut("job/.lock", b"", acquire=LEASE),
    "Consul transaction": c.Transaction((c.Step(change=c.KvPut("other/.lock", b"", acquire=LEASE)),)),
    "lock": c.LockAcquire("job", LEASE, 60_000),
    "shared lock": c.AcquireLocks(LEASE, (WantedLock("job", shared=True),), 60_000),
    "semaphore": c.AcquireLocks(LEASE, (WantedLock("other", places=2),), 60_000),
}


@pytest.mark.parametrize("owner", ["", "deleted"], ids=["ACLs enabled later", "token rotated"])
@pytest.mark.parametrize("is_contended", [False, True])
def test_rules_that_built_the_holdings_suffice_to_renew_them(owner: str, is_contended: bool) -> None:
    for names in itertools.combinations_with_replacement(HOLDINGS, 2):
        state = StateHarness(level=SUPPORTED)
        state.done(SetHistory())
        state.session(LEASE, behavior="delete", lock_delay_ms=0, owner=owner)
        if is_contended:
            state.grant(c.LockAcquire("job", state.session("first"), 0))
        rules: dict[str, dict[str, str]] = {"session": {"": "write"}, "key": {}, "lock": {}}
        for command in map(HOLDINGS.__getitem__, names):
            for need in state.machine.required(command):
                if need.resource in ("key", "lock"):
                    rules[need.resource][need.name] = "write"
            state.run(command)
        state.done(c.AclBootstrap("root", hashed("root")))
        state.done(c.AclPutPolicy("policy", json.dumps(rules)))
        state.done(c.AclPutToken("token", hashed("token"), ("policy",)))
        renewal = state.machine.required(c.DestroySession(LEASE))
        assert all(need.granted(state.authorizer("token")) for need in renewal), names


@pytest.mark.parametrize("name", ["etcd claim", "Consul lock"])
def test_lock_held_by_a_key_requires_that_key(name: str) -> None:
    state = with_lease([])
    state.run(HOLDINGS[name])
    with pytest.raises(DeniedError):
        authorize(state, c.DestroySession(LEASE), token_with(state, {"job/": "read"}))
