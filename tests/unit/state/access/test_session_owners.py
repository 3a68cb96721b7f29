"""Who may list, renew and destroy a session. The expectations are the table in docs/reference/access.md."""

import itertools
import json
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from coordd.errors import DeniedError
from coordd.messages import command as c
from coordd.messages import keyspace as k
from coordd.messages import levels
from coordd.messages import query as q
from coordd.messages.acl import AclSetToken, Grants
from coordd.messages.lock import WantedLock
from coordd.state.access.permissions import Permissions, refused_steps
from tests.support.seeds import seeds
from tests.support.state.exported import archive, restore
from tests.support.state.harness import StateHarness, hashed
from tests.unit.state.story_session_owners import STORY

PAGE = Path(__file__).parents[4] / "docs/reference/access.md"
OWN = {"session": {"@own": "write"}}
NODE_RULE = {"session_prefix": {"": "write"}}
BEFORE = levels.NODE_SESSION_OWNERS - 1
EXPIRY = 10**18
LEASE = k.lease_session("1")


def cluster(level: int = levels.SUPPORTED) -> StateHarness:
    state = StateHarness(level=level)
    state.node("n")
    state.done(k.SetHistory())
    state.done(c.AclBootstrap("root", hashed("root")))
    return state


def team(*names: str) -> dict[str, Any]:
    return {part: {f"{name}/": "write" for name in names} for part in ("key_prefix", "lock_prefix")}


def add_token(state: StateHarness, name: str, rules: dict[str, Any], expires: int = 0) -> None:
    state.done(c.AclPutPolicy(name, json.dumps(rules)))
    state.done(AclSetToken(name, hashed(name), grants=Grants((name,)), expires=expires))


def denial(state: StateHarness, token: str, needed: Permissions) -> str:
    """Return why the token lacks these permissions, or "" if it has them."""
    authorizer, text = state.authorizer(token), ""
    try:
        for permission in needed:
            permission.require(authorizer)
    except DeniedError as error:
        text = error.text
    assert all(permission.granted(authorizer) for permission in needed) is (not text)
    return text


def may(state: StateHarness, token: str, command: c.Command) -> bool:
    return not denial(state, token, state.machine.required(command, EXPIRY))


def may_renew(state: StateHarness, token: str, session: str = "s") -> bool:
    return not denial(state, token, state.machine.required_to_renew(session, EXPIRY))


def listed(state: StateHarness, token: str, **query: Any) -> list[str]:
    return [info.id for info in state.get(q.Sessions, q.ListSessions(**query), state.authorizer(token)).sessions]


# --- the table ------------------------------------------------------------------------------------------------------


def table() -> Iterator[tuple[str, str, dict[str, set[str]]]]:
    """Yield the kind of session, the action, and who may do it with each rule."""
    section = PAGE.read_text().partition("\n## Sessions\n")[2].partition("\n## ")[0]
    for line in [line for line in section.splitlines() if line.startswith("| ")][1:]:
        kind, actions, own, node_rule = (cell.strip() for cell in line.strip("|").split("|"))
        for action in actions.split(", "):
            yield kind, action, {"own": set(own.split(", ")), "node rule": set(node_rule.split(", "))}


KINDS = {
    "on a node": [("n", "valid")],
    "on a node, creator deleted": [("n", "deleted"), ("n", "expired")],
    "on a node, creator unknown": [("n", "unknown")],
    "without a node": [("", "valid")],
    "without a node, creator deleted or unknown": [("", "deleted"), ("", "expired"), ("", "unknown")],
}
KINDS["any"] = [case for cases in KINDS.values() for case in cases]
HOLDINGS: dict[str, list[c.Command]] = {
    "empty": [],
    "key": [c.KvPut("shop/key", b"", acquire="s")],
    "lock": [c.LockAcquire("shop/lock", "s")],
    "shared lock": [c.AcquireLocks("s", (WantedLock("shop/lock", shared=True),))],
    "waiting": [
        c.CreateSession("holder", "", ttl_ms=10_000, node_checks=()),
        c.LockAcquire("shop/lock", "holder"),
        c.LockAcquire("shop/lock", "s", 60_000),
    ],
    "foreign key": [c.KvPut("shop/key", b"", acquire="s"), c.KvPut("pay/key", b"", acquire="s")],
}
CALLERS = {
    "creator": team("shop"),
    "colleague": team("shop"),
    "other-team": team("pay"),
    "both teams": team("shop", "pay"),
    "operator": {"operator": "write"},
}


def with_session(rule: dict[str, Any], node: str, creator: str, holdings: str) -> StateHarness:
    state = cluster()
    for name, rules in CALLERS.items():
        expires = EXPIRY if (name, creator) == ("creator", "expired") else 0
        add_token(state, name.replace(" ", "-"), rules | rule, expires)
    add_token(state, "no-rule", team("shop", "pay"))
    state.session("s", node=node, owner="" if creator == "unknown" else "creator")
    for command in HOLDINGS[holdings]:
        assert not isinstance(state.run(command), c.Failure)
    if creator == "deleted":
        state.done(c.AclDeleteToken("creator"))
    return state


def roles(caller: str, holdings: str) -> set[str]:
    """Return the table's words that describe a caller."""
    writers = {"empty": (), "foreign key": ("both teams",)}.get(holdings, ("creator", "colleague", "both teams"))
    words = {
        "anybody": True,
        "anybody if empty": holdings == "empty",
        "creator": caller == "creator",
        "writer": caller in writers,
        "`operator:write`": caller == "operator",
    }
    return {word for word, applies in words.items() if applies}


def outcomes(state: StateHarness, token: str, node: str) -> dict[str, bool]:
    is_listed = "s" in listed(state, token)
    assert ("s" in listed(state, token, node="N")) is (is_listed and bool(node))
    may_destroy = may(state, token, c.DestroySession("s"))
    assert may(state, token, c.Transaction((c.Step(change=c.DestroySession("s")),))) is may_destroy
    return {
        "read by id": listed(state, token, id="s") == ["s"],
        "list": is_listed,
        "renew": may_renew(state, token),
        "destroy": may_destroy,
    }


@pytest.mark.parametrize("holdings", HOLDINGS)
@pytest.mark.parametrize("rule", ["own", "node rule"])
def test_permissions_on_sessions_follow_the_manual(rule: str, holdings: str) -> None:
    for node, creator in KINDS["any"]:
        state = with_session(OWN if rule == "own" else NODE_RULE, node, creator, holdings)
        allowed = {action: who[rule] for kind, action, who in table() if (node, creator) in KINDS[kind]}
        for caller in CALLERS if creator == "valid" else list(CALLERS)[1:]:
            expected = {action: bool(who & roles(caller, holdings)) for action, who in allowed.items()}
            assert outcomes(state, caller.replace(" ", "-"), node) == expected, (node, creator, caller)
        assert not any(outcomes(state, "no-rule", node).values())
        state.close()


# --- the notes beneath the table ------------------------------------------------------------------------------------


def uses(prefix: str) -> list[c.Command]:
    put = c.KvPut(f"{prefix}/new", b"", acquire="s")
    return [
        put,
        c.Transaction((c.Step(change=put),)),
        c.LockAcquire(f"{prefix}/new", "s"),
        c.AcquireLocks("s", (WantedLock(f"{prefix}/new"),)),
        k.KvChange(k.Put(f"{prefix}/new", b"", "s")),
    ]


@pytest.mark.parametrize("holdings", ["empty", "key", "waiting"])
def test_own_rule_acquires_only_with_a_session_that_the_token_may_renew(holdings: str) -> None:
    for node, creator in KINDS["any"]:
        state = with_session(OWN, node, creator, holdings)
        callers = {"colleague": "shop", "other-team": "pay"} | ({"creator": "shop"} if creator == "valid" else {})
        for token, prefix in callers.items():
            assert {may(state, token, command) for command in uses(prefix)} == {may_renew(state, token)}
        state.close()


@pytest.mark.parametrize("rule", [NODE_RULE, NODE_RULE | OWN, {}])
def test_token_that_is_not_confined_acquires_with_any_session_on_a_node(rule: dict[str, Any]) -> None:
    state = with_session(rule, "n", "valid", "empty")
    assert all(may(state, "other-team", command) for command in uses("pay"))


def test_denial_of_a_foreign_session_gives_the_cause_but_not_its_holdings() -> None:
    state = with_session(NODE_RULE, "n", "valid", "key")
    text = denial(state, "other-team", state.machine.required(c.DestroySession("s")))
    assert "did not make this session" in text
    assert "shop" not in text
    steps = (c.Step(change=c.KvPut("pay/a", b"")), c.Step(change=c.DestroySession("s")))
    assert refused_steps(steps, state.authorizer("other-team"), state.machine.required) == (
        q.StepError(1, "denied", text),
    )


def test_denial_on_a_node_overrides_the_own_rule() -> None:
    state = cluster()
    add_token(state, "t", {"session": {"@own": "write", "N": "deny"}})
    state.session("s", node="n", owner="t")
    assert not any(outcomes(state, "t", "n").values())
    assert not may(state, "t", c.CreateSession("new", "n"))
    assert may(state, "t", c.CreateSession("new", "other"))


@pytest.mark.parametrize("rule", [{"session_prefix": {"@": "write"}}, {"session": {"@own": "read"}}])
def test_only_the_exact_rule_with_write_creates_sessions(rule: dict[str, Any]) -> None:
    state = cluster()
    add_token(state, "t", rule)
    assert not any(may(state, "t", c.CreateSession("new", node)) for node in ("n", ""))


def test_session_that_a_check_follows_needs_a_node_rule() -> None:
    state = cluster()
    check, details = c.CheckDefinition("c", "c", type="session"), c.CheckDetails("c", '{"SessionName":"job"}')
    state.done(c.Register("n", "10.0.0.1", checks=(check,), check_details=(details,)))
    add_token(state, "own", OWN)
    add_token(state, "node", NODE_RULE)
    followed, other = c.CreateSession("a", "n", "job"), c.CreateSession("b", "n", "other")
    assert "A check on this node follows" in denial(state, "own", state.machine.required(followed))
    assert may(state, "own", other)
    assert may(state, "node", followed)
    for order in itertools.permutations((followed, other)):
        assert not may(state, "own", c.Transaction(tuple(c.Step(change=change) for change in order)))


@pytest.mark.parametrize(
    ("level", "rules", "is_allowed"),
    [
        (levels.SUPPORTED, OWN, False),
        (levels.SUPPORTED, OWN | NODE_RULE, True),
        (levels.SUPPORTED, OWN | {"node": {"n": "write"}}, True),
        (levels.SUPPORTED, {}, True),
        (BEFORE, OWN, True),
    ],
)
def test_own_rule_registers_no_check_that_would_block_the_sessions_of_others(
    level: int, rules: dict[str, Any], is_allowed: bool
) -> None:
    state = cluster(level)
    add_token(state, "pay", rules | {"service": {"pay": "write"}})
    for kind, expected in (("session", is_allowed), ("ttl", True)):
        services, checks = (
            (c.ServiceDefinition("pay", "pay"),),
            (c.CheckDefinition("c", "c", service_id="pay", type=kind),),
        )
        register = c.Register("n", "", services=services, checks=checks, skip_node_update=True)
        assert may(state, "pay", register) is expected
        assert may(state, "pay", c.Transaction((c.Step(change=register),))) is expected


def test_own_rule_shows_the_holders_of_readable_locks_and_the_keys_of_a_lease() -> None:
    state = cluster()
    add_token(state, "shop", team("shop") | OWN)
    add_token(state, "pay", team("pay") | OWN)
    state.session("s", node="n", owner="root")
    state.done(c.KvPut("shop/leader", b"", acquire="s"))
    (lock,) = state.get(q.Locks, q.ListLocks(keys=True), state.authorizer("shop")).locks
    assert lock.session_node == "n"
    state.session(LEASE, owner="shop", behavior="delete", lock_delay_ms=0)
    assert not isinstance(state.run(k.KvChange(k.Put("shop/a", b"", LEASE))), c.Failure)
    listing = k.KvRead(k.ReadRange("", "", keys_only=True, lease=LEASE))
    state.value(listing, state.authorizer("shop"))
    with pytest.raises(DeniedError):
        state.value(listing, state.authorizer("pay"))


@pytest.mark.parametrize("node", ["", "n"])
def test_list_of_own_sessions_reads_no_foreign_ones(node: str) -> None:
    state, steps = cluster(), []
    add_token(state, "t", OWN)
    state.session("own", node="n", owner="t")
    for batch in range(2):
        for number in range(100):
            state.session(f"{batch}-{number}", node="n", owner="root")
        assert listed(state, "t", node=node) == ["own"]
        steps.append(state.sqlite_steps(lambda: listed(state, "t", node=node)))
    assert steps[0] == steps[1]


# --- upgrades and restores ------------------------------------------------------------------------------------------


def test_own_rule_grants_nothing_below_its_level_and_denials_name_the_level() -> None:
    state = cluster(BEFORE)
    add_token(state, "own", OWN)
    add_token(state, "none", {})
    state.session("s", node="n", owner="own")
    assert not any(outcomes(state, "own", "n").values())
    for command in (c.CreateSession("new", "n"), c.CreateSession("new", ""), c.DestroySession("s")):
        assert "needs feature level 18, and the cluster is at 17" in denial(
            state, "own", state.machine.required(command)
        )
        assert "level" not in denial(state, "none", state.machine.required(command))


@pytest.mark.parametrize("node", ["", "n"])
def test_lock_survives_the_rise_a_switch_to_the_own_rule_and_a_rotation(node: str) -> None:
    state = cluster(BEFORE)
    add_token(state, "old", team("shop") | NODE_RULE)
    state.session("s", node=node, owner="old")
    state.done(c.KvPut("shop/leader", b"", acquire="s"))
    state.raise_level()
    assert may_renew(state, "old")
    state.done(c.AclPutPolicy("old", json.dumps(team("shop") | OWN)))
    assert may_renew(state, "old")
    add_token(state, "new", team("shop") | OWN)
    state.done(c.AclDeleteToken("old"))
    assert may_renew(state, "new")


def random_rules(rng: random.Random) -> dict[str, Any]:
    names = {
        "session": ("", "n", "m", "@own"),
        "session_prefix": ("", "n", "@", "@own"),
        "key_prefix": ("", "shop/", "pay/"),
        "lock_prefix": ("", "shop/", "pay/"),
    }
    choices = ("read", "write", "write", "deny")
    rules: dict[str, Any] = {
        part: {name: rng.choice(choices) for name in known if rng.random() < 0.4} for part, known in names.items()
    }
    return rules | ({"operator": "write"} if rng.random() < 0.1 else {})


def decisions(level: int, policies: list[dict[str, Any]], node: str, holdings: str, creator: str) -> dict[Any, bool]:
    """Return what each token may do with a session of the first."""
    state = cluster(level)
    for number, rules in enumerate(policies):
        add_token(state, f"t{number}", rules)
    state.session("s", node=node, owner="" if creator == "unknown" else "t0")
    for command in HOLDINGS[holdings]:
        state.run(command)
    if creator == "deleted":
        state.done(c.AclDeleteToken("t0"))
    decided = {}
    for number in range(creator == "deleted", len(policies)):
        token = f"t{number}"
        actions = outcomes(state, token, node) | {"create": may(state, token, c.CreateSession("new", node, "name"))}
        actions |= {f"use {place}": may(state, token, use) for place, use in enumerate(uses("pay"))}
        decided |= {(number, action): is_allowed for action, is_allowed in actions.items()}
    state.close()
    return decided


@seeds(25)
def test_upgrade_changes_only_who_may_destroy_the_new_sessions_of_others(seed: int) -> None:
    """A policy of 0.9 that names `session "@own"` gets that rule's meaning, and keeps all else."""
    rng = random.Random(seed)
    for node, creator in itertools.product(("n", ""), ("valid", "deleted", "unknown")):
        policies, holdings = [random_rules(rng) for _ in range(12)], rng.choice(list(HOLDINGS))
        before, after = (decisions(level, policies, node, holdings, creator) for level in (BEFORE, BEFORE + 1))
        for number, action in (key for key in before if before[key] != after[key]):
            is_lost, own_rule = before[number, action], policies[number]["session"].get("@own")
            if is_lost and action == "destroy":
                assert (node, creator != "unknown", number != 0) == ("n", True, True)
            elif is_lost:
                assert (action[:3], own_rule) == ("use", "write")
            else:
                assert own_rule in ("read", "write")


def test_restore_leaves_no_owner_of_a_session_on_a_node(tmp_path: Path) -> None:
    state = StateHarness(str(tmp_path / "state.db"), level=levels.SUPPORTED)
    state.node("n")
    state.session("s", node="n", owner="t")
    assert state.machine.session_owners() == {"s": "t"}
    restore(state, *archive(state))
    assert state.content()["session_owners"] == []


def test_recorded_story_refuses_an_accessor_that_would_inherit_a_session() -> None:
    state = cluster()
    refused = [type(command).__name__ for command in STORY if isinstance(state.run(command), c.Failure)]
    assert refused == ["CreateSession", "AclEnrol"]
    assert state.content()["session_owners"] == []
