"""A command reports the tokens that it affects, and only those lose their cached authorizers."""

import random
from pathlib import Path

import pytest

from coordd.access.token_changes import changed_since, fingerprint
from coordd.messages import acl as a
from coordd.messages import command as c
from coordd.messages.acl_query import ListBindingRules, ListRoles
from coordd.messages.prepared_query import PreparedQuery, PutPreparedQuery
from coordd.messages.query import ListPolicies, ListTokens, Policies, ResolveToken, TokenRules, Tokens
from coordd.state.access import invalidation, lookups
from coordd.state.topics import ALL_TOKENS, PERMISSIONS, token_topic
from tests.support.state.harness import StateHarness, entry, hashed

NAMES = ("a", "b", "c", "d")


def rules(key: str) -> str:
    return f'{{"key": {{"{key}": "read"}}}}'


def token(name: str, *policies: str, roles: tuple[str, ...] = ()) -> a.AclSetToken:
    return a.AclSetToken(name, hashed(name), grants=a.Grants(policies), roles=roles)


def start(state: StateHarness) -> StateHarness:
    state.raise_level()
    state.done(a.AclStart("root", hashed("root")))
    state.done(a.AclSetPolicy("p1", "web", rules("web")))
    state.done(a.AclSetRole("r1", "team", grants=a.Grants(("web",))))
    for command in (token("a", "web"), token("b", roles=("r1",)), token("c")):
        state.done(command)
    return state


def affected(state: StateHarness) -> set[str]:
    assert ALL_TOKENS not in state.machine.changes
    return {name for name in ("", *NAMES) if token_topic(name) in state.machine.changes}


@pytest.mark.parametrize(
    ("command", "tokens"),
    [
        (token("d", "web"), "d"),
        (a.AclSetPolicy("p2", "new", "{}"), ""),
        (a.AclSetPolicy("p1", "web", "{}"), "ab"),
        (a.AclSetPolicy("p1", "renamed", "{}"), "ab"),
        (a.AclRemovePolicy("p1"), "ab"),
        (a.AclSetRole("r1", "team"), "b"),
        (a.AclRemoveRole("r1"), "b"),
        (a.AclSetMethod("m", "jwt"), ""),
        (c.AclPutToken("c", hashed("d")), "cd"),
        (c.AclDeleteToken("a"), "a"),
    ],
)
def test_only_affected_tokens_are_invalidated(state: StateHarness, command: c.Command, tokens: str) -> None:
    start(state)
    before = {name: state.machine.authorizer(name) for name in "abc"}
    state.done(command)
    assert affected(state) == set(tokens)
    assert (PERMISSIONS in state.machine.changes) == bool(set(tokens) - {"d"})
    assert {name for name in "abc" if state.machine.authorizer(name) != before[name]} == set(tokens) - {"d"}


def random_command(rng: random.Random) -> c.Command:
    name, other = rng.choice(NAMES), rng.choice(NAMES)
    links = tuple(rng.sample(NAMES, rng.randrange(3)))
    secret = rng.choice((b"", hashed(other)))
    return rng.choice(
        (
            a.AclSetPolicy(rng.choice((name, lookups.derived_policy_id(name))), other, rules(rng.choice(NAMES))),
            c.AclPutPolicy(name, rules(other)),
            rng.choice((a.AclRemovePolicy(name), c.AclDeletePolicy(name), a.AclRemoveRole(name))),
            a.AclSetRole(name, other, grants=a.Grants(links)),
            a.AclSetToken(name, secret, grants=a.Grants(links[:1]), roles=links[1:], method=rng.choice(("", "m"))),
            c.AclPutToken(name, secret, links),
            c.AclPutToken("anonymous", b"", links),
            c.AclDeleteToken(rng.choice((name, "anonymous"))),
            rng.choice((a.AclSetMethod("m", "jwt"), a.AclRemoveMethod("m"))),
            a.AclConfigure(rng.choice(("allow", "deny"))) if rng.random() < 0.1 else c.KvPut("k", b""),
        )
    )


def decisions(state: StateHarness) -> dict[str, object]:
    known = {secret: state.machine.authorizer(secret) for secret in ("", *NAMES)}
    return {
        secret: identity and (identity[0], [identity[1].allows("key", key, "read") for key in NAMES])
        for secret, identity in known.items()
    }


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_cached_authorizers_equal_fresh_ones_after_random_commands(state: StateHarness, seed: int) -> None:
    rng, machine = random.Random(seed), start(state).machine
    before = decisions(state)
    for _ in range(300):
        command = random_command(rng)
        state.run(command)
        cached = decisions(state)
        machine._authorizers.forget()
        assert cached == decisions(state), command
        changed = {token_topic(secret) for secret in cached if cached[secret] != before[secret]}
        assert ALL_TOKENS in machine.changes or changed <= machine.changes, command
        before = cached


def test_lookups_are_rebuilt_on_open_and_equal_a_scan(tmp_path: Path) -> None:
    start(StateHarness(str(tmp_path / "state.db"))).close()
    rows = StateHarness(str(tmp_path / "state.db")).machine._rows
    rows.tokens.put(rows.tokens.need("c")._replace(policies="malformed"))
    for rows.has_acl_lookups in (True, False):
        assert lookups.owners(rows, lookups.TOKENS_BY_POLICY, "web") == ["a"]
        assert lookups.owners(rows, lookups.TOKENS_BY_ROLE, "r1", 1) == ["b"]
        assert lookups.owners(rows, lookups.POLICIES_BY_DERIVED_ID, lookups.derived_policy_id("web")) == ["web"]


def test_lookups_and_recent_changes_follow_a_rollback(state: StateHarness) -> None:
    machine, seen = start(state).machine, state.index
    machine.apply(state.index + 1, [(1, entry(c.AclDeleteToken("b")))], held=True)
    with pytest.raises(Exception, match="can't read"):
        machine.apply(state.index + 1, [(1, entry(c.AclDeleteToken("a"))), (1, entry(c.KvPut("k", b""))[:3])])
    assert changed_since(state.get(TokenRules, ResolveToken(with_changes=True)).changes, seen) == {fingerprint("b")}
    assert "token a uses" in state.failed(c.AclDeletePolicy("web"), "conflict")


@pytest.mark.parametrize("through_roles", [False, True])
def test_many_affected_tokens_are_reported_as_all(
    state: StateHarness, monkeypatch: pytest.MonkeyPatch, through_roles: bool
) -> None:
    start(state)
    monkeypatch.setattr(invalidation, "_MAX_TOKENS", 1)
    if through_roles:
        state.done(a.AclSetRole("r2", "other", grants=a.Grants(("web",))))
    state.done(a.AclSetPolicy("p1", "web", "{}"))
    assert {ALL_TOKENS, PERMISSIONS} <= state.machine.changes


def test_prepared_queries_are_woken_only_for_their_lent_token(state: StateHarness) -> None:
    start(state).done(PutPreparedQuery("q", PreparedQuery("web", "lent"), secret_hash=hashed("a")))
    for command, wakes in (
        (c.AclDeleteToken("c"), False),
        (token("d"), False),
        (c.AclDeleteToken("a"), True),
        (token("a"), True),
    ):
        state.done(command)
        assert (("prepared-queries",) in state.machine.changes) == wakes, command


def test_recent_changes_name_tokens_until_the_list_overflows(state: StateHarness) -> None:
    def changed(index: int) -> frozenset[int] | None:
        return changed_since(state.get(TokenRules, ResolveToken(with_changes=True)).changes, index)

    first = start(state).index
    state.done(token("d"))
    assert changed(first) == frozenset()
    state.done(c.AclDeleteToken("a"))
    second = state.index
    state.done(a.AclRemoveRole("r1"))
    assert changed(first) == {fingerprint("a"), fingerprint("b")}
    assert changed(second) == {fingerprint("b")}
    assert changed(state.index + 1) is None
    for _ in range(31):
        state.done(c.AclPutToken("c", b""))
    assert changed(first) is None
    assert changed(second) == {fingerprint("b"), fingerprint("c")}
    state.done(a.AclConfigure("allow"))
    assert changed(state.index - 1) is None


def test_lists_select_by_id_and_by_name_in_any_case(state: StateHarness) -> None:
    start(state).done(c.AclPutPolicy("Old", "{}"))
    state.done(a.AclSetPolicy("p2", "WEB", "{}"))
    state.done(a.AclSetRole("r2", "other"))
    for method in "mn":
        state.done(a.AclSetMethod(method, "jwt"))
        state.done(a.AclSetBindingRule(f"of-{method}", method, "role", "team"))

    def policies(*matching: str) -> list[str]:
        return [policy.name for policy in state.get(Policies, ListPolicies(matching=matching)).policies]

    assert policies("Web") == ["WEB", "web"]
    assert policies("p1", "web", lookups.derived_policy_id("Old")) == ["Old", "WEB", "web"]
    assert policies(lookups.derived_policy_id("web"), "") == []
    assert policies(*["x"] * 1025) == ["Old", "WEB", "web"]
    assert state.value(ListRoles(matching=("TEAM",))) == state.value(ListRoles("r1"))
    assert state.value(ListRoles(matching=("r2", "r1", "r3"))) == state.value(ListRoles())
    assert [token.accessor for token in state.get(Tokens, ListTokens(matching=("B", "x"))).tokens] == ["b"]
    state.done(a.AclSetToken("d", hashed("d"), method="n"))
    assert state.value(ListTokens(method="n")) == state.value(ListTokens("d"))
    assert state.value(ListBindingRules(method="n")) == state.value(ListBindingRules("of-n"))
