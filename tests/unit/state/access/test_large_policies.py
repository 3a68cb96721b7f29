"""Policies with thousands of rules, from feature level 15 on."""

import json
import zlib
from pathlib import Path

import msgspec
import pytest

from coordd import limits
from coordd.access.consul_rules import rules_of
from coordd.access.explain import explain, losses
from coordd.access.policy import load_policy
from coordd.access.policy_text import fitted, read_policies
from coordd.errors import DeniedError, InvalidError
from coordd.messages import command as c
from coordd.messages import levels
from coordd.messages import query as q
from coordd.messages.acl import AclSetBindingRule, AclSetMethod, AclSetPolicy, AclSetRole, AclSetToken, Grants
from coordd.messages.acl_query import ExplainedTokens, ExplainTokens
from coordd.messages.archive import BeginRestore, RestoreRows
from coordd.messages.codec import MAX_COMMAND_BYTES, encode_value
from coordd.state.access.scopes import narrowed
from coordd.state.file import row_cache
from coordd.state.file.meter import BYTES_PER_UNIT, OverBudgetError
from tests.support.policies import hcl_policy, native_policy, prefix, short_rules
from tests.support.state.exported import archive, restore
from tests.support.state.harness import StateHarness, entry, hashed, with_rules


def secured(path: str = ":memory:") -> StateHarness:
    state = StateHarness(path, level=levels.SUPPORTED)
    state.done(c.AclBootstrap("root", hashed("root")))
    return state


def test_large_policy_is_refused_as_before_below_level_15() -> None:
    state, rules = StateHarness(level=levels.LARGE_POLICIES - 1), native_policy(1_000)
    assert state.failed(c.AclPutPolicy("p", rules)) == "rules are longer than 65536 characters"
    assert "131072" in state.failed(AclSetPolicy("p", "p", "{}", "#" * 200_000))
    state.raise_level()
    state.done(c.AclPutPolicy("p", rules))
    state.done(AclSetPolicy("q", "q", "{}", "#" * 200_000))


@pytest.mark.slow
def test_ten_thousand_rules_keep_their_text_and_survive_a_restore(tmp_path: Path) -> None:
    state, text = secured(str(tmp_path / "state.db")), hcl_policy()
    command = fitted(AclSetPolicy("p", "large", rules_of(text), text))
    assert len(c.encode(command)) < MAX_COMMAND_BYTES < len(command.rules) + len(text)
    for write in (command, c.AclPutToken("app", hashed("app"), ("large",)), c.KvPut(prefix(9_999) + "a", b"")):
        state.done(write)
    state.done(c.KvPut("teams/hidden", b""))
    restored = StateHarness(level=levels.SUPPORTED)
    restore(restored, *archive(state))
    assert restored.get(q.Policies, q.ListPolicies("large")).policies[0].text == text
    listed = restored.get(q.KvPairs, q.KvList("teams/"), restored.authorizer("app")).pairs
    assert [pair.key for pair in listed] == [prefix(9_999) + "a"]


@pytest.mark.parametrize("packed", [b"x", zlib.compress(b"\xff"), zlib.compress(b"abc")[:-2]])
def test_damaged_packed_text_is_refused(packed: bytes) -> None:
    assert "not compressed UTF-8" in secured().failed(AclSetPolicy("p", "p", "{}", packed_text=packed))


def test_large_rules_are_metered_in_entries_and_queries() -> None:
    state, rules = secured(), short_rules(19_000)
    with pytest.raises(OverBudgetError):
        state.machine.apply(state.index + 1, [(1, entry(c.AclPutPolicy("p", rules)))], budget=15_000)
    denied = with_rules(rules.replace("read", "deny"))  # no statement runs for these rules
    with pytest.raises(OverBudgetError):
        state.machine.meter.run(lambda: state.ask(q.KvList(""), denied), 12_000)
    state.ask(q.KvList(""), denied)  # sorts the rules
    state.machine.meter.run(lambda: state.ask(q.KvList("1000"), denied), 12_000)


def test_token_that_outgrows_its_limit_is_denied_everything(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "TOKEN_RULES", limits.TOKEN_RULES._replace(size=100))
    state = secured()
    state.done(c.AclPutPolicy("a", short_rules(60).ljust(70_000)))
    state.done(c.AclPutPolicy("b", short_rules(40, "b").ljust(70_000)))
    state.done(AclSetRole("r", "r", grants=Grants(("a", "b"))))
    state.done(AclSetToken("one", hashed("one"), grants=Grants(("a",))))
    state.done(AclSetToken("two", hashed("two"), grants=Grants(("a",)), roles=("r",)))
    assert state.authorizer("two").allows("key", "1", "read")

    ranges = json.dumps({"key_range": {str(number): "read" for number in range(21)}})
    state.done(c.AclPutPolicy("b", ranges.ljust(70_000)))
    with pytest.raises(DeniedError, match=r"lacks permission 'key:read' on .1.\. Its policies exceed a total limit"):
        state.authorizer("two").require("key", "1", "read")
    assert not state.authorizer("two").allows("anything", "", "read")
    assert state.authorizer("one").allows("key", "1", "read")
    explained = state.get(ExplainedTokens, ExplainTokens("two", compact=True))
    assert "exceeds 100 rules" in explain(explained, "two", "key:1", "read").why
    assert "exceeds 100 rules" in state.failed(c.AclPutToken("two", b"", ("a",)))
    assert "exceeds 100 rules" in state.failed(AclSetToken("three", hashed("three"), roles=("r",)))
    state.done(AclSetRole("m", "m", grants=Grants(("global-management",))))
    state.done(AclSetToken("admin", hashed("admin"), roles=("r", "m")))
    assert state.authorizer("admin").unrestricted

    state.done(c.AclPutPolicy("b", "{}"))
    assert state.authorizer("two").allows("key", "1", "read")


@pytest.mark.slow
def test_policies_that_level_14_accepts_never_exceed_the_total() -> None:
    state = StateHarness(level=levels.LARGE_POLICIES - 1)
    state.done(c.AclBootstrap("root", hashed("root")))
    rules = json.dumps({"key_range": {str(number): "read" for number in range(400)}}).ljust(64 * 1024)
    for role in "ab":
        names = tuple(f"{role}{number}" for number in range(64))
        for name in names:
            state.done(c.AclPutPolicy(name, rules))
        state.done(AclSetRole(role, role, grants=Grants(names)))
    state.done(AclSetToken("old", hashed("old"), roles=("a", "b")))
    state.raise_level()
    state.done(c.AclPutPolicy("a0", native_policy(1_000)))
    assert state.authorizer("old").allows("key", "1", "read")
    state.done(AclSetToken("new", hashed("new"), roles=("a", "b")))


def test_token_is_resolved_without_reading_the_written_text_of_large_policies(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(row_cache, "CACHED_ROWS", 1)
    state = secured()
    for name, here in (("a", True), ("b", False), ("c", True)):
        state.done(AclSetPolicy(name, name, native_policy(200, name), "#" * 1_000_000, here=here))
    state.done(c.AclPutToken("t", hashed("t"), ("a", "b", "c")))
    before = state.machine.meter.used
    authorizer = state.authorizer("t")
    assert state.machine.meter.used - before < 1_000_000 // BYTES_PER_UNIT
    assert [authorizer.allows("key", prefix(1, name), "read") for name in "abc"] == [True, False, True]


@pytest.mark.slow
def test_backup_with_the_largest_policies_fits_into_commands_and_needs_level_15(tmp_path: Path) -> None:
    state, text = secured(str(tmp_path / "state.db")), native_policy(1_000).ljust(limits.POLICY.size)
    for number in range(3):
        state.done(c.AclPutPolicy(f"{number}-small", "{}".ljust(60_000)))
        state.done(fitted(AclSetPolicy(f"p{number}", f"{number}-whole", text, text[:-1] + "\n", "\U0001f600" * 1024)))
    info, chunks = archive(state)
    assert max(len(c.encode(RestoreRows("r" * 36, 1, chunk))) for chunk in chunks) <= MAX_COMMAND_BYTES
    older = StateHarness(level=levels.LARGE_POLICIES - 1)
    refusal = older.run(BeginRestore("r", info))
    assert isinstance(refusal, c.Failure)
    assert f"the backup has feature level {levels.SUPPORTED}, but the cluster is at 14" in refusal.text


def test_responses_do_not_repeat_large_policies() -> None:
    state, rules = secured(), native_policy(300)
    state.done(c.AclPutPolicy("small", "{}"))
    state.done(c.AclPutPolicy("large", rules))
    for number in range(5):
        state.done(c.AclPutToken(f"t{number}", hashed(f"t{number}"), ("large",)))

    assert len(encode_value(state.value(q.ListPolicies(brief=True)))) < 500
    whole = read_policies(lambda query, kind: state.get(kind, query))
    assert whole == list(state.get(q.Policies, q.ListPolicies()).policies)

    compact = state.get(ExplainedTokens, ExplainTokens(compact=True, policy="large"))
    assert (len(compact.tokens), len(encode_value(compact)) // len(rules)) == (5, 1)
    expected = list(losses(state.get(ExplainedTokens, ExplainTokens()), "large", native_policy(299)))
    assert list(losses(compact, "large", native_policy(299))) == expected
    assert len(expected) == 10

    for query in (q.ResolveToken(known=(load_policy(rules).digest,)), q.ResolveToken(without_rules=True)):
        assert len(msgspec.msgpack.encode(state.machine.query(query, state.authorizer("t0"), "t0").value)) < 200


def test_transaction_counts_only_the_rules_under_partly_readable_prefixes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "TRANSACTION_RULES", limits.TRANSACTION_RULES._replace(size=2))
    rules = {"key_prefix": {"a/": "read", "a/1": "write", "a/2": "write", "b/1": "read", "b/2": "read"}}
    token = with_rules(json.dumps(rules))

    def reading(*prefixes: str) -> c.Transaction:
        return narrowed(tuple(c.Step(look=c.Look("key", name, prefix=True)) for name in prefixes), token)

    transaction = reading("a/", "b", "b/", "c")
    assert transaction.readable == (("a/", "a0"), ("b/1", "b/3"))
    assert [step.look is not None for step in transaction.steps] == [True, True, True, False]
    with pytest.raises(InvalidError, match="read longer prefixes"):
        reading("")


def test_only_a_management_token_may_exceed_the_total_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "TOKEN_POLICIES", limits.TOKEN_POLICIES._replace(size=100))
    state = secured()
    state.done(c.AclPutPolicy("p", short_rules(20).ljust(70_000)))
    assert "exceeds 100 bytes" in state.failed(c.AclPutToken("t", hashed("t"), ("p",)))
    assert [*state.machine.policy_lengths("pqp", ())] == [70_000, 70_000]
    state.done(c.AclPutToken("t", hashed("t"), ("p",), management=True))
    assert state.authorizer("t").unrestricted


def test_login_reads_names_of_policies_and_pages_of_binding_rules() -> None:
    state = secured()
    for command in (c.AclPutPolicy("p", "{}"), AclSetMethod("m", "jwt"), AclSetMethod("other", "jwt")):
        state.done(command)
    for rule in "edcba":
        state.done(AclSetBindingRule(rule, "other" if rule == "c" else "m", "policy", "p"))
    assert [state.machine.has_policy(name) for name in "pP"] == [True, False]
    assert [rule.id for rule in state.machine.binding_rules("m", "a", 2)] == ["b", "d"]
