"""The cache of authorizers is bounded in bytes, and shares rules between tokens."""

import gc
import json
import sys
import tracemalloc

import msgspec
import pytest

from coordd.access import cache as cache_module
from coordd.access.builtin import AGENT, builtin
from coordd.access.cache import AuthorizerCache
from coordd.access.rules import Rules, parse_rules
from coordd.messages.results import TokenRules


def token(accessor: str, *rules: str) -> TokenRules:
    return TokenRules(accessor, True, False, rules)


def test_ten_thousand_agents_fit_and_their_policy_is_parsed_once(monkeypatch: pytest.MonkeyPatch) -> None:
    parsed: list[str] = []

    def parse(text: str) -> Rules:
        parsed.append(text)
        return parse_rules(text)

    monkeypatch.setattr(cache_module, "parse_rules", parse)
    cache, policy = AuthorizerCache(cache_module.MAX_BYTES // 10), builtin(AGENT)
    assert policy is not None
    for number in range(1_000):
        cache.put(f"{number:064}", token(str(number), policy.rules, f'{{"node": {{"host-{number}": "write"}}}}'))
    assert cache.get(f"{0:064}") is not None
    assert parsed.count(policy.rules) == 1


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
    if sys.version_info >= (3, 13):
        sys._clear_internal_caches()
    else:
        sys._clear_type_cache()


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


def test_removed_tokens_release_their_bytes() -> None:
    cache, rules = AuthorizerCache(), token("a", '{"key": {"ключ": "read"}}')
    for _ in range(2):
        cache.put("ключ", rules)
        msgspec.msgpack.encode(rules)
        cache.remove("ключ")
    assert (cache._tokens.size, cache._tokens.max_size) == (0, cache._max_bytes)
