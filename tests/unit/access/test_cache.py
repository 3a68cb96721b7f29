"""The cache of authorizers is bounded in bytes, and shares rules between tokens."""

import gc
import json
import sys
import tracemalloc

import msgspec
import pytest

from coordd.access import cache as cache_module
from coordd.access import policy as policy_module
from coordd.access.builtin import AGENT, builtin
from coordd.access.cache import AuthorizerCache, with_known, without_known
from coordd.access.policy import load_policy
from coordd.access.rules import Rules, parse_rules
from coordd.errors import InvalidError
from coordd.messages.results import TokenRules
from tests.support.costs import measured
from tests.support.policies import native_policy


def token(accessor: str, *rules: str) -> TokenRules:
    return TokenRules(accessor, True, False, rules)


def test_ten_thousand_agents_fit_and_their_policy_is_parsed_once(monkeypatch: pytest.MonkeyPatch) -> None:
    parsed: list[str] = []

    def parse(text: str) -> Rules:
        parsed.append(text)
        return parse_rules(text)

    monkeypatch.setattr(policy_module, "parse_stored_rules", parse)
    cache, policy = AuthorizerCache(cache_module.MAX_BYTES // 10), builtin(AGENT)
    assert policy is not None
    for number in range(1_000):
        cache.put(f"{number:064}", token(str(number), policy.rules, f'{{"node": {{"host-{number}": "write"}}}}'))
    assert cache.get(f"{0:064}") is not None
    assert parsed.count(policy.rules) <= 1


def test_tokens_with_the_same_rules_keep_their_own_accessor() -> None:
    cache = AuthorizerCache()
    first, second = (cache.put(name, token(name, '{"key": {"k": "read"}}')).authorizer for name in "ab")
    cache.remove("a")
    assert cache.get("a") is None
    assert (first.accessor, second.accessor) == ("a", "b")
    assert second.allows("key", "k", "read")
    assert not second.allows("token", "a", "write")


def clear_interpreter_caches() -> None:
    """Empty Python's free lists and attribute cache, whose sizes vary from run to run."""
    gc.collect()
    sys._clear_internal_caches()


@pytest.mark.parametrize("rule_count", [0, 1, 200])
def test_memory_stays_within_the_limit(rule_count: int) -> None:
    limit, count = 256 << 10, 20 if rule_count > 1 else 600
    cache = AuthorizerCache(limit)
    clear_interpreter_caches()
    tracemalloc.start()
    try:
        before, _ = tracemalloc.get_traced_memory()
        for number in range(count):
            rules = json.dumps({"key": {f"{number}/{rule}": "read" for rule in range(rule_count)}})
            cache.put(f"{number:064}", token(f"{number:036}", rules))
        clear_interpreter_caches()
        used = tracemalloc.get_traced_memory()[0] - before
    finally:
        tracemalloc.stop()
    assert used < 1.25 * limit
    assert cache.get(f"{0:064}") is None
    assert cache.get(f"{count - 1:064}") is not None


def test_tokens_share_a_large_policy_whatever_else_they_have() -> None:
    cache, large = AuthorizerCache(), native_policy(2_000)
    cache.put("first", token("first", large))
    with measured() as cost:
        for number in range(20):
            copy = large.encode().decode()  # as from a response
            cache.put(str(number), token(str(number), copy, f'{{"key_prefix": {{"own/{number}": "write"}}}}'))
        del copy
    assert cost.retained < 2 * len(large)
    assert cost.steps < 20 * 1_000


def test_too_many_large_policies_evict_few_of_each_other_and_no_ordinary_token() -> None:
    policies = [native_policy(300, team=str(number)) for number in range(11)]
    cache = AuthorizerCache(20 * load_policy(policies[-1]).size)
    cache.put("ordinary", token("ordinary", "{}"))
    misses = 0
    for _ in range(20):
        for number, text in enumerate(policies):
            if cache.get(str(number)) is None:
                misses += 1
                cache.put(str(number), token(str(number), text))
            assert cache.large.size <= cache._max_bytes // 2
    assert 11 < misses < 20 * 11 // 3
    assert cache.get("ordinary") is not None


def test_known_policies_are_replaced_by_their_digests() -> None:
    cache, known, other = AuthorizerCache(), native_policy(300), native_policy(300, team="other")
    cache.put("a", token("a", known))
    rules = token("b", known, other, "{}")
    short = without_known(rules, cache.large.known())
    assert [len(text) for text in short.rules] == [33, len(other), 2]
    assert with_known(short, cache.large.known()) == rules
    with pytest.raises(InvalidError, match="omitted"):
        with_known(short, {})


def test_removed_tokens_release_their_bytes() -> None:
    cache, rules = AuthorizerCache(), token("a", '{"key": {"ключ": "read"}}')
    for _ in range(2):
        cache.put("ключ", rules)
        msgspec.msgpack.encode(rules)
        cache.remove("ключ")
    assert (cache._tokens.size, cache._tokens.max_size) == (0, cache._max_bytes)


def test_large_policies_add_half_of_the_limit() -> None:
    policies = [native_policy(300, team=str(number)) for number in range(10)]
    limit = 10 * load_policy(policies[0]).size
    cache = AuthorizerCache(limit)
    for number, text in enumerate(policies):
        cache.put(str(number), token(str(number), text))
    assert cache.large.size == limit // 2
