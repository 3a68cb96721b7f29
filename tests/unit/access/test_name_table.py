"""The indexed and shared tables of an authorizer decide as a scan of all its rules does."""

import itertools
import json
import random

import pytest

from coordd.access import authorizer as authorizer_module
from coordd.access.authorizer import Access, Authorizer, Span
from coordd.access.policy import load_policy
from coordd.access.rules import LEVELS, RANGE_LEVELS, Rules, parse_rules
from coordd.messages.key_bytes import byte_range, bytes_of, text_of
from coordd.messages.keyspace import prefix_end
from tests.support.costs import measured
from tests.support.policies import native_policy, prefix
from tests.support.seeds import seeded_rng

GRANTING = {"read": ("read", "list", "write"), "write": ("write",)}
RANGING = {"read": ("read", "write"), "write": ("write-only", "write")}


def names_of(letters: str, length: int) -> list[str]:
    return sorted("".join(name) for size in range(length + 1) for name in itertools.product(letters, repeat=size))


def random_policy(rng: random.Random, names: list[str], *, ranges: bool) -> Rules:
    rules: dict[str, dict[str, str]] = {
        part: {name: rng.choice(LEVELS) for name in rng.sample(names, rng.randint(0, 3))}
        for part in ("key", "key_prefix")
    }
    if ranges:
        spans = (sorted(rng.sample(names, 2)) for _ in range(2))
        rules["key_range"] = {f"{low}\0{rng.choice([high, high, ''])}": rng.choice(RANGE_LEVELS) for low, high in spans}
    return parse_rules(json.dumps(rules))


def scan_allows(policies: list[Rules], name: str, access: Access) -> bool:
    matching = [
        (is_exact, len(ruled), LEVELS.index(level))
        for policy in policies
        for is_exact, rules in ((True, policy.exact), (False, policy.prefix))
        for ruled, level in rules["key"].items()
        if (ruled == name if is_exact else name.startswith(ruled))
    ]
    level = LEVELS[max(matching)[2]] if matching else None
    spans = (byte_range(low, end) for rules in policies for low, end, own in rules.ranges if own in RANGING[access])
    return level in GRANTING[access] or (level != "deny" and any(span.has(bytes_of(name)) for span in spans))


def scan_allows_prefix(policies: list[Rules], start: str, access: Access, within: Span) -> bool:
    """Decide for policies without ranges."""
    merged: dict[tuple[bool, str], str] = {}
    for policy in policies:
        for is_exact, rules in ((True, policy.exact), (False, policy.prefix)):
            for name, level in rules["key"].items():
                merged[is_exact, name] = max(merged.get((is_exact, name), level), level, key=[*map(str, LEVELS)].index)
    above = max((name for is_exact, name in merged if not is_exact and start.startswith(name)), default=None)
    beneath = [
        level
        for (is_exact, name), level in merged.items()
        if name.startswith(start)
        and byte_range(name, f"{name}\0" if is_exact else prefix_end(name)).meets(byte_range(*within))
    ]
    return above is not None and all(level in GRANTING[access] for level in (merged[False, above], *beneath))


@pytest.mark.slow
@pytest.mark.parametrize("min_shared", [1, 256], ids=["shared", "merged"])
def test_authorizer_agrees_with_a_scan(min_shared: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authorizer_module, "_MIN_SHARED_RULES", min_shared)
    monkeypatch.setattr(authorizer_module, "_MAX_SHARED_TABLES", 2)
    rng = seeded_rng()
    for number in range(240):
        has_ranges, is_binary = number % 3 == 0, number % 3 == 1
        letters = "ab" + text_of(b"\x00") if is_binary else "abä"
        ruled, names = names_of(letters, 2), names_of(letters, 3)
        policies = [random_policy(rng, ruled, ranges=has_ranges) for _ in range(rng.randint(1, 4))]
        authorizer = Authorizer(policies)
        low, high = rng.choice(names), rng.choice(["", *ruled])
        spans = list(authorizer.readable("key", low, high))
        assert all(before[0] < before[1] < after[0] for before, after in itertools.pairwise(spans))
        for name in names:
            access: Access = rng.choice(["read", "write"])
            assert authorizer.allows("key", name, access) == scan_allows(policies, name, access)
            is_listed = any(first <= name and (not end or name < end) for first, end in spans)
            assert is_listed == (low <= name and (not high or name < high) and scan_allows(policies, name, "read"))
            start, within = rng.choice(ruled[:5]), rng.choice([("", ""), (name, rng.choice(["", *names]))])
            if not has_ranges:
                expected = scan_allows_prefix(policies, start, access, within)
                assert authorizer.allows_prefix("key", start, access, within) == expected
            elif authorizer.allows_prefix("key", start, access) and name.startswith(start):
                assert scan_allows(policies, name, access)


def test_ranges_of_several_shared_policies_together_cover_a_prefix(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authorizer_module, "_MIN_SHARED_RULES", 1)
    first, second = (parse_rules(json.dumps({"key_range": {span: "read"}})) for span in ("a\0am", "am\0b"))
    assert Authorizer([first, second]).allows_prefix("key", "a", "read")
    assert not Authorizer([first]).allows_prefix("key", "a", "read")


@pytest.mark.parametrize("level", ["write", "deny"])
def test_checks_do_not_visit_all_of_ten_thousand_rules(level: str) -> None:
    large = load_policy(native_policy().replace('"write"', f'"{level}"'))
    authorizer = Authorizer([large, load_policy('{"key_prefix": {"": "read"}}')])

    def check() -> list[object]:
        return [
            authorizer.allows("key", prefix(7) + "a", "write"),
            authorizer.allows_prefix("key", "teams/", "read"),
            authorizer.allows_prefix("key", "teams/", "read", ("teams/q", "teams/r")),
            authorizer.allows("anything", "", "write"),
            list(authorizer.readable("key", prefix(7), prefix_end(prefix(7)))) != [],
        ]

    check()  # builds the indexes
    with measured(memory=False) as cost:
        assert check() == [level == "write", level == "write", True, level == "write", level == "write"]
    assert cost.steps < 1_000
